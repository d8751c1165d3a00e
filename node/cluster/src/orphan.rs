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

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
const DNS_TIMEOUT: Duration = Duration::from_secs(5);
/// How many consecutive checks must agree, because DNS can be wrong briefly.
const CHECKS_REQUIRED: u32 = 3;
/// A name that every Kubernetes cluster has. If it does not resolve, DNS is broken and its answers are ignored.
const WELL_KNOWN_NAME: &str = "kubernetes.default.svc";

/// Disbands the cluster once it is detected as deleted. Runs until the process exits.
pub async fn watch(control: Weak<Control<RealEnv>>, seeds: Vec<(String, u16)>) {
    let mut streak = 0;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(control) = control.upgrade() else { return };
        let ring = control.view().ring().filter(|ring| control.is_leaving() && are_all_leaving(ring));
        streak = if ring.is_some() && is_service_gone(&seeds).await { streak + 1 } else { 0 };
        if streak == CHECKS_REQUIRED {
            tracing::info!("the cluster is deleted: nobody has to wait for a replacement");
            control.disband().await;
        }
    }
}

fn are_all_leaving(ring: &Ring) -> bool {
    ring.members.values().filter(|member| member.is_active()).all(|member| member.leaving || member.present.is_none())
}

async fn is_service_gone(seeds: &[(String, u16)]) -> bool {
    let mut resolved = Vec::new();
    for (host, _) in seeds {
        resolved.push(resolves(host).await);
    }
    is_gone(&resolved, resolves(WELL_KNOWN_NAME).await)
}

/// Whether DNS works but resolves none of the seeds' names.
fn is_gone(resolved: &[bool], dns_works: bool) -> bool {
    dns_works && !resolved.is_empty() && !resolved.contains(&true)
}

async fn resolves(host: &str) -> bool {
    let lookup = tokio::time::timeout(DNS_TIMEOUT, tokio::net::lookup_host((host, 0))).await;
    lookup.is_ok_and(|found| found.is_ok_and(|mut addresses| addresses.next().is_some()))
}

#[cfg(test)]
mod tests {
    use ringmaster_ring::Command;
    use ringmaster_runtime::fixture::{ME, ring_of_one};

    use super::*;

    #[test]
    fn all_are_leaving_once_each_member_was_asked_to_shut_down() {
        let ring = ring_of_one();
        assert!(!are_all_leaving(&ring));
        assert!(are_all_leaving(&ring.apply(&Command::Leave(ME)).unwrap()));
    }

    #[test]
    fn a_service_counts_as_gone_only_while_dns_works() {
        assert!(is_gone(&[false], true));
        assert!(
            !is_gone(&[false], false)
                && !is_gone(&[true], true)
                && !is_gone(&[false, true], true)
                && !is_gone(&[], true)
        );
    }
}
