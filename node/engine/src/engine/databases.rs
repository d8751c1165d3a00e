//! SELECT and SWAPDB.

use std::sync::atomic::Ordering;

use ringmaster_ring::Database;

use super::{Cause, Engine, KeyChange, Txn};
use crate::commands::parse_database;
use crate::record::Effect;

impl Engine {
    /// Resolves the argument of SELECT for a client in the database `current`. The result is never outside the client's
    /// bucket.
    ///
    /// # Errors
    /// The error reply for the client.
    pub fn select(&self, current: Database, number: &[u8]) -> Result<Database, &'static str> {
        let count = self.database_count.load(Ordering::Relaxed);
        Ok(current.with_number(parse_database(number, count)?))
    }
}

impl Txn<'_> {
    /// Swaps the contents of two databases. Every lane must be held.
    pub(crate) fn swap(&mut self, a: Database, b: Database) {
        let now = self.now;
        self.engine.work.add_swap(self.held());
        self.all_held_mut().for_each(|lane| lane.begin_swap([a, b], now));
        self.catch_up_unless_done();
        self.log_effect(&Effect::Swap([a, b]));
        if self.engine.notifier.is_on() {
            [a, b]
                .iter()
                .for_each(|db| self.unreported.push(&KeyChange::all_keys(Some(*db), Cause::Command("swapdb"))));
        }
    }
}
