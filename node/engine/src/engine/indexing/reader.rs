//! Reads the keys of one index from their lanes: to update the index, and for a search.

use std::sync::atomic::Ordering;
use std::sync::{Arc, RwLockWriteGuard};
use std::time::Duration;

use ringmaster_search::{Budget, Content, Error, Index, Loaded, Request, Results, Source};

use super::{Contents, SLICE};
use crate::commands::CommandError;
use crate::engine::{Engine, Txn, UnreadableValue};
use crate::keyspace::{Entry, Key, Lane, SearchIndex, ValueRef, home_of, lane_of, lanes_of};
use crate::time::UnixMs;

/// A patient reader tries a locked lane this often, with this pause, before it gives up. A search tries for longer,
/// because it would have to begin again.
const LANE_ATTEMPTS: u32 = 50;
const LANE_ATTEMPTS_IN_SEARCH: u32 = 2_000;
const LANE_PAUSE: Duration = Duration::from_micros(20);
/// How many entries a build visits while it holds a lane.
const BUILD_STEP_KEYS: usize = 256;
/// The costs of visiting a lane or one entry in a build, of reading a key, and of indexing a field or a byte.
const LANE_COST: usize = 500;
const ENTRY_COST: usize = 100;
const KEY_COST: usize = 400;
const FIELD_COST: usize = 1_000;
const BYTE_COST: usize = 8;
/// A serving thread frees only an index that is at most this large.
const FREED_BYTES_MAX: usize = 256 << 10;
/// How often a [`Goal`] moves on to the backlog's new end.
const GOAL_EXTENSIONS_MAX: u8 = 8;

/// How far an update must get. Only an empty backlog proves that the contents show no half of a transaction, so an
/// update also reads the keys that arrive meanwhile, unless the writers keep ahead of it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Goal {
    /// A position in the backlog. It is set once the index is built.
    position: Option<u64>,
    extensions: u8,
}

/// Why an update or a search has stopped.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Stop {
    Search(Error),
    NoMemory,
}

pub(super) struct Reader<'r, 'e> {
    txn: &'r mut Txn<'e>,
    index: &'r SearchIndex,
    /// Whether reading a key for a search counts as a use of it.
    touches: bool,
    /// It may wait for lanes and for the disk tier, and exceeds a budget rather than make no progress.
    is_patient: bool,
    is_searching: bool,
}

impl<'r, 'e> Reader<'r, 'e> {
    pub(super) fn new(txn: &'r mut Txn<'e>, index: &'r SearchIndex, touches: bool) -> Self {
        Self { txn, index, touches, is_patient: false, is_searching: false }
    }

    pub(super) fn patient(self) -> Self {
        Self { is_patient: true, ..self }
    }

    /// Returns the contents once they reflect all writes from before the first call with this `goal`. After an error,
    /// the work so far is kept.
    pub(super) fn update(&mut self, goal: &mut Goal, budget: &mut Budget) -> Result<Contents<'r>, Stop> {
        let index = self.index;
        let contents = index.contents.try_read().map_err(|_| Error::Busy)?;
        if self.is_current(&contents, goal)? {
            return Ok(contents);
        }
        drop(contents);
        let mut contents = index.contents.try_write().map_err(|_| Error::Busy)?;
        let updated = self.step_until_current(&mut contents, goal, budget);
        let mut backlog = index.backlog();
        backlog.status.lacks_memory = updated == Err(Stop::NoMemory);
        index.count_contents(&mut backlog, &contents);
        updated.map(|()| RwLockWriteGuard::downgrade(contents))
    }

    pub(super) fn search(
        &mut self,
        contents: Contents<'_>,
        request: Option<&Request>,
        budget: &mut Budget,
    ) -> Result<Results, Stop> {
        let bytes_max = self.txn.engine.buffer_bytes_max();
        self.is_searching = true;
        Ok(request.map(|request| contents.search(request, self, budget, bytes_max)).transpose()?.unwrap_or_default())
    }

    fn step_until_current(&mut self, contents: &mut Index, goal: &mut Goal, budget: &mut Budget) -> Result<(), Stop> {
        while !self.is_current(contents, goal)? {
            self.step(contents, budget)?;
        }
        Ok(())
    }

    /// Decides in the home lane, which flushes hold, and so do transactions that search. So the contents reflect
    /// neither before it is in the log.
    fn is_current(&mut self, contents: &Index, goal: &mut Goal) -> Result<bool, Error> {
        let index = self.index;
        let has_expired = self.expired(contents).is_some();
        self.visit(lane_of(home_of(index.db)), |_| {
            let backlog = index.backlog();
            let is_reached = |goal: &Goal| goal.position.is_some_and(|position| backlog.has_reached(position));
            if is_reached(goal) && backlog.len() > 0 && goal.extensions < GOAL_EXTENSIONS_MAX {
                *goal = Goal { position: None, extensions: goal.extensions + 1 };
            }
            goal.position = goal.position.or(Some(backlog.end())).filter(|_| backlog.build.is_none());
            backlog.is_dropped || !has_expired && is_reached(goal)
        })
    }

    fn expired<'c>(&self, contents: &'c Index) -> Option<&'c [u8]> {
        contents.next_expiry().filter(|(at, _)| *at <= self.txn.now.0).map(|(_, key)| key)
    }

    fn step(&mut self, contents: &mut Index, budget: &mut Budget) -> Result<(), Stop> {
        let index = self.index;
        let mut backlog = index.backlog();
        if backlog.needs_reset {
            if contents.bytes() > FREED_BYTES_MAX && !self.is_patient {
                return Err(Error::OverBudget.into());
            }
            backlog.needs_reset = false;
            drop(backlog);
            *contents = Index::new(Arc::clone(&index.schema));
            return Ok(());
        }
        let build = backlog.build.filter(|build| backlog.has_reached(build.after));
        if build.is_some_and(|build| !lanes_of(index.db).contains(&build.lane)) {
            backlog.build = None;
            return Ok(());
        }
        let first = backlog.first();
        drop(backlog);
        match (build, self.expired(contents).map(Arc::from).or(first)) {
            (Some(build), _) => {
                let visited = self.visit(build.lane, |lane| {
                    let mut backlog = index.backlog();
                    if backlog.needs_reset { 0 } else { lane.continue_build(index, &mut backlog, BUILD_STEP_KEYS) }
                });
                Ok(budget.spend(LANE_COST + visited? * ENTRY_COST)?)
            }
            (None, Some(key)) => self.read_again(contents, &key, budget),
            (None, None) => Ok(()),
        }
    }

    /// Replaces what the index has of a key.
    fn read_again(&mut self, contents: &mut Index, name: &Arc<[u8]>, budget: &mut Budget) -> Result<(), Stop> {
        let Self { index, is_patient, .. } = *self;
        let engine = self.txn.engine;
        let now = self.txn.now;
        let key = Key::new(engine.seed, index.db, name);
        let has_room = engine.has_room_for_indexes(index.db);
        let fields = index.schema.fields.len();
        let mut cost = KEY_COST + fields * FIELD_COST;
        let read = self.visit(lane_of(key.slot), |lane| {
            let entry = lane.live(&key, now).filter(|entry| entry.value().kind() == index.kind());
            cost += entry.map_or(0, |entry| entry.bytes() * (BYTE_COST + fields) + disk_cost(entry));
            if entry.is_some() && !has_room {
                return Err(Stop::NoMemory);
            }
            if cost > budget.left && !is_patient {
                return Err(Error::OverBudget.into());
            }
            index.backlog().take(name);
            Ok(entry.map(|entry| {
                (content_of(engine, entry, Some(&index.schema.identifiers()), now), next_change(entry, now))
            }))
        })??;
        contents.remove(name);
        let inserted = read.map_or(Ok(()), |(content, expires_at)| {
            content?.map_or(Ok(()), |content| contents.insert(name, &content, expires_at.map(|at| at.0)))
        });
        let mut backlog = index.backlog();
        if let Err(cause) = inserted {
            backlog.status.failures += 1;
            backlog.status.last_failure = Some((name[..].into(), cause.to_string()));
        }
        index.count_contents(&mut backlog, contents);
        Ok(budget.spend(cost)?)
    }

    fn visit<T>(&mut self, number: usize, visit: impl FnOnce(&mut Lane) -> T) -> Result<T, Error> {
        if let Some(lane) = self.txn.held_mut(number) {
            return Ok(visit(lane));
        }
        let lanes = &self.txn.engine.lanes;
        let again = |_| {
            std::thread::sleep(LANE_PAUSE);
            lanes.try_lock(number)
        };
        let attempts = if self.is_searching { LANE_ATTEMPTS_IN_SEARCH } else { LANE_ATTEMPTS };
        let may_wait = |_: &u32| self.is_patient && self.index.urgent_users.load(Ordering::Relaxed) == 0;
        let lane = lanes.try_lock(number).or_else(|| (0..attempts).take_while(may_wait).find_map(again));
        Ok(visit(&mut *lane.ok_or(Error::Busy)?))
    }
}

impl Source for Reader<'_, '_> {
    fn load(&mut self, name: &[u8], fields: Option<&[&[u8]]>, budget: &mut Budget) -> Result<Option<Loaded>, Error> {
        let Self { index, touches, .. } = *self;
        let engine = self.txn.engine;
        let now = self.txn.now;
        let key = Key::new(engine.seed, index.db, name);
        self.visit(lane_of(key.slot), |lane| {
            let entry = if touches { lane.read(&key, now) } else { lane.live(&key, now) };
            let Some(entry) = entry.filter(|entry| entry.value().kind() == index.kind()) else { return Ok(None) };
            budget.spend(KEY_COST + entry.bytes() / 4 + disk_cost(entry))?;
            let is_changed = index.backlog().contains(name);
            Ok(content_of(engine, entry, fields, now)?.map(|content| Loaded { content, is_changed }))
        })?
    }
}

/// `None` for a hash whose fields have all expired.
fn content_of(engine: &Engine, entry: &Entry, fields: Option<&[&[u8]]>, now: UnixMs) -> Result<Option<Content>, Error> {
    let copy = |entry: &Entry| match entry.value() {
        ValueRef::Json(document) => Some(Content::Json(Arc::clone(document.0))),
        ValueRef::Hash(hash) => {
            let hash = Some(hash.at(now)).filter(|hash| hash.len() > 0)?;
            let field = |name: &&[u8]| Some((name.to_vec(), hash.get(engine.seed, name)?.text().to_vec()));
            Some(Content::Hash(match fields {
                Some(names) => names.iter().filter_map(field).collect(),
                None => hash.iter().map(|(name, value)| (name.text().to_vec(), value.text().to_vec())).collect(),
            }))
        }
        _ => None,
    };
    engine.with_value(entry, copy).map_err(|unreadable: UnreadableValue| Error::Refused(unreadable.to_string()))
}

/// When a key changes without a write: when it expires, or one of its fields.
fn next_change(entry: &Entry, now: UnixMs) -> Option<UnixMs> {
    let of_fields = match entry.value() {
        ValueRef::Hash(hash) => hash.expiries().map(|(_, at)| at).filter(|at| *at > now).min(),
        _ => None,
    };
    entry.expires_at().into_iter().chain(of_fields).min()
}

/// A serving thread has no budget for a value that was moved to the disk tier before the index was created.
fn disk_cost(entry: &Entry) -> usize {
    entry.cold().map_or(0, |_| SLICE)
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self::Search(error)
    }
}

impl From<Stop> for CommandError {
    fn from(stop: Stop) -> Self {
        match stop {
            Stop::Search(error) => error.into(),
            Stop::NoMemory => Self::Other("OOM the search index cannot grow, because the memory or the bucket is full"),
        }
    }
}
