//! `ringmaster playground status`: the members and the work in progress, as a table or as JSON.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use ringmaster_plan::crd::MemberReport;
use ringmaster_plan::{PERSISTENT, SETTLED};
use serde_json::{Value, json};

use super::ports::Ports;
use super::table::line;
use super::world::World;
use crate::status_json::{self, Format, merge};

/// The headings and widths of the table's columns.
#[rustfmt::skip]
const COLUMNS: [(&str, usize); 16] = [
    ("MEMBER", 16), ("SHARD", 6), ("ROLE", 8), ("STATE", 10), ("RING", 6), ("PORT", 6), ("PID", 8), ("KEYS", 9),
    ("PROXY", 6), ("MEMCACHED", 10), ("HTTP-API", 9), ("METRICS", 8), ("PEER", 6), ("SENTINEL", 9), ("ZONE", 8), ("NODE", 0),
];

pub(super) fn render(world: &World, format: Format) -> String {
    match format {
        Format::Table => table(world, true),
        Format::Json => {
            let (memcached, http_api) = world.protocol_ports().unzip();
            let ports = json!({
                "client": world.client_port(), "proxy": world.proxy_port(), "memcached": memcached, "httpApi": http_api,
                "sentinel": world.sentinel(), "page": world.page_port,
            });
            let fields = json!({"folder": world.folder().to_string_lossy(), "ports": merge([ports])});
            status_json::render(world.cluster(), world.statuses(), fields, |member| member_fields(world, member))
        }
    }
}

fn member_fields(world: &World, member: &MemberReport) -> Value {
    let id = world.member_named(&member.name);
    let (pid, ports) = world.process(&member.name).unzip();
    json!({
        "id": id.map(|id| id.0),
        "ring": Some(world.raft_role(&member.name)).filter(|role| !role.is_empty()),
        "cordoned": world.is_cordoned(&member.node),
        "folder": id.map(|id| world.folder().join(id.to_string()).display().to_string()),
        "pid": pid,
        "ports": ports,
    })
}

/// Without `has_all_ports`, the table shows only the client ports, and fits into a narrower terminal.
pub(super) fn table(world: &World, has_all_ports: bool) -> String {
    let status = world.status();
    let mut text = String::new();
    let is_shown = |heading| match heading {
        "PROXY" | "MEMCACHED" | "HTTP-API" | "METRICS" | "PEER" => has_all_ports,
        "SENTINEL" => has_all_ports && world.cluster().spec.sentinel.is_some(),
        _ => true,
    };
    let headings = COLUMNS.map(|(heading, _)| heading.to_owned());
    for row in std::iter::once(headings).chain(status.members.iter().map(|member| cells(world, member))) {
        let shown = COLUMNS.iter().zip(row).filter(|((heading, _), _)| is_shown(*heading));
        line(&mut text, &shown.map(|((_, width), cell)| format!("{cell:<width$}")).collect::<Vec<_>>().join(" "));
    }
    let names = status.members.iter().map(|member| member.name.as_str());
    let silent: Vec<&str> = names.filter(|name| world.member_status(name).is_none()).collect();
    if !silent.is_empty() {
        let quorum = if world.lacks_quorum() { " The ring has no quorum." } else { "" };
        line(&mut text, &format!("Not responding: {}.{quorum}", silent.join(", ")));
    }
    for replacing in &status.replacing {
        line(
            &mut text,
            &format!("replacing {} ({}), waiting for {}", replacing.member, replacing.reason, replacing.waiting_for),
        );
    }
    for moved in &status.moves {
        line(&mut text, &format!("moving {moved}"));
    }
    text.push_str(&crate::migration::describe(world.cluster()));
    let is_unsettled = |condition: &&Condition| condition.type_ == "Progressing" && condition.reason != SETTLED;
    if let Some(progressing) = status.conditions.iter().find(is_unsettled) {
        line(&mut text, &format!("{}: {}", progressing.reason, progressing.message));
    }
    if let Some(Condition { reason, message, .. }) = status.conditions.iter().find(|it| it.type_ == "CopiesDiffer") {
        line(&mut text, &format!("CopiesDiffer=True ({reason}): {message}"));
    }
    let has_disks = status.conditions.iter().any(|condition| condition.type_ == PERSISTENT);
    let is_shown =
        |it: &&Condition| it.type_ == PERSISTENT || it.type_ == "DataLost" && (has_disks || it.status == "True");
    for Condition { type_, status, message, .. } in status.conditions.iter().filter(is_shown) {
        line(&mut text, &format!("{type_}={status}: {message}"));
    }
    text
}

fn cells(world: &World, member: &MemberReport) -> [String; 16] {
    let (pid, ports) = world.process(&member.name).unzip();
    let port = |of: fn(Ports) -> u16| cell(ports.map(of));
    let cordoned = if world.is_cordoned(&member.node) { " (cordoned)" } else { "" };
    [
        member.name.clone(),
        cell(member.shard),
        format!("{:?}", member.role),
        format!("{:?}", member.state),
        world.raft_role(&member.name).to_owned(),
        port(|ports| ports.client),
        cell(pid),
        cell(world.member_status(&member.name).map(|status| status.keys)),
        port(|ports| ports.proxy),
        port(|ports| ports.memcached),
        port(|ports| ports.http_api),
        port(|ports| ports.http),
        port(|ports| ports.peer),
        cell(ports.and_then(|ports| ports.sentinel)),
        member.zone.clone(),
        format!("{}{cordoned}", member.node),
    ]
}

fn cell(value: Option<impl ToString>) -> String {
    value.as_ref().map(ToString::to_string).unwrap_or_default()
}
