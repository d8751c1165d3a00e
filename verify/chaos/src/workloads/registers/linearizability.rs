//! Collects the operations on shared registers, and checks them with the Wing-Gong-Lowe checker of `todc-utils`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use todc_utils::{Action, History, Specification, WGLChecker};

/// The checker's memory grows with the square of a history's length, so clients move on to a new register.
const OPERATIONS_PER_REGISTER: usize = 150;
/// How many of a register's operations in doubt may explain a missing key.
const DELETIONS_IN_DOUBT_MAX: usize = 3;

#[derive(Default)]
pub struct Registers {
    next_value: AtomicUsize,
    histories: Mutex<BTreeMap<String, Vec<Operation>>>,
}

/// A read, a write, or both at once.
#[derive(Clone, Debug)]
pub struct Operation {
    pub client: String,
    pub started: Instant,
    /// `None` if the operation is in doubt, so that it may take effect at any later time.
    pub finished: Option<Instant>,
    /// `Some(None)` if the client found the key missing.
    pub read: Option<Option<usize>>,
    pub write: Option<usize>,
    /// Whether the key may vanish between this operation and the next write.
    pub may_vanish: bool,
}

impl Registers {
    /// The register to use now, and a value that no other operation writes.
    pub fn next_key_and_value(&self) -> (String, usize) {
        let value = self.next_value.fetch_add(1, Ordering::Relaxed);
        (format!("register:{}", value / OPERATIONS_PER_REGISTER), value)
    }

    pub fn keys(&self) -> Vec<String> {
        self.histories.lock().keys().cloned().collect()
    }

    pub fn record(&self, key: String, operation: Operation) {
        self.histories.lock().entry(key).or_default().push(operation);
    }

    pub fn check(&self) -> anyhow::Result<()> {
        for (key, operations) in self.histories.lock().iter_mut() {
            operations.sort_by_key(|operation| operation.started);
            let show = |Operation { client, started, finished, read, write, .. }: &Operation| {
                let from = *started - operations[0].started;
                let took = finished.map(|finished| finished - *started);
                format!("\nat {from:?}, for {took:?}: {client} read {read:?}, wrote {write:?}")
            };
            let history = || operations.iter().map(show).collect::<String>();
            anyhow::ensure!(is_linearizable(operations), "{key} is not linearizable:{}", history());
        }
        Ok(())
    }
}

fn is_linearizable(operations: &[Operation]) -> bool {
    // An operation in doubt matters only if a client has read its value, or if it may have deleted the key. Among the
    // possible deletions, the earliest few suffice, because they can take effect at any later time. Including more
    // would multiply the search space.
    let was_read = |value: usize| operations.iter().any(|other| other.read == Some(Some(value)));
    let mut deletions = 0..DELETIONS_IN_DOUBT_MAX;
    let relevant = operations.iter().filter(|Operation { finished, write, may_vanish, .. }| {
        finished.is_some() || write.is_some_and(was_read) || *may_vanish && deletions.next().is_some()
    });
    let mut actions = Vec::new();
    for (process, operation) in relevant.enumerate() {
        actions.push((Some(operation.started), (process, Action::Call(operation.clone()))));
        actions.push((operation.finished, (process, Action::Response(operation.clone()))));
    }
    actions.sort_by_key(|(time, _)| (time.is_none(), *time));
    let actions: Vec<_> = actions.into_iter().map(|(_, action)| action).collect();
    actions.is_empty() || WGLChecker::<Register>::is_linearizable(History::from_actions(actions))
}

struct Register;

impl Specification for Register {
    /// The value, and whether it may have vanished.
    type State = (Option<usize>, bool);
    type Operation = Operation;

    fn init() -> Self::State {
        (None, false)
    }

    fn apply(operation: &Operation, &(value, may_be_gone): &Self::State) -> (bool, Self::State) {
        let seen = operation.read.unwrap_or(value);
        let next = (operation.write.or(seen), operation.may_vanish || may_be_gone && operation.write.is_none());
        (seen == value || seen.is_none() && may_be_gone, next)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Checks a sequential history: `w1` writes 1, `?1` is a write of 1 that is in doubt, `r1` reads 1, and `r-` finds
    /// no key. `!1` is like `?1`, but may have deleted the key instead.
    fn accepts(history: &str, may_vanish: bool) -> bool {
        let start = Instant::now();
        let operations = history.split(' ').zip(0..).map(|(word, at)| {
            let kind = &word[..1];
            let value = word[1..].parse().ok();
            let started = start + Duration::from_secs(2 * at);
            let finished = matches!(kind, "r" | "w").then(|| started + Duration::from_secs(1));
            let may_vanish = may_vanish || kind == "!";
            let (read, write) = if kind == "r" { (Some(value), None) } else { (None, value) };
            Operation { client: String::new(), started, finished, read, write, may_vanish }
        });
        is_linearizable(&Vec::from_iter(operations))
    }

    #[test]
    fn stale_reads_and_lost_writes_are_findings() {
        assert!(accepts("r- w1 r1 w2 r2", false));
        assert!(!accepts("w1 w2 r1", false));
        assert!(!accepts("w1 r-", false));
    }

    #[test]
    fn a_write_in_doubt_takes_effect_at_most_once() {
        assert!(accepts("w1 ?2 r1", false));
        assert!(accepts("w1 ?2 w3 r2", false));
        assert!(!accepts("w1 ?2 r2 w3 r2", false));
    }

    #[test]
    fn a_set_in_doubt_that_found_no_room_deletes_the_key_at_most_once() {
        assert!(accepts("w1 !2 r1 r-", false));
        assert!(!accepts("w1 ?2 r-", false));
        assert!(!accepts("w1 !2 r- w3 r-", false));
    }

    #[test]
    fn an_evicted_value_does_not_return() {
        assert!(accepts("w1 r- w2 r2", true));
        assert!(!accepts("w1 r- r1", true));
    }
}
