//! Locates and prefetches the keys of upcoming requests in a batch, so that their CPU cache misses overlap.

use ringmaster_engine::memcached::LikelyKeys;
use ringmaster_engine::{Engine, KeyLocation};
use ringmaster_ring::Database;

/// How many keys are located at a time.
const AHEAD_MAX: usize = 32;

pub(super) struct KeysAhead<'a> {
    engine: &'a Engine,
    db: Database,
    upcoming: LikelyKeys<'a>,
    /// The located keys, in input order. Those before `next` were used or skipped.
    located: [Option<(&'a [u8], KeyLocation)>; AHEAD_MAX],
    next: usize,
}

impl<'a> KeysAhead<'a> {
    pub(super) fn new(engine: &'a Engine, db: Database, upcoming: LikelyKeys<'a>) -> Self {
        Self { engine, db, upcoming, located: [None; AHEAD_MAX], next: AHEAD_MAX }
    }

    /// Returns the location of the current request's key, even if the key was not predicted.
    pub(super) fn locate(&mut self, key: &[u8]) -> KeyLocation {
        if self.next == AHEAD_MAX {
            self.locate_ahead();
        }
        // Skip predictions that were wrong, or whose request was rejected.
        let rest = self.located.iter().skip(self.next).map_while(|entry| *entry);
        match rest.enumerate().find(|(_, (likely, _))| std::ptr::eq(*likely, key)) {
            Some((passed, (_, located))) => {
                self.next += passed + 1;
                located
            }
            None => self.engine.locate(self.db, key),
        }
    }

    fn locate_ahead(&mut self) {
        let Self { engine, db, upcoming, located, next } = self;
        let mut keys = upcoming.fuse().map(|key| (key, engine.locate(*db, key)));
        located.fill_with(|| keys.next());
        *next = 0;
        if let [_, Some(_), ..] = located {
            engine.prefetch_items(located.iter().map_while(|entry| Some(entry.as_ref()?.1)));
        }
    }
}
