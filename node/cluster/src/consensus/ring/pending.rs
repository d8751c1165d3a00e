//! Deduplicates proposals that are waiting for their commit.
//!
//! Members repeat a proposal until the ring shows it. If each repetition became an entry, slow commits would cause more
//! entries, and so become slower still.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use ringmaster_ring::Command;

/// A command, and the term in which it was proposed.
type Entry = (u64, Command);

#[derive(Debug, Default)]
pub(super) struct PendingProposals(Mutex<Vec<Weak<Entry>>>);

impl PendingProposals {
    /// Registers a command as pending until the returned value is dropped. Returns `None` if it duplicates a pending
    /// shard change or announcement. Those are conditional on a version, so only one of the duplicates could be
    /// applied.
    pub(super) fn admit(&self, term: u64, command: &Command) -> Option<Arc<Entry>> {
        let entry = Arc::new((term, command.clone()));
        if matches!(command, Command::Shard { .. } | Command::Announce { .. }) {
            let mut pending = self.0.lock();
            pending.retain(|other| other.strong_count() > 0);
            if pending.iter().filter_map(Weak::upgrade).any(|other| other == entry) {
                return None;
            }
            pending.push(Arc::downgrade(&entry));
        }
        Some(entry)
    }
}

#[cfg(test)]
mod tests {
    use ringmaster_ring::Version;
    use ringmaster_runtime::fixture::{ME, ring_of_one};

    use super::*;

    #[test]
    fn a_duplicate_is_dropped_while_the_first_is_pending_in_the_same_term() {
        let presence = ring_of_one().members.remove(&ME.member).unwrap().present.unwrap();
        let command = Command::Announce { member: ME.member, if_version: Version(1), presence };
        let pending = PendingProposals::default();
        let first = pending.admit(1, &command).unwrap();
        assert!(pending.admit(1, &command).is_none() && pending.admit(2, &command).is_some());
        drop(first);
        assert!(pending.admit(1, &command).is_some());
    }
}
