//! The audit log: writes a line for each flush and for each change of settings or users, with the client that sent it.
//!
//! It also keeps the flushes until the operator takes them. A client in a loop fills neither the log nor that list.

use std::net::{IpAddr, SocketAddr};

use parking_lot::Mutex;
use ringmaster_ring::FlushReport;

use super::log_budget::LogBudget;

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
    /// Has 100 lines a minute for one action of one user at one host, and 2,000 in all.
    budget: Mutex<LogBudget<(Action, String, IpAddr), 100, 2_000>>,
    flushes: Mutex<Vec<FlushReport>>,
}

impl AuditLog {
    pub(crate) fn record(&self, entry: Entry, unix_ms: u64) {
        let Entry { action, command, user, addr } = &entry;
        if let Some(omitted) = self.admit(&entry, unix_ms) {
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

    fn admit(&self, Entry { action, user, addr, .. }: &Entry, unix_ms: u64) -> Option<u64> {
        self.budget.lock().admit((*action, user.clone(), addr.ip()), unix_ms)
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

#[cfg(test)]
mod tests {
    use super::*;

    fn flush_by(user: usize, port: u16) -> Entry {
        let addr = ([127, 0, 0, 1], port).into();
        Entry { action: Action::Flush, command: "FLUSHALL".to_owned(), user: user.to_string(), addr }
    }

    #[test]
    fn the_connections_of_a_client_share_their_lines_and_its_actions_do_not() {
        let log = AuditLog::default();
        assert_eq!((0..1_000).filter_map(|port| log.admit(&flush_by(0, port), 0)).count(), 100);
        assert_eq!(log.admit(&Entry { action: Action::ChangeUsers, ..flush_by(0, 0) }, 0), Some(900));
        assert_eq!((1..5_000).filter_map(|user| log.admit(&flush_by(user, 0), 0)).count(), 2_000 - 101);
    }

    #[test]
    fn many_clients_get_a_bounded_number_of_reports() {
        let log = AuditLog::default();
        (0..5_000).for_each(|user| log.record(flush_by(user, 0), 0));
        assert_eq!(log.take_flushes().len(), REPORTS_MAX);
        assert!(!log.has_flushes());
    }
}
