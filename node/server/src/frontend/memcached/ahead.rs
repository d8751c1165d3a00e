//! Locates the keys of a batch some requests ahead and has their entries loaded, so that the waits for memory overlap.

use ringmaster_engine::memcached::LikelyKeys;
use ringmaster_engine::{Engine, Located};
use ringmaster_ring::Database;

/// How many keys are located at a time.
const AHEAD_MAX: usize = 32;

pub(super) struct KeysAhead<'a> {
    engine: &'a Engine,
    db: Database,
    coming: LikelyKeys<'a>,
    /// In the order of the input. Those before `next` have had their turns.
    located: [Option<(&'a [u8], Located)>; AHEAD_MAX],
    next: usize,
}

impl<'a> KeysAhead<'a> {
    pub(super) fn new(engine: &'a Engine, db: Database, coming: LikelyKeys<'a>) -> Self {
        Self { engine, db, coming, located: [None; AHEAD_MAX], next: AHEAD_MAX }
    }

    /// Where the key of the present request is. It need not have been among the likely ones.
    pub(super) fn locate(&mut self, key: &[u8]) -> Located {
        if self.next == AHEAD_MAX {
            self.look_ahead();
        }
        // A guess that was wrong or whose request was refused is passed over.
        let rest = self.located.iter().skip(self.next).map_while(|place| *place);
        match rest.enumerate().find(|(_, (likely, _))| std::ptr::eq(*likely, key)) {
            Some((passed, (_, located))) => {
                self.next += passed + 1;
                located
            }
            None => self.engine.locate(self.db, key),
        }
    }

    fn look_ahead(&mut self) {
        let Self { engine, db, coming, located, next } = self;
        let mut keys = coming.fuse().map(|key| (key, engine.locate(*db, key)));
        located.fill_with(|| keys.next());
        *next = 0;
        if let [_, Some(_), ..] = located {
            engine.prefetch_items(located.iter().map_while(|place| Some(place.as_ref()?.1)));
        }
    }
}
