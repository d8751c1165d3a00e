//! Leader election with a Lease, for running two replicas of the operator: only the holder of the Lease acts.
//!
//! A Lease counts as expired once this process has seen it unchanged for long enough, so the clocks of two machines are
//! never compared. A holder that cannot renew the Lease stops leading before another process can take over.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use kube::api::{Api, PostParams};
use ringmaster_plan::{Timestamp, names};
use tokio::time::Instant;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct Elector {
    api: Api<Lease>,
    name: String,
    identity: String,
    duration: Duration,
    /// The Lease as this process last wrote it, so that a renewal takes one request.
    written: Option<Lease>,
    /// When the last successful write was sent. It may have taken effect at any moment until its response arrived.
    renewed: Instant,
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
    pub(crate) fn new(api: Api<Lease>, name: &str, identity: String, duration: Duration) -> Self {
        let name = name.to_owned();
        let renewed = Instant::now();
        Self { api, name, identity, duration, written: None, renewed, last_seen: None, other: None }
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
        let mut sent_at = self.renewed;
        loop {
            // The last third of the Lease is the margin for requests that are still in flight.
            let deadline = self.renewed + self.duration / 3 * 2;
            tokio::time::sleep_until((sent_at + RETRY_INTERVAL).min(deadline)).await;
            sent_at = Instant::now();
            match tokio::time::timeout_at(deadline, self.try_hold()).await {
                Ok(Ok(true)) => {}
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
        let Ok(Some(mut lease)) = self.with_timeout(self.api.get_opt(&self.name)).await else { return };
        let spec = lease.spec.get_or_insert_default();
        if spec.holder_identity.as_deref() == Some(&self.identity) {
            spec.holder_identity = None;
            if let Err(error) = self.with_timeout(self.api.replace(&self.name, &params(), &lease)).await {
                tracing::warn!(%error, "failed to release the Lease");
            }
        }
    }

    async fn try_hold(&mut self) -> Result<bool, LeaseError> {
        if let Some(mut lease) = self.written.take() {
            lease.spec.get_or_insert_default().renew_time = Some(now());
            if self.write(lease).await? {
                return Ok(true);
            }
        }
        let Some(present) = self.with_timeout(self.api.get_opt(&self.name)).await? else {
            let metadata = ObjectMeta { name: Some(self.name.clone()), ..ObjectMeta::default() };
            return self.write(Lease { metadata, spec: Some(self.claim(0)) }).await;
        };
        let version = present.metadata.resource_version.clone().unwrap_or_default();
        if self.last_seen.as_ref().is_none_or(|(known, _)| *known != version) {
            self.last_seen = Some((version, Instant::now()));
        }
        let spec = present.spec.clone().unwrap_or_default();
        let holder = spec.holder_identity.as_deref().filter(|holder| !holder.is_empty());
        // The holder's own duration counts, because it may differ from ours during an upgrade.
        let seconds = spec.lease_duration_seconds.and_then(|seconds| u64::try_from(seconds).ok());
        let duration = seconds.map_or(self.duration, Duration::from_secs);
        let is_expired = self.last_seen.as_ref().is_some_and(|(_, since)| since.elapsed() >= duration);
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
        self.write(Lease { metadata: present.metadata, spec: Some(claim) }).await
    }

    /// Returns false if the Lease has changed since it was read, so that only one of two competing processes succeeds.
    async fn write(&mut self, lease: Lease) -> Result<bool, LeaseError> {
        let sent_at = Instant::now();
        let written = match lease.metadata.resource_version {
            Some(_) => self.with_timeout(self.api.replace(&self.name, &params(), &lease)).await,
            None => self.with_timeout(self.api.create(&params(), &lease)).await,
        };
        match written {
            Ok(lease) => (self.written, self.renewed) = (Some(lease), sent_at),
            Err(LeaseError::Api(kube::Error::Api(status))) if [404, 409].contains(&status.code) => return Ok(false),
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    /// Two requests that take this long still renew the Lease in time.
    async fn with_timeout<T>(&self, request: impl Future<Output = Result<T, kube::Error>>) -> Result<T, LeaseError> {
        match tokio::time::timeout(self.duration / 3, request).await {
            Ok(answer) => Ok(answer?),
            Err(_) => Err(LeaseError::Timeout),
        }
    }

    fn claim(&self, transitions: i32) -> LeaseSpec {
        LeaseSpec {
            holder_identity: Some(self.identity.clone()),
            lease_duration_seconds: i32::try_from(self.duration.as_secs()).ok(),
            acquire_time: Some(now()),
            renew_time: Some(now()),
            lease_transitions: Some(transitions),
            ..LeaseSpec::default()
        }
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
    use axum::Json;
    use axum::routing::get;
    use serde_json::{Value, json};
    use tokio::time::{sleep, timeout};

    use super::*;

    /// An elector whose API server takes this long to read and to write. It uses no socket, because the test's paused
    /// clock advances whenever the runtime is idle.
    fn elector(spec: Value, read_ms: u64, write_ms: u64) -> Elector {
        let lease = json!({"metadata": {"name": "lease", "namespace": "here", "resourceVersion": "1"}, "spec": spec});
        let read = async move || {
            sleep(Duration::from_millis(read_ms)).await;
            Json(lease)
        };
        let write = async move |written: Json<Value>| {
            sleep(Duration::from_millis(write_ms)).await;
            written
        };
        let path = "/apis/coordination.k8s.io/v1/namespaces/here/leases/lease";
        let client = kube::Client::new(axum::Router::new().route(path, get(read).put(write)), "here");
        Elector::new(Api::default_namespaced(client), "lease", "me".to_owned(), Duration::from_secs(15))
    }

    /// Another operator may take over once it has seen the Lease unchanged for 15 s.
    #[tokio::test(start_paused = true)]
    async fn a_holder_that_cannot_renew_stops_at_its_deadline() {
        let mut elector = elector(json!({"holderIdentity": "me"}), 2_500, 3_600_000);
        let begin = Instant::now();
        elector.hold().await;
        assert_eq!(begin.elapsed().as_secs(), 10);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_api_server_does_not_prevent_leadership() {
        for answer_ms in [3_200, 4_900] {
            let mut elector = elector(json!({}), answer_ms, answer_ms);
            timeout(Duration::from_secs(10), elector.acquire()).await.unwrap();
            assert!(timeout(Duration::from_secs(600), elector.hold()).await.is_err(), "{answer_ms} ms");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_standby_waits_for_as_long_as_the_holder_says() {
        let held = json!({"holderIdentity": "other", "leaseDurationSeconds": 60});
        let mut elector = elector(held, 0, 0);
        let begin = Instant::now();
        elector.acquire().await;
        assert!((60..=62).contains(&begin.elapsed().as_secs()));
    }
}
