//! Counts keyspace hits and misses.
//!
//! A command may look a key up several times, so only marked lookups count: the first one of a read-only command, and
//! those that a command announces with [`Txn::count_next_lookup`]. Valkey counts the same lookups. The counts are
//! returned with the reply, so threads share no counter, and a discarded execution counts nothing.

use std::cell::Cell;

use super::Txn;
use crate::resp::Lookups;
use crate::table::{CommandSpec, Flags, Group};

/// Counts the lookups of the running command.
#[derive(Default)]
pub(super) struct LookupCounter {
    counts_next: Cell<bool>,
    counted: Cell<Lookups>,
}

impl LookupCounter {
    #[inline]
    pub(super) fn begin(&self, spec: &CommandSpec) {
        // MEMORY USAGE inspects the server, and does not count as an application's read.
        self.counts_next.set(spec.flags.has(Flags::READONLY) && spec.group != Group::Server);
    }

    /// Records a lookup. Returns whether it counted.
    #[inline]
    pub(super) fn record(&self, is_found: bool) -> bool {
        let counts = self.counts_next.take();
        if counts {
            self.counted.set(self.counted.get().plus(Lookups { hits: is_found.into(), misses: (!is_found).into() }));
        }
        counts
    }

    #[inline]
    pub(super) fn end(&self) -> Lookups {
        self.counts_next.set(false);
        self.counted.take()
    }
}

impl Txn<'_> {
    /// Counts the command's next lookup of a key as a hit or a miss.
    #[inline]
    pub(crate) fn count_next_lookup(&self) {
        self.lookups.counts_next.set(true);
    }

    /// Looks a key up, counts that as a hit or a miss, and returns whether the key exists.
    pub(crate) fn count_lookup(&self, name: &[u8]) -> bool {
        self.count_next_lookup();
        self.peek(&self.key(name)).is_some()
    }
}
