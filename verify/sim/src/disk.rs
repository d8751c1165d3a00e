//! A simulated disk: a few named files that outlive the machine's processes.
//!
//! Synced data survives a crash. A write in progress may survive in part: an append can be torn at any byte, and a
//! replacement is atomic. A lost disk comes back empty. The fault model excludes disks that lie about syncing.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use ringmaster_runtime::env::Disk;
use tokio::sync::oneshot;

use crate::time::Timers;

/// How long a sync takes, and how long a slow one does, in ms.
const SYNC_MS: std::ops::RangeInclusive<u64> = 1..=2;
const SLOW_SYNC_MS: std::ops::RangeInclusive<u64> = 10..=60;

/// A handle on one disk. The disk belongs to the machine, and outlives its processes.
#[derive(Clone, Debug)]
pub struct SimDisk {
    inner: Arc<Mutex<Inner>>,
}

#[derive(Debug)]
struct Inner {
    files: BTreeMap<String, Vec<u8>>,
    /// Writes that are not synced yet, oldest first. They complete in this order.
    pending: VecDeque<Write>,
    next: u64,
    slow_per_mille: u32,
    random: StdRng,
}

#[derive(Debug)]
struct Write {
    number: u64,
    file: String,
    bytes: Vec<u8>,
    replaces: bool,
}

impl SimDisk {
    #[must_use]
    pub fn new(seed: u64, slow_per_mille: u32) -> Self {
        let inner = Inner {
            files: BTreeMap::new(),
            pending: VecDeque::new(),
            next: 0,
            slow_per_mille,
            random: StdRng::seed_from_u64(seed),
        };
        Self { inner: Arc::new(Mutex::new(inner)) }
    }

    /// Simulates a crash of the process: its pending writes survive only in part.
    pub fn crash(&self) {
        let mut inner = self.inner.lock();
        let pending: Vec<Write> = inner.pending.drain(..).collect();
        for write in pending {
            if write.replaces {
                if inner.random.gen_bool(0.5) {
                    inner.files.insert(write.file, write.bytes);
                }
                continue;
            }
            let kept = inner.random.gen_range(0..=write.bytes.len());
            let torn = kept < write.bytes.len();
            inner.files.entry(write.file).or_default().extend(write.bytes.iter().take(kept));
            if torn {
                // The writes after a torn write never reached the disk.
                break;
            }
        }
    }

    /// Replaces the disk with an empty one.
    pub fn lose(&self) {
        let mut inner = self.inner.lock();
        inner.files.clear();
        inner.pending.clear();
    }

    /// Queues a write. Returns its number, and how long it will take.
    fn begin(&self, file: &str, bytes: Vec<u8>, replaces: bool) -> (u64, Duration) {
        let mut inner = self.inner.lock();
        let number = inner.next;
        inner.next += 1;
        inner.pending.push_back(Write { number, file: file.to_owned(), bytes, replaces });
        let slow = inner.random.gen_range(0..1_000) < inner.slow_per_mille;
        let took_ms = inner.random.gen_range(if slow { SLOW_SYNC_MS } else { SYNC_MS });
        (number, Duration::from_millis(took_ms))
    }

    /// Makes this write and all earlier ones durable.
    fn finish_through(&self, number: u64) {
        let mut inner = self.inner.lock();
        while inner.pending.front().is_some_and(|write| write.number <= number) {
            let Some(write) = inner.pending.pop_front() else { return };
            if write.replaces {
                inner.files.insert(write.file, write.bytes);
            } else {
                inner.files.entry(write.file).or_default().extend(write.bytes);
            }
        }
    }
}

/// One process's view of its machine's disk.
#[derive(Debug)]
pub(crate) struct MountedDisk {
    disk: SimDisk,
    timers: Timers,
}

impl MountedDisk {
    pub(crate) fn new(disk: SimDisk, timers: Timers) -> Self {
        Self { disk, timers }
    }

    async fn write(&self, file: &str, bytes: Vec<u8>, replaces: bool) -> io::Result<()> {
        let (number, duration) = self.disk.begin(file, bytes, replaces);
        let (done, synced) = oneshot::channel();
        // The kernel completes a write even if the caller is cancelled.
        let disk = self.disk.clone();
        let delay = self.timers.sleep(duration);
        tokio::spawn(async move {
            delay.await;
            disk.finish_through(number);
            // The caller may have been cancelled.
            let _ = done.send(());
        });
        synced.await.map_err(io::Error::other)
    }
}

impl Disk for MountedDisk {
    fn read<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Option<Vec<u8>>>> {
        Box::pin(async move { Ok(self.disk.inner.lock().files.get(name).cloned()) })
    }

    fn replace<'a>(&'a self, name: &'a str, bytes: Vec<u8>) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(self.write(name, bytes, true))
    }

    fn append<'a>(&'a self, name: &'a str, bytes: Vec<u8>) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(self.write(name, bytes, false))
    }

    /// This disk is never full.
    fn wait_for_space(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}
