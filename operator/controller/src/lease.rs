//! Leader election with a Lease, for running two replicas of the operator: only the holder of the Lease acts.
//!
//! A Lease counts as expired once this process has seen it unchanged for long enough, so the clocks of two machines are
//! never compared. A holder that cannot renew the Lease stops leading before another process can take over.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use kube::Client;
use kube::api::{Api, PostParams};
use ringmaster_plan::{Timestamp, names};
use tokio::time::Instant;

const LEASE_DURATION: Duration = Duration::from_secs(15);
const RENEW_DEADLINE: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct Elector {
    api: Api<Lease>,
    name: String,
    identity: String,
    /// The Lease's resource version when it was last read, and when that version was first seen.
    last_seen: Option<(String, Instant)>,
    /// The other holder that was last seen, so that each is logged once.
    other: Option<String>,
}

#[derive(Debug, thiserror::Error)]
enum LeaseError {
    #[error(transparent)]
    Api(#[from] kube::Error),
    #[error("request timed out")]
    Timeout,
}

impl Elector {
    pub(crate) fn new(client: Client, namespace: &str, name: &str, identity: String) -> Self {
        Self { api: Api::namespaced(client, namespace), name: name.to_owned(), identity, last_seen: None, other: None }
    }

    /// Returns once this process holds the Lease.
    pub(crate) async fn acquire(&mut self) {
        loop {
            match self.try_hold().await {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => tracing::warn!(%error, "failed to acquire the Lease"),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Renews the Lease. Returns once the Lease is lost, or was not renewed before the deadline.
    pub(crate) async fn hold(&mut self) {
        let mut renewed = Instant::now();
        loop {
            let deadline = renewed + RENEW_DEADLINE;
            tokio::time::sleep_until((Instant::now() + RETRY_INTERVAL).min(deadline)).await;
            // Count from before the request, which may take effect at any moment until its response arrives.
            let sent_at = Instant::now();
            // An attempt takes two requests, and is cancelled at the deadline.
            match tokio::time::timeout_at(deadline, self.try_hold()).await {
                Ok(Ok(true)) => renewed = sent_at,
                Ok(Ok(false)) => {
                    tracing::error!("another operator holds the Lease");
                    return;
                }
                Ok(Err(error)) => tracing::warn!(%error, "failed to renew the Lease"),
                Err(_) => {
                    tracing::error!("the Lease could not be renewed in time");
                    return;
                }
            }
        }
    }

    /// Releases the Lease, so that the next operator does not have to wait until it expires.
    pub(crate) async fn release(&mut self) {
        let Ok(Some(mut lease)) = with_timeout(self.api.get_opt(&self.name)).await else { return };
        let spec = lease.spec.get_or_insert_default();
        if spec.holder_identity.as_deref() == Some(&self.identity) {
            spec.holder_identity = None;
            if let Err(error) = with_timeout(self.api.replace(&self.name, &params(), &lease)).await {
                tracing::warn!(%error, "failed to release the Lease");
            }
        }
    }

    async fn try_hold(&mut self) -> Result<bool, LeaseError> {
        let Some(present) = with_timeout(self.api.get_opt(&self.name)).await? else {
            let lease = Lease {
                metadata: ObjectMeta { name: Some(self.name.clone()), ..ObjectMeta::default() },
                spec: Some(self.claim(0)),
            };
            return won(with_timeout(self.api.create(&params(), &lease)).await);
        };
        let version = present.metadata.resource_version.clone().unwrap_or_default();
        if self.last_seen.as_ref().is_none_or(|(known, _)| *known != version) {
            self.last_seen = Some((version, Instant::now()));
        }
        let spec = present.spec.clone().unwrap_or_default();
        let holder = spec.holder_identity.as_deref().filter(|holder| !holder.is_empty());
        let is_expired = self.last_seen.as_ref().is_some_and(|(_, since)| since.elapsed() >= LEASE_DURATION);
        let transitions = spec.lease_transitions.unwrap_or(0);
        let claim = match holder {
            Some(holder) if holder == self.identity => LeaseSpec { renew_time: Some(now()), ..spec },
            Some(holder) if !is_expired => {
                if self.other.as_deref() != Some(holder) {
                    tracing::info!(lease = %self.name, %holder, "another operator is the leader");
                    self.other = Some(holder.to_owned());
                }
                return Ok(false);
            }
            Some(_) | None => self.claim(transitions.saturating_add(1)),
        };
        // The write is conditional on the version that was read, so only one of two competing processes succeeds.
        let lease = Lease { metadata: present.metadata, spec: Some(claim) };
        won(with_timeout(self.api.replace(&self.name, &params(), &lease)).await)
    }

    fn claim(&self, transitions: i32) -> LeaseSpec {
        LeaseSpec {
            holder_identity: Some(self.identity.clone()),
            lease_duration_seconds: i32::try_from(LEASE_DURATION.as_secs()).ok(),
            acquire_time: Some(now()),
            renew_time: Some(now()),
            lease_transitions: Some(transitions),
            ..LeaseSpec::default()
        }
    }
}

fn won(result: Result<Lease, LeaseError>) -> Result<bool, LeaseError> {
    match result {
        Ok(_) => Ok(true),
        Err(LeaseError::Api(kube::Error::Api(status))) if status.code == 409 => Ok(false),
        Err(error) => Err(error),
    }
}

async fn with_timeout<T>(request: impl Future<Output = Result<T, kube::Error>>) -> Result<T, LeaseError> {
    match tokio::time::timeout(REQUEST_TIMEOUT, request).await {
        Ok(answer) => Ok(answer?),
        Err(_) => Err(LeaseError::Timeout),
    }
}

fn params() -> PostParams {
    PostParams { field_manager: Some(names::MANAGER.to_owned()), ..PostParams::default() }
}

fn now() -> MicroTime {
    MicroTime(Timestamp::now())
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::routing::get;

    /// An API server whose reads are slow and whose writes never complete. It uses no socket, because the test's paused
    /// clock advances whenever the runtime is idle.
    fn slow_api_server() -> Client {
        let held = serde_json::json!({
            "apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
            "metadata": {"name": "lease", "namespace": "here", "resourceVersion": "1"},
            "spec": {"holderIdentity": "me"},
        });
        let read = get(|| async move {
            tokio::time::sleep(Duration::from_millis(2_500)).await;
            axum::Json(held)
        });
        let write = || async { std::future::pending::<()>().await };
        let path = "/apis/coordination.k8s.io/v1/namespaces/here/leases/lease";
        Client::new(axum::Router::new().route(path, read.put(write)), "here")
    }

    /// Another operator may take over once it has seen the Lease unchanged for [`LEASE_DURATION`].
    #[tokio::test(start_paused = true)]
    async fn a_holder_that_cannot_renew_stops_at_its_deadline() {
        let mut elector = Elector::new(slow_api_server(), "here", "lease", "me".to_owned());
        let begin = Instant::now();
        elector.hold().await;
        assert_eq!(begin.elapsed().as_secs(), RENEW_DEADLINE.as_secs());
    }
}
