//! `ringmaster port-forward`: opens a local port at which the whole cluster looks like one server.
//!
//! `kubectl port-forward` picks one pod, and exits with it. This command starts a new forwarding before that pod
//! terminates, and moves connections to it, including open ones.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use kube::ResourceExt;
use ringmaster_client::kubectl::Forward;
use ringmaster_plan::crd::{CacheCluster, MemberCondition, MemberReport, MemberRole};
use ringmaster_plan::names::{self, PROXY_PORT};

use super::{Target, blocking, client, kubectl, read};
use crate::local_proxy::LocalProxy;
use crate::loopback::HOST;

#[derive(Debug, Args)]
pub(crate) struct PortForward {
    #[command(flatten)]
    target: Target,
    /// The port to listen on at 127.0.0.1. If it is in use, the next free port is used.
    #[arg(long, default_value_t = PROXY_PORT)]
    port: u16,
}

const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) fn port_forward(options: &PortForward) -> anyhow::Result<()> {
    blocking(async {
        // Return normally on a signal, so that no kubectl process is left behind.
        let terminated = ringmaster_client::signals::termination()?;
        tokio::select! {
            failed = serve(options) => failed,
            () = terminated => Ok(()),
        }
    })
}

/// Fails if the cluster is unreachable at the start. Later failures are reported and retried.
async fn serve(options: &PortForward) -> anyhow::Result<()> {
    let client = client()?;
    let proxy = LocalProxy::open(options.port, true)?;
    let mut forwards = Forwards::default();
    let mut refresh = async || {
        proxy.route_to(Some(forwards.update(&read(&client, &options.target).await?).await?));
        anyhow::Ok(())
    };
    refresh().await?;
    let port = proxy.port().context("no member is available")?;
    println!("Forwarding {HOST}:{port} to all shards of {}. Press Ctrl-C to stop.", options.target.name);
    let mut reported = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let failure = refresh().await.err().map(|error| format!("{error:#}"));
        if let Some(new) = failure.as_ref().filter(|_| failure != reported) {
            eprintln!("ringmaster: {new}");
        }
        reported = failure;
    }
}

/// The running port forwardings, by member name.
#[derive(Default)]
struct Forwards(BTreeMap<String, Forward>);

impl Forwards {
    /// Updates the forwardings, and returns the local port that new connections should use.
    async fn update(&mut self, cluster: &CacheCluster) -> anyhow::Result<u16> {
        let members = cluster.status.as_ref().map(|status| status.members.as_slice()).unwrap_or_default();
        self.0.retain(|name, forward| forward.is_open() && members.iter().any(|member| member.name == *name));
        // Prefer the newest members, which a rolling update replaces last.
        let in_state = |state| members.iter().rev().filter(move |member| holds_data(member) && member.state == state);
        let any_stays = in_state(MemberCondition::InSync).next().is_some();
        let serving = || in_state(if any_stays { MemberCondition::InSync } else { MemberCondition::Leaving });
        if let Some(forward) = serving().find_map(|member| self.0.get(&member.name)) {
            return Ok(forward.port);
        }
        let mut failure = anyhow::anyhow!("no member of {} is in sync", cluster.name_any());
        for MemberReport { name, .. } in serving() {
            match kubectl().forward(&cluster.namespace().unwrap_or_default(), &names::pod_of(name), PROXY_PORT).await {
                Ok(forward) => return Ok(self.0.entry(name.clone()).or_insert(forward).port),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }
}

fn holds_data(member: &MemberReport) -> bool {
    matches!(member.role, MemberRole::Primary | MemberRole::Copy | MemberRole::Spare)
}
