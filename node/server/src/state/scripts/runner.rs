//! Keeps one thread's Lua interpreters, and lets them follow the removal of scripts and libraries.

use std::cell::{Cell, RefCell};
use std::ops::Deref;
use std::rc::Rc;
use std::sync::Arc;

use ringmaster_engine::BucketId;
use ringmaster_script::{Interpreter, Limits};

use crate::state::Shared;

/// Whose code an interpreter runs. What that code leaves behind reaches no other owner, and ends with the owner's flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    /// The scripts of a bucket or, with `None`, those outside any bucket.
    Scripts(Option<BucketId>),
    Functions,
}

impl Owner {
    fn bucket(self) -> Option<BucketId> {
        match self {
            Self::Scripts(bucket) => bucket,
            Self::Functions => None,
        }
    }
}

/// One thread's interpreters.
#[derive(Debug)]
pub(crate) struct Runner {
    shared: Arc<Shared>,
    /// The most recently used interpreter is last.
    idle: RefCell<Vec<Rc<PooledInterpreter>>>,
    /// The buckets whose interpreters are in use.
    busy_buckets: RefCell<Vec<BucketId>>,
}

#[derive(Debug)]
struct PooledInterpreter {
    interpreter: Interpreter,
    owner: Owner,
    /// The memory of a bucket's interpreter when it became idle.
    idle_bytes: Cell<usize>,
    /// The counts of the owner's cache or libraries when the interpreter was last used.
    flushes: Cell<u64>,
    removals: Cell<u64>,
}

/// Exclusive use of an interpreter. Dropping it returns the interpreter to the pool.
#[derive(Debug)]
pub(crate) struct InterpreterGuard<'a> {
    runner: &'a Runner,
    pooled: Rc<PooledInterpreter>,
}

impl Runner {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, idle: RefCell::default(), busy_buckets: RefCell::default() }
    }

    /// Whether a script of the bucket is in progress on this thread.
    pub(crate) fn is_running(&self, bucket: BucketId) -> bool {
        self.busy_buckets.borrow().contains(&bucket)
    }

    /// An idle interpreter, or a new one if all are in use. A bucket's interpreter may still hold scripts that were
    /// evicted from the bucket's script cache.
    pub(crate) fn interpreter(&self, owner: Owner) -> Result<InterpreterGuard<'_>, String> {
        let index = self.idle.borrow().iter().rposition(|pooled| pooled.owner == owner);
        let idle = index.map(|index| self.idle.borrow_mut().remove(index));
        let pooled = idle.filter(|pooled| self.catch_up(pooled)).map_or_else(|| self.create(owner), Ok)?;
        self.busy_buckets.borrow_mut().extend(owner.bucket());
        Ok(InterpreterGuard { runner: self, pooled })
    }

    fn create(&self, owner: Owner) -> Result<Rc<PooledInterpreter>, String> {
        let scripts = &self.shared.scripts;
        let is_strict = owner.bucket().is_some();
        let memory_bytes_max = if is_strict { scripts.bucket_memory_bytes_max() } else { scripts.memory_bytes_max() };
        let [flushes, removals] = self.counts(owner).map(Cell::new);
        let interpreter = Interpreter::new(Limits { memory_bytes_max, is_strict })?;
        Ok(Rc::new(PooledInterpreter { interpreter, owner, idle_bytes: Cell::new(0), flushes, removals }))
    }

    /// The flushes and the removals so far.
    fn counts(&self, owner: Owner) -> [u64; 2] {
        let engine = &self.shared.engine;
        match owner {
            Owner::Scripts(_) => [engine.script_caches.flushes(), engine.script_caches.generation()],
            Owner::Functions => [engine.libraries.flushes(), engine.libraries.removals()],
        }
    }

    /// Drops the code that was removed since an interpreter's last use. Returns false after a flush.
    fn catch_up(&self, pooled: &PooledInterpreter) -> bool {
        let PooledInterpreter { interpreter, owner, .. } = pooled;
        let caches = &self.shared.engine.script_caches;
        let [flushes, removals] = self.counts(*owner);
        let known_flushes = pooled.flushes.replace(flushes);
        let known_removals = pooled.removals.replace(removals);
        match *owner {
            Owner::Functions if known_flushes != flushes => return false,
            Owner::Scripts(bucket) if known_flushes != flushes && caches.was_flushed_after(bucket, known_flushes) => {
                return false;
            }
            _ if known_removals == removals => {}
            Owner::Functions => {
                let loads = self.shared.engine.libraries.loads();
                interpreter.retain_libraries(|load| loads.contains(&load));
            }
            Owner::Scripts(None) => match caches.removed_since(known_removals) {
                Some(removed) => removed.iter().for_each(|id| interpreter.forget(id)),
                None => interpreter.forget_compiled(),
            },
            Owner::Scripts(Some(_)) => {}
        }
        true
    }
}

impl Deref for InterpreterGuard<'_> {
    type Target = Interpreter;
    fn deref(&self) -> &Interpreter {
        &self.pooled.interpreter
    }
}

impl Drop for InterpreterGuard<'_> {
    fn drop(&mut self) {
        self.pooled.interpreter.shrink();
        let mut idle = self.runner.idle.borrow_mut();
        if let Some(bucket) = self.pooled.owner.bucket() {
            let mut busy_buckets = self.runner.busy_buckets.borrow_mut();
            if let Some(index) = busy_buckets.iter().position(|other| *other == bucket) {
                busy_buckets.swap_remove(index);
            }
            self.pooled.idle_bytes.set(self.pooled.interpreter.memory_bytes());
            // All other idle bucket interpreters together may keep as much memory as one may use.
            let bytes_max = self.runner.shared.scripts.bucket_memory_bytes_max();
            let mut bytes: usize = idle.iter().map(|pooled| pooled.idle_bytes.get()).sum();
            idle.retain(|pooled| {
                let stays = bytes <= bytes_max || pooled.owner.bucket().is_none();
                bytes = bytes.saturating_sub(pooled.idle_bytes.get());
                stays
            });
        }
        idle.push(Rc::clone(&self.pooled));
    }
}
