//! The audit log: writes a line for each flush and for each change of settings or users, with the client that sent it.
//!
//! It also keeps the flushes until the operator takes them. A client in a loop fills neither the log nor that list.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use parking_lot::Mutex;
use ringmaster_ring::FlushReport;

/// The limits on lines apply to periods of this length.
const PERIOD_MS: u64 = 60_000;
/// The limit for one action of one user at one host, so that its loop hides nothing else.
const CLIENT_LINES_MAX: usize = 100;
const LINES_MAX: usize = 2_000;
const REPORTS_MAX: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Action {
    Flush,
    ChangeSettings,
    ChangeUsers,
}

/// What a client has done.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) action: Action,
    /// Without passwords.
    pub(crate) command: String,
    pub(crate) user: String,
    pub(crate) addr: SocketAddr,
}

#[derive(Debug, Default)]
pub struct AuditLog {
    budget: Mutex<Budget>,
    flushes: Mutex<Vec<FlushReport>>,
}

#[derive(Debug, Default)]
struct Budget {
    period: u64,
    lines: usize,
    lines_by_client: BTreeMap<(Action, String, IpAddr), usize>,
    /// How many entries were left out since the last line.
    omitted: u64,
}

impl AuditLog {
    pub(crate) fn record(&self, entry: Entry, unix_ms: u64) {
        let Entry { action, command, user, addr } = &entry;
        let admitted = self.budget.lock().admit(&entry, unix_ms);
        if let Some(omitted) = admitted {
            let what = match action {
                Action::Flush => "a client flushed keys",
                Action::ChangeSettings => "a client changed settings",
                Action::ChangeUsers => "a client changed users",
            };
            tracing::info!(?user, %addr, ?command, omitted = (omitted > 0).then_some(omitted), "{what}");
        }
        if *action == Action::Flush {
            let report = FlushReport { command: entry.command, user: entry.user, host: entry.addr.ip(), unix_ms };
            let mut flushes = self.flushes.lock();
            if flushes.len() < REPORTS_MAX && !flushes.iter().any(|earlier| report.repeats(earlier)) {
                flushes.push(report);
            }
        }
    }

    #[must_use]
    pub fn has_flushes(&self) -> bool {
        !self.flushes.lock().is_empty()
    }

    /// The flushes since the last call, without repetitions.
    #[must_use]
    pub fn take_flushes(&self) -> Vec<FlushReport> {
        std::mem::take(&mut self.flushes.lock())
    }
}

impl Budget {
    /// If the entry gets a line, returns how many entries were omitted before it.
    fn admit(&mut self, entry: &Entry, unix_ms: u64) -> Option<u64> {
        let period = unix_ms / PERIOD_MS;
        if period != self.period {
            *self = Self { period, omitted: self.omitted, ..Self::default() };
        }
        if self.lines < LINES_MAX {
            let of_client =
                self.lines_by_client.entry((entry.action, entry.user.clone(), entry.addr.ip())).or_default();
            if *of_client < CLIENT_LINES_MAX {
                *of_client += 1;
                self.lines += 1;
                return Some(std::mem::take(&mut self.omitted));
            }
        }
        self.omitted = self.omitted.saturating_add(1);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flush_by(user: usize, port: u16) -> Entry {
        let addr = ([127, 0, 0, 1], port).into();
        Entry { action: Action::Flush, command: "FLUSHALL".to_owned(), user: user.to_string(), addr }
    }

    #[test]
    fn a_loop_gets_few_lines_and_hides_no_other_client() {
        let mut budget = Budget::default();
        assert_eq!((0..1_000).filter_map(|port| budget.admit(&flush_by(0, port), 0)).count(), 100);
        assert_eq!(budget.admit(&flush_by(1, 0), 0), Some(900));
        assert_eq!(budget.admit(&Entry { action: Action::ChangeUsers, ..flush_by(0, 0) }, 0), Some(0));
        assert_eq!(budget.admit(&flush_by(0, 0), PERIOD_MS), Some(0));
    }

    #[test]
    fn many_clients_get_a_bounded_number_of_lines_and_reports() {
        let log = AuditLog::default();
        (0..5_000).for_each(|user| log.record(flush_by(user, 0), 0));
        assert_eq!(log.budget.lock().lines_by_client.len(), LINES_MAX);
        assert_eq!(log.take_flushes().len(), REPORTS_MAX);
        assert!(!log.has_flushes());
    }
}
