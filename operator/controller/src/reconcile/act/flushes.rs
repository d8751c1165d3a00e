//! Turns the flushes that members have executed for clients into events.
//!
//! A member forgets the flushes that it has reported, so the operator needs no state to report each one once.

use std::time::Duration;

use futures::future::join_all;
use kube::ResourceExt;
use kube::runtime::events::EventType;
use ringmaster_plan::{Observed, Timestamp};
use ringmaster_ring::FlushReport;

use super::{action_for, publish};
use crate::reconcile::observe::Handles;
use crate::reconcile::{Context, reference};

const FLUSHED: &str = "Flushed";
/// A cluster gets at most [`EVENTS_MAX`] events in this time, whatever its clients do.
const INTERVAL: Duration = Duration::from_secs(20);
const EVENTS_MAX: usize = 8;

pub(super) async fn report(context: &Context, observed: &Observed, handles: &Handles) {
    let uid = observed.cluster.uid().unwrap_or_default();
    let with_flushes = observed.statuses.iter().filter(|(_, status)| status.has_flushes);
    let endpoints: Vec<_> = with_flushes.filter_map(|(id, _)| handles.endpoints.get(id)).collect();
    let Some(token) = &handles.token else { return };
    if endpoints.is_empty() || context.reported_flushes.get(&uid).is_some() {
        return;
    }
    context.reported_flushes.insert(&uid, (), INTERVAL);
    let mut requests = Vec::new();
    for endpoint in endpoints {
        requests.push(context.members.take_flushes(endpoint, token));
    }
    let mut flushes = join_all(requests).await.concat();
    // Every shard reports the flush of a whole cluster. FLUSHALL sorts first, so the limit drops it last.
    flushes.sort_by_key(|flush| (flush.command.clone(), flush.user.clone(), flush.host, flush.unix_ms));
    flushes.dedup_by(|later, first| later.repeats(first));
    flushes.truncate(EVENTS_MAX);
    for FlushReport { command, user, host, unix_ms } in flushes {
        let at = i64::try_from(unix_ms / 1_000).ok().and_then(|seconds| Timestamp::from_second(seconds).ok());
        let deed = format!("User {user} at {host} ran {command}");
        let note = format!("{deed} at {}.", at.unwrap_or_default());
        // The action leaves out the time, so that Kubernetes merges a client's repeated flushes into one event.
        let action = action_for("Flush", &deed);
        publish(context, &reference(&observed.cluster), EventType::Warning, FLUSHED, &note, action).await;
    }
}
