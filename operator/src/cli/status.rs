//! `ringmaster status`: a cluster at a glance.

use std::collections::BTreeMap;
use std::io::Write as _;

use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client, ResourceExt};
use ringmaster_controller::{certificate, reconcile};
use ringmaster_plan::crd::{CacheCluster, CacheClusterStatus, ConnectionCount};
use ringmaster_plan::{Bytes, Timestamp, accepted};
use ringmaster_ring::{MemberId, MemberStatus};
use serde_json::Value;

use super::{Target, blocking, client, members, read};
use crate::migration;
use crate::status_json::{self, Format, Output};
use crate::traffic::Traffic;

const DAY_S: i64 = 86_400;

#[derive(Debug, clap::Args)]
pub(crate) struct Status {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    output: Output,
}

pub(crate) fn status(Status { target, output }: &Status) -> anyhow::Result<()> {
    blocking(async {
        let client = client()?;
        let cluster = read(&client, target).await?;
        // A user without permission to query members still sees everything else.
        let queried = reconcile::query_members(&client, &members(&client), &cluster).await;
        let statuses = queried.map(|(_, statuses)| statuses).unwrap_or_default();
        let text = match output.format {
            Format::Table => overview(&cluster, &statuses, certificate_left_s(&client, &cluster).await),
            Format::Json => status_json::render(&cluster, &statuses, Value::Null, |_| Value::Null),
        };
        Ok(std::io::stdout().write_all(text.as_bytes())?)
    })
}

/// The certificate's remaining validity in seconds. `None` if the user may not read its Secret.
async fn certificate_left_s(client: &Client, cluster: &CacheCluster) -> Option<i64> {
    let name = &cluster.spec.tls.as_ref()?.secret_name;
    let secrets: Api<Secret> = Api::namespaced(client.clone(), &cluster.namespace()?);
    let secret = reconcile::with_timeout("get secret", secrets.get(name)).await.ok()?;
    Some(certificate::expiry_of(&secret.data?)?.as_second().saturating_sub(Timestamp::now().as_second()))
}

fn overview(
    cluster: &CacheCluster,
    statuses: &BTreeMap<MemberId, MemberStatus>,
    certificate_left_s: Option<i64>,
) -> String {
    let name = cluster.name_any();
    let status = cluster.status.clone().unwrap_or_default();
    let ready = status.conditions.iter().find(|condition| condition.type_ == "Ready");
    let ready = ready.map_or("NotReady", |ready| if ready.status == "True" { "Ready" } else { &ready.reason });
    let tls = cluster
        .spec
        .tls
        .as_ref()
        .map(|tls| format!("TLS {:?}{}  ", tls.mode, certificate_left_s.map(time_left).unwrap_or_default()));
    let mut text = format!(
        "{name}  {ready}  shards {}  copies {}  {}{}\n\n",
        status.shards.summary,
        status.copies.summary,
        tls.unwrap_or_default(),
        with_newer(&status.image, env!("CARGO_PKG_VERSION"))
    );
    let row = |cells: [&str; 7]| {
        let [member, shard, role, state, zone, node, memory] = cells;
        format!("{member:<24} {shard:<6} {role:<8} {state:<10} {zone:<14} {node:<24} {memory}\n")
    };
    text += &row(["MEMBER", "SHARD", "ROLE", "STATE", "ZONE", "NODE", "MEMORY"]);
    let memory_max = Bytes::parse(&status.memory).ok();
    for member in &status.members {
        let shard = member.shard.map(|shard| shard.to_string()).unwrap_or_default();
        let role = format!("{:?}", member.role);
        let state = format!("{:?}", member.state);
        let memory = status_json::reported_by(&name, member, statuses)
            .filter(|reported| reported.shard.is_some())
            .map(|reported| memory_usage(reported.used_bytes, memory_max));
        text += &row([
            &member.name,
            &shard,
            &role,
            &state,
            &member.zone,
            &member.node,
            memory.as_deref().unwrap_or_default(),
        ]);
    }
    text.push('\n');
    if let Some(spec) = accepted::recorded(cluster) {
        text += &format!("{}\n\n", spec.effective());
    }
    if !status.compression_ratio.is_empty() {
        text += &format!(
            "Compression: the data would need {} times as much memory without it.\n\n",
            status.compression_ratio
        );
    }
    if let Some(ConnectionCount { with_sidecar, without_sidecar }) = status.connections {
        text += &format!("Connections: {with_sidecar} with a sidecar, {without_sidecar} without.\n\n");
    }
    text += &Traffic::of(statuses).to_string();
    text += &describe_progress(&status);
    text += &migration::describe(cluster);
    for condition in &status.conditions {
        text +=
            &format!("{:<12} {:<6} {}: {}\n", condition.type_, condition.status, condition.reason, condition.message);
    }
    text
}

fn time_left(seconds: i64) -> String {
    match seconds {
        ..=0 => ", expired".to_owned(),
        _ if seconds < 2 * DAY_S => format!(", {} h left", seconds / 3_600),
        _ => format!(", {} days left", seconds / DAY_S),
    }
}

/// The image, plus this program's version if that is newer than the image's tag. Both are released together.
fn with_newer(image: &str, own: &str) -> String {
    let numbers = |version: &str| {
        let numbers: Option<Vec<u64>> = version.trim_start_matches('v').split('.').map(|it| it.parse().ok()).collect();
        <[u64; 3]>::try_from(numbers?).ok()
    };
    let tag = image.split('@').next().and_then(|name| name.rsplit_once(':')).and_then(|(_, tag)| numbers(tag));
    match tag.zip(numbers(own)).is_some_and(|(tag, own)| tag < own) {
        true => format!("{image} ({own} available)"),
        false => image.to_owned(),
    }
}

/// A member's memory use as a percentage of its limit, or as a size if the limit is unknown.
fn memory_usage(used: u64, max: Option<Bytes>) -> String {
    match max {
        Some(Bytes(max)) if max > 0 => format!("{}%", u128::from(used) * 100 / u128::from(max)),
        Some(_) | None => mebibytes(used),
    }
}

pub(super) fn mebibytes(bytes: u64) -> String {
    match bytes >> 20 {
        0..1_024 => format!("{} MiB", bytes.div_ceil(1 << 20)),
        _ => format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30)),
    }
}

/// Describes the replacements and slot migrations in progress, and what they are waiting for.
pub(super) fn describe_progress(status: &CacheClusterStatus) -> String {
    let lines = status.replacing.iter().map(|replacement| {
        let spare = Some(replacement.spare.as_str()).filter(|spare| !spare.is_empty()).unwrap_or("a spare");
        let member = &replacement.member;
        let reason = &replacement.reason;
        let waiting_for = &replacement.waiting_for;
        format!("replacing {member} ({reason}) with {spare}: waiting for {waiting_for}\n")
    });
    let moves = status.moves.iter().map(|moved| format!("moving {moved}\n"));
    lines.chain(moves).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_overview_shows_members_what_is_replaced_and_conditions() {
        let since = "2026-01-31T02:00:00Z";
        let cluster: CacheCluster = serde_json::from_value(json!({
            "apiVersion": "cache.ringmaster.dev/v1alpha1", "kind": "CacheCluster",
            "metadata": {"name": "sessions", "namespace": "shop"}, "spec": {"shards": 1, "copies": 2},
            "status": {
                "shards": {"summary": "1/1"}, "copies": {"summary": "2/2"}, "image": "node:1", "memory": "256Mi",
                "members": [{"name": "sessions-1", "shard": 0, "role": "Primary", "state": "InSync", "node": "worker1", "lag": 0}],
                "replacing": [{"member": "sessions-1", "reason": "NodeCordoned", "waitingFor": "its spare to be created"}],
                "moves": [{"slots": "0-99", "from": 0, "to": 1, "percent": 50}],
                "conditions": [{
                    "type": "Ready", "status": "True", "reason": "Serving", "message": "serving 1 shard", "lastTransitionTime": since,
                }],
            },
        }))
        .unwrap();
        let text = overview(&cluster, &BTreeMap::new(), None);
        let lines: Vec<Vec<&str>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(lines[0].join(" "), "sessions Ready shards 1/1 copies 2/2 node:1");
        assert_eq!(lines[3].join(" "), "sessions-1 0 Primary InSync worker1");
        assert!(text.contains("replacing sessions-1 (NodeCordoned) with a spare: waiting for its spare to be created"));
        assert!(text.contains("moving slots 0-99 from shard 0 to shard 1 (50%)\n"), "{text}");
        assert!(text.ends_with("Ready        True   Serving: serving 1 shard\n"), "{text}");
    }

    #[test]
    fn an_overview_shows_how_long_the_certificate_is_valid() {
        let spec = serde_yaml::from_str("{shards: 1, copies: 2, tls: {secretName: tls}}").unwrap();
        let cluster = CacheCluster::new("sessions", spec);
        let days = (Some(62 * DAY_S + 5), ", 62 days left");
        for (left_s, expected) in [days, (Some(7_300), ", 2 h left"), (Some(-1), ", expired"), (None, "")] {
            let text = overview(&cluster, &BTreeMap::new(), left_s);
            assert!(text.contains(&format!("  TLS Required{expected}  ")), "{text}");
        }
    }

    #[test]
    fn a_newer_version_is_shown_beside_an_image_whose_tag_is_a_version() {
        assert_eq!(with_newer("host:5000/node:0.9.0", "0.10.0"), "host:5000/node:0.9.0 (0.10.0 available)");
        assert_eq!(with_newer("node:v0.1.0@sha256:12", "0.2.0"), "node:v0.1.0@sha256:12 (0.2.0 available)");
        for image in ["node:0.2.0", "node:0.3.0", "node:latest", "host:5000/node", "node:0", ""] {
            assert_eq!(with_newer(image, "0.2.0"), image);
        }
    }

    #[test]
    fn memory_is_shown_as_a_percentage_if_there_is_a_limit() {
        assert_eq!(memory_usage(61 << 20, Some(Bytes(100 << 20))), "61%");
        assert_eq!(memory_usage(61 << 20, Some(Bytes(0))), "61 MiB");
        assert_eq!(memory_usage(1_288_490_189, None), "1.2 GiB");
    }
}
