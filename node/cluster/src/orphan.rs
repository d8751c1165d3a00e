//! Detects that the cluster was deleted when no operator is left to report it, as after `helm uninstall`. Members would
//! otherwise wait for their replacements until Kubernetes kills them.
//!
//! The cluster counts as deleted when every member is shutting down, and the Service through which they find each other
//! is gone.

use std::sync::Weak;
use std::time::Duration;

use ringmaster_ring::Ring;
use ringmaster_runtime::env::RealEnv;

use crate::control::Control;

const LOOK_EVERY: Duration = Duration::from_secs(3);
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// How many consecutive checks must agree, because DNS can be wrong briefly.
const LOOKS: u32 = 3;
/// A name that every Kubernetes cluster has. If it does not resolve, DNS is broken and its answers are ignored.
const ALWAYS_THERE: &str = "kubernetes.default.svc";

/// Disbands the cluster once it is detected as deleted. Runs until the process exits.
pub async fn watch(control: Weak<Control<RealEnv>>, seeds: Vec<(String, u16)>) {
    let mut found = 0;
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let Some(control) = control.upgrade() else { return };
        let ring = control.view().ring().filter(|ring| control.is_leaving() && everybody_leaves(ring));
        found = if ring.is_some() && is_service_gone(&seeds).await { found + 1 } else { 0 };
        if found == LOOKS {
            tracing::info!("the cluster is deleted: nobody has to wait for a replacement");
            control.disband().await;
        }
    }
}

fn everybody_leaves(ring: &Ring) -> bool {
    ring.members.values().filter(|member| member.is_active()).all(|member| member.leaving || member.present.is_none())
}

async fn is_service_gone(seeds: &[(String, u16)]) -> bool {
    let mut known = Vec::new();
    for (host, _) in seeds {
        known.push(is_known(host).await);
    }
    is_gone(&known, is_known(ALWAYS_THERE).await)
}

/// Whether DNS works but resolves none of the seeds' names.
fn is_gone(known: &[bool], knows_others: bool) -> bool {
    knows_others && !known.is_empty() && !known.contains(&true)
}

async fn is_known(host: &str) -> bool {
    let asked = tokio::time::timeout(ANSWER_WITHIN, tokio::net::lookup_host((host, 0))).await;
    asked.is_ok_and(|found| found.is_ok_and(|mut addresses| addresses.next().is_some()))
}

#[cfg(test)]
mod tests {
    use ringmaster_ring::Command;
    use ringmaster_runtime::fixture::{ME, ring_of_one};

    use super::*;

    #[test]
    fn a_ring_is_left_by_everybody_once_each_member_was_asked_to_end() {
        let ring = ring_of_one();
        assert!(!everybody_leaves(&ring));
        assert!(everybody_leaves(&ring.apply(&Command::Leave(ME)).unwrap()));
    }

    #[test]
    fn a_service_is_gone_only_where_the_name_server_knows_others() {
        assert!(is_gone(&[false], true));
        assert!(
            !is_gone(&[false], false)
                && !is_gone(&[true], true)
                && !is_gone(&[false, true], true)
                && !is_gone(&[], true)
        );
    }
}
