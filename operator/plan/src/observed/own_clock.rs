//! Times that other machines wrote, told by the clock of this one.
//!
//! The API server dates objects, and each kubelet dates what happens to its pods. If such a clock is ten minutes ahead, what
//! begins now seems to begin in ten minutes; if it is behind, it seems to have gone on for ten minutes. Every rule that waits
//! for some seconds would wait too long, or not at all.

use std::collections::BTreeMap;

use ringmaster_ring::{MemberId, Place, ShardId};

use super::{PlaceAddress, Workload};
use crate::Timestamp;

/// What began when, in one cluster. A process that has just started knows nothing of it: then a time counts as it was
/// written, if it has come by this clock.
#[derive(Clone, Debug, Default)]
pub struct OwnClock {
    /// None before the first translation.
    begun: Option<BTreeMap<(String, What), Begun>>,
}

/// What is dated of an object with a UID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum What {
    Created,
    Starting,
    Ready,
    Deleted,
}

#[derive(Clone, Copy, Debug)]
struct Begun {
    /// As it was written.
    written: Timestamp,
    at: Timestamp,
}

impl OwnClock {
    /// Puts a time of this clock in the place of each time in `workloads` and `addresses`. What was not there the last time has begun
    /// now.
    pub fn translate(
        &mut self,
        workloads: &mut BTreeMap<MemberId, Workload>,
        addresses: &mut BTreeMap<(ShardId, Place), PlaceAddress>,
        now: Timestamp,
    ) {
        let before = self.begun.take();
        let mut begun = BTreeMap::new();
        let mut told = |uid: &str, what: What, written: Timestamp| {
            let key = (uid.to_owned(), what);
            let at = match &before {
                None => written.min(now),
                Some(before) => before.get(&key).filter(|known| known.written == written).map_or(now, |known| known.at),
            };
            begun.insert(key, Begun { written, at });
            at
        };
        for address in addresses.values_mut() {
            address.created_at = told(&address.uid, What::Created, address.created_at);
        }
        for workload in workloads.values_mut() {
            if let Some(set) = &mut workload.set {
                set.created_at = told(&set.uid, What::Created, set.created_at);
            }
            let Some(pod) = &mut workload.pod else { continue };
            pod.starting_since = pod.starting_since.map(|written| told(&pod.uid, What::Starting, written));
            pod.ready_since = pod.ready_since.map(|written| told(&pod.uid, What::Ready, written));
            let grace_s = pod.grace_s;
            pod.killed_at = pod
                .killed_at
                .map(|written| later(told(&pod.uid, What::Deleted, later(written, grace_s.saturating_neg())), grace_s));
        }
        self.begun = Some(begun);
    }
}

/// So many seconds later, or the same time where there is none.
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

    /// What is told of a pod whose kubelet and API server wrote these times.
    fn look(clock: &mut OwnClock, now: i64, change: impl FnOnce(&mut Pod)) -> Pod {
        let mut pod = Pod::created("a".to_owned());
        change(&mut pod);
        let mut workloads = BTreeMap::from([(MemberId(1), Workload { pod: Some(pod), ..Workload::default() })]);
        clock.translate(&mut workloads, &mut BTreeMap::new(), at(now));
        workloads.remove(&MemberId(1)).unwrap().pod.unwrap()
    }

    #[test]
    fn what_begins_between_two_looks_began_at_the_second_whatever_its_clock_says() {
        for written in [1, 1_000, 9_000] {
            let mut clock = OwnClock::default();
            look(&mut clock, 999, |_| {});
            for now in [1_000, 1_010] {
                let pod = look(&mut clock, now, |pod| pod.ready_since = Some(at(written)));
                assert_eq!(pod.ready_since, Some(at(1_000)), "{written} at {now}");
            }
            // It was not ready for a moment.
            let pod = look(&mut clock, 1_020, |pod| pod.ready_since = Some(at(written + 15)));
            assert_eq!(pod.ready_since, Some(at(1_020)));
        }
    }

    #[test]
    fn a_process_that_has_just_started_takes_no_time_that_is_still_to_come() {
        for (written, told) in [(400, 400), (9_000, 1_000)] {
            let mut clock = OwnClock::default();
            let pod = look(&mut clock, 1_000, |pod| pod.starting_since = Some(at(written)));
            assert_eq!(pod.starting_since, Some(at(told)));
        }
    }

    #[test]
    fn a_deleted_pod_has_its_grace_from_when_it_was_deleted() {
        let mut clock = OwnClock::default();
        look(&mut clock, 999, |_| {});
        let deleted = |pod: &mut Pod| (pod.killed_at, pod.grace_s) = (Some(at(9_030)), 30);
        assert_eq!(look(&mut clock, 1_000, deleted).killed_at, Some(at(1_030)));
    }
}
