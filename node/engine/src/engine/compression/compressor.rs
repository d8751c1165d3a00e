//! A primary's background work on dictionaries: it trains, replaces and drops them, and has old strings rewritten.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ringmaster_ring::{BUCKET_DATABASES, Database, SLOT_COUNT};

use super::SAVING_DIVISOR;
use super::sample::Sample;
use super::walk::{Rewrite, Walk};
use crate::dictionary::{Dictionaries, Dictionary, DictionaryChange, Owner};
use crate::engine::{Ctx, Engine, Lanes};
use crate::permit::{Access, Permit};
use crate::record::Effect;
use crate::time::UnixMs;

/// A dictionary holds pieces of values that may have been deleted, so it is replaced at this age.
const AGE_MS_MAX: u64 = 24 * 60 * 60 * 1_000;
/// The time between two trainings doubles from the first to the second of these, while no new dictionary is better.
const REVIEW_MS_MIN: u64 = 10_000;
const REVIEW_MS_MAX: u64 = 60 * 60 * 1_000;
/// An owner without a dictionary has more to gain. It is reviewed at least this often, and whenever its data has grown
/// by 1/N.
const PLAIN_REVIEW_MS_MAX: u64 = 5 * 60 * 1_000;
const PLAIN_GROWTH_DIVISOR: u64 = 4;
const EAGER_REVIEW_MS: u64 = 2_000;
/// An owner with less data gets no dictionary.
const DATA_BYTES_MIN: u64 = 256 << 10;
/// A new dictionary replaces a young one only if the sample shrinks by another 1/N.
const GAIN_DIVISOR: usize = 20;
/// An old dictionary without a successor is retired only if the owner's data grows by at most 1/N without it.
const RETIRED_GROWTH_DIVISOR: u64 = 16;
/// An owner with this many dictionaries gets no new one. Values in the disk tier keep old ones in use.
const DICTIONARIES_MAX: usize = 16;
/// How long to wait before another walk, if strings of old dictionaries are left.
const REWALK_MS: u64 = 60_000;
/// How many steps of a walk are taken in one call.
const WALK_STEPS: usize = 32;

/// The state of that work. A new primary starts without any.
#[derive(Debug, Default)]
pub struct Compressor {
    owners: BTreeMap<Owner, OwnerState>,
    walk: Walk,
}

#[derive(Debug, Default)]
struct OwnerState {
    /// When the last training ended, and how long to wait for the next.
    reviewed_at_ms: u64,
    interval_ms: u64,
    /// The lowest memory use since then. With a dictionary, training is repeated whenever it has doubled.
    data_bytes: u64,
    /// What the walk rewrites, and in how many more slots.
    rewriting: Option<(Rewrite, u32)>,
    rewalk_at_ms: u64,
    /// Whether a walk for the plain strings has started since the owner last had no dictionary.
    has_walked: bool,
}

impl OwnerState {
    fn start_walk(&mut self, now: UnixMs) {
        let rewrite = if std::mem::replace(&mut self.has_walked, true) { Rewrite::Compressed } else { Rewrite::All };
        let rewrite = self.rewriting.map_or(rewrite, |(running, _)| running.max(rewrite));
        // The walk may be in the middle of a slot.
        self.rewriting = Some((rewrite, u32::from(SLOT_COUNT) + 1));
        self.rewalk_at_ms = now.0.saturating_add(REWALK_MS);
    }
}

impl Compressor {
    /// Does a little work: up to a few milliseconds, or one training, which holds no lane. Returns whether there may be
    /// more at once. Call it often, on a thread that serves no clients.
    ///
    /// `is_importing` tells whether a restore or a slot migration may still send values for a dictionary that it has
    /// sent before. No dictionary is dropped meanwhile.
    pub fn step(&mut self, engine: &Engine, now: UnixMs, is_importing: &dyn Fn() -> bool, permit: Permit<'_>) -> bool {
        let has_more = permit(Access::Write) && self.work(engine, now, is_importing, permit);
        if self.owners.values().all(|state| state.rewriting.is_none()) {
            engine.compression.counted_bytes_max.store(u64::MAX, Ordering::Relaxed);
        }
        has_more
    }

    fn work(&mut self, engine: &Engine, now: UnixMs, is_importing: &dyn Fn() -> bool, permit: Permit<'_>) -> bool {
        let owners = std::iter::once(None).chain(BUCKET_DATABASES.map(Some)).map(Owner);
        let owners: Vec<Owner> = owners.filter(|owner| engine.compression.is_on(*owner)).collect();
        self.owners.retain(|owner, _| owners.contains(owner));
        let has_trained = owners.iter().any(|owner| self.review(engine, *owner, now, permit));
        if !is_importing() {
            owners.iter().for_each(|owner| self.plan_walk(engine, *owner, now));
            self.drop_unused(engine, now, &|access| permit(access) && !is_importing());
        }
        self.walk(engine, permit) || has_trained
    }

    /// Trains a dictionary if that is due, and adds it if it is good. Returns whether it was due.
    fn review(&mut self, engine: &Engine, owner: Owner, now: UnixMs, permit: Permit<'_>) -> bool {
        let state = self.owners.entry(owner).or_default();
        let is_eager = engine.compression.is_eager();
        let data_bytes = owner.0.map_or_else(|| engine.lanes.used_bytes(), |bucket| engine.bucket_use(bucket).bytes);
        state.data_bytes = state.data_bytes.min(data_bytes);
        let dictionaries = engine.compression.dictionaries();
        let current = dictionaries.current(owner);
        state.has_walked &= current.is_some();
        let is_old = current.is_some_and(|current| current.trained_at().0.saturating_add(AGE_MS_MAX) <= now.0);
        let interval_ms = if is_old { REVIEW_MS_MIN.min(state.interval_ms) } else { state.interval_ms };
        let is_time = now.0.abs_diff(state.reviewed_at_ms) >= interval_ms && state.rewriting.is_none();
        let has_data = data_bytes >= DATA_BYTES_MIN;
        let growth_max = if current.is_some() { state.data_bytes } else { state.data_bytes / PLAIN_GROWTH_DIVISOR };
        let has_grown = has_data && data_bytes - state.data_bytes >= growth_max;
        let is_due = is_time && (has_data || is_old || is_eager) || has_grown;
        if !is_due || dictionaries.of(owner).len() >= DICTIONARIES_MAX {
            return false;
        }
        engine.compression.take_flushed(owner);
        let sample = Sample::take(engine, owner);
        // The latest dictionary is the current one, even if another primary's clock was ahead.
        let trained_at = current.map_or(now, |current| now.max(UnixMs(current.trained_at().0 + 1)));
        let rival = current.filter(|_| !is_old).map(Arc::as_ref);
        let saved_bytes = dictionaries.usage(owner).saved_bytes();
        let saves_little = saved_bytes <= DATA_BYTES_MIN.max(data_bytes / RETIRED_GROWTH_DIVISOR);
        let takes_any = is_eager || is_old && !saves_little;
        let trained = sample.train(is_eager, trained_at).filter(|new| takes_any || is_better(&sample, new, rival));
        (state.reviewed_at_ms, state.data_bytes) = (now.0, data_bytes);
        state.interval_ms = match trained {
            _ if is_eager => EAGER_REVIEW_MS,
            Some(_) => REVIEW_MS_MIN,
            None if has_grown => REVIEW_MS_MIN,
            None if current.is_none() => (2 * state.interval_ms).clamp(REVIEW_MS_MIN, PLAIN_REVIEW_MS_MAX),
            None => (2 * state.interval_ms).clamp(REVIEW_MS_MIN, REVIEW_MS_MAX),
        };
        match trained {
            Some(new) => {
                let add = DictionaryChange::Add { content: &new.content, trained_at };
                let permit = |access| permit(access) && !engine.compression.take_flushed(owner);
                let compression = &engine.compression;
                compression.counted_bytes_max.fetch_min(compression.dictionary_bytes(), Ordering::Relaxed);
                if engine.change_dictionaries(now, &permit, |_| vec![(owner, add)]) {
                    state.start_walk(now);
                }
            }
            // Its strings become plain.
            None if is_old && saves_little => {
                engine.compression.retire(owner);
                state.start_walk(now);
            }
            None => {}
        }
        true
    }

    /// Starts a walk if there may be strings that no walk has reached, such as those from another primary.
    fn plan_walk(&mut self, engine: &Engine, owner: Owner, now: UnixMs) {
        let Some(state) = self.owners.get_mut(&owner).filter(|state| state.rewriting.is_none()) else { return };
        let dictionaries = engine.compression.dictionaries();
        let current = dictionaries.current(owner).map(|dictionary| dictionary.id);
        let has_stale = dictionaries.of(owner).iter().any(|it| Some(it.id) != current && it.values() > 0);
        if current.is_some() && !state.has_walked || has_stale && now.0 >= state.rewalk_at_ms {
            state.start_walk(now);
        }
    }

    /// Continues the walk. Returns whether it has made progress.
    fn walk(&mut self, engine: &Engine, permit: Permit<'_>) -> bool {
        let Self { owners, walk } = self;
        for step in 0..WALK_STEPS {
            if owners.values().all(|state| state.rewriting.is_none()) {
                return step > 0;
            }
            match walk.step(engine, |owner| Some(owners.get(&owner)?.rewriting?.0), permit) {
                None => return step > 0,
                Some(false) => {}
                Some(true) => owners.values_mut().for_each(|state| {
                    state.rewriting =
                        state.rewriting.filter(|(_, slots)| *slots > 1).map(|(it, slots)| (it, slots - 1));
                }),
            }
        }
        true
    }

    /// Drops the dictionaries that no entry refers to. A current one stays while a walk may still use it.
    fn drop_unused(&self, engine: &Engine, now: UnixMs, permit: Permit<'_>) {
        let unused = |dictionaries: &Dictionaries| {
            let is_needed = |dictionary: &Arc<Dictionary>| {
                let state = self.owners.get(&dictionary.owner);
                Arc::strong_count(dictionary) > 1
                    || state.is_some_and(|state| state.rewriting.is_some() || engine.compression.is_eager())
                        && dictionaries.current(dictionary.owner).is_some_and(|current| current.id == dictionary.id)
            };
            let unused = dictionaries.all().iter().filter(|dictionary| !is_needed(dictionary));
            unused.map(|dictionary| (dictionary.owner, DictionaryChange::Drop(dictionary.id))).collect::<Vec<_>>()
        };
        // Only while all lanes are held is it certain that the log has the deletion of a dictionary's last value.
        if !unused(&engine.compression.dictionaries()).is_empty() {
            engine.change_dictionaries(now, permit, unused);
        }
    }
}

/// Whether a new dictionary is worth using, and clearly better than its rival.
fn is_better(sample: &Sample, new: &Dictionary, rival: Option<&Dictionary>) -> bool {
    let stored = sample.stored_bytes(Some(new));
    let before = sample.stored_bytes(rival);
    stored <= before - before / if rival.is_some() { GAIN_DIVISOR } else { SAVING_DIVISOR }
}

impl Engine {
    /// Locks all lanes, and then makes and logs the changes that `decide` returns. Returns whether it was permitted.
    fn change_dictionaries<'a>(
        &self,
        now: UnixMs,
        permit: Permit<'_>,
        decide: impl FnOnce(&Dictionaries) -> Vec<(Owner, DictionaryChange<'a>)>,
    ) -> bool {
        let ctx = Ctx { touches: false, ..Ctx::new(now, Database::ZERO, permit) };
        let Ok(mut txn) = self.begin_unless_busy(Lanes::all(), &ctx) else { return false };
        if !txn.request_access(Access::Write) {
            return false;
        }
        let changes = decide(&self.compression.dictionaries());
        for (owner, change) in changes {
            if txn.with_lanes(|lanes| self.compression.apply(owner, change, lanes)).is_ok() {
                txn.log_effect(&Effect::Dictionary(owner, change));
            }
        }
        self.finish(&mut txn);
        true
    }
}
