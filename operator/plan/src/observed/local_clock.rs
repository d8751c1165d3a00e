//! Translates timestamps that other machines wrote to the operator's clock.
//!
//! The API server timestamps objects, and each kubelet timestamps the events of its pods. If such a clock is ten
//! minutes ahead, a new event appears to be ten minutes in the future. If it is behind, the event appears ten minutes
//! old. Every timeout would then expire too late, or immediately.

use std::collections::BTreeMap;

use ringmaster_ring::{MemberId, ShardId, StableAddress};

use super::{AddressService, Workload};
use crate::Timestamp;

/// The local times at which the events of one cluster were first seen. A newly started operator has no such history, so
/// it uses each written timestamp, capped at the current time.
#[derive(Clone, Debug, Default)]
pub struct LocalClock {
    /// None before the first translation.
    seen: Option<BTreeMap<(String, ObjectEvent), Sighting>>,
}

/// The timestamped events of an object, which is identified by its UID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ObjectEvent {
    Created,
    Starting,
    Ready,
    Deleted,
}

#[derive(Clone, Copy, Debug)]
struct Sighting {
    /// The timestamp as the other machine wrote it.
    written: Timestamp,
    at: Timestamp,
}

impl LocalClock {
    /// Replaces each timestamp in `workloads` and `addresses` with local time. An event that was absent in the previous
    /// call is dated `now`.
    pub fn translate(
        &mut self,
        workloads: &mut BTreeMap<MemberId, Workload>,
        addresses: &mut BTreeMap<(ShardId, StableAddress), AddressService>,
        now: Timestamp,
    ) {
        let before = self.seen.take();
        let mut seen = BTreeMap::new();
        let mut to_local = |uid: &str, event: ObjectEvent, written: Timestamp| {
            let key = (uid.to_owned(), event);
            let at = match &before {
                None => written.min(now),
                Some(before) => before.get(&key).filter(|known| known.written == written).map_or(now, |known| known.at),
            };
            seen.insert(key, Sighting { written, at });
            at
        };
        for address in addresses.values_mut() {
            address.created_at = to_local(&address.uid, ObjectEvent::Created, address.created_at);
        }
        for workload in workloads.values_mut() {
            if let Some(set) = &mut workload.set {
                set.created_at = to_local(&set.uid, ObjectEvent::Created, set.created_at);
            }
            let Some(pod) = &mut workload.pod else { continue };
            pod.starting_since = pod.starting_since.map(|written| to_local(&pod.uid, ObjectEvent::Starting, written));
            pod.ready_since = pod.ready_since.map(|written| to_local(&pod.uid, ObjectEvent::Ready, written));
            let grace_s = pod.grace_s;
            pod.killed_at = pod.killed_at.map(|written| {
                later(to_local(&pod.uid, ObjectEvent::Deleted, later(written, grace_s.saturating_neg())), grace_s)
            });
        }
        self.seen = Some(seen);
    }
}

/// Adds `seconds`. Returns `time` unchanged if the result is out of range.
fn later(time: Timestamp, seconds: i64) -> Timestamp {
    Timestamp::from_second(time.as_second().saturating_add(seconds)).unwrap_or(time)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observed::Pod;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    /// Returns the translated pod, after `change` has set the times that its kubelet and the API server wrote.
    fn poll(clock: &mut LocalClock, now: i64, change: impl FnOnce(&mut Pod)) -> Pod {
        let mut pod = Pod::created("a".to_owned());
        change(&mut pod);
        let mut workloads = BTreeMap::from([(MemberId(1), Workload { pod: Some(pod), ..Workload::default() })]);
        clock.translate(&mut workloads, &mut BTreeMap::new(), at(now));
        workloads.remove(&MemberId(1)).unwrap().pod.unwrap()
    }

    #[test]
    fn an_event_between_two_polls_is_dated_at_the_second_poll_despite_clock_skew() {
        for written in [1, 1_000, 9_000] {
            let mut clock = LocalClock::default();
            poll(&mut clock, 999, |_| {});
            for now in [1_000, 1_010] {
                let pod = poll(&mut clock, now, |pod| pod.ready_since = Some(at(written)));
                assert_eq!(pod.ready_since, Some(at(1_000)), "{written} at {now}");
            }
            // A new timestamp means that the pod was briefly not ready.
            let pod = poll(&mut clock, 1_020, |pod| pod.ready_since = Some(at(written + 15)));
            assert_eq!(pod.ready_since, Some(at(1_020)));
        }
    }

    #[test]
    fn a_newly_started_operator_caps_future_timestamps_at_now() {
        for (written, expected) in [(400, 400), (9_000, 1_000)] {
            let mut clock = LocalClock::default();
            let pod = poll(&mut clock, 1_000, |pod| pod.starting_since = Some(at(written)));
            assert_eq!(pod.starting_since, Some(at(expected)));
        }
    }

    #[test]
    fn a_deleted_pod_has_its_grace_from_when_it_was_deleted() {
        let mut clock = LocalClock::default();
        poll(&mut clock, 999, |_| {});
        let deleted = |pod: &mut Pod| (pod.killed_at, pod.grace_s) = (Some(at(9_030)), 30);
        assert_eq!(poll(&mut clock, 1_000, deleted).killed_at, Some(at(1_030)));
    }
}
