//! An in-memory disk tier that accepts every eligible value, however small.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use ringmaster_engine::{ColdStore, Engine, Fetch, Locator, Segment, TierConfig};

use super::NOW;

/// The values of all engines, by segment and offset.
static VALUES: Mutex<BTreeMap<(u64, u32), Bytes>> = Mutex::new(BTreeMap::new());
static SERIALS: AtomicU64 = AtomicU64::new(0);

/// Completes reads immediately, unless it is paused.
#[derive(Clone, Default)]
pub struct Disk(Arc<Mutex<Option<Vec<Fetch>>>>);

impl ColdStore for Disk {
    fn fetch(&self, fetch: Fetch) {
        match &mut *self.0.lock().unwrap() {
            Some(pending) => pending.push(fetch),
            None => read(fetch),
        }
    }

    fn request_offload(&self) {}
}

impl Disk {
    pub fn attach(engine: &Engine, size_bytes: u64) -> Self {
        let disk = Self::default();
        engine.tier.attach(TierConfig { size_bytes, value_bytes_min: 0 }, Box::new(disk.clone()));
        disk
    }

    /// Queues all further reads instead of completing them.
    pub fn pause(&self) {
        self.0.lock().unwrap().get_or_insert_default();
    }

    /// Completes the queued reads, and returns their number.
    pub fn complete_reads(&self) -> usize {
        self.take_reads().into_iter().map(read).count()
    }

    /// Fails the queued reads, and returns their number.
    pub fn fail_reads(&self) -> usize {
        self.take_reads().len()
    }

    fn take_reads(&self) -> Vec<Fetch> {
        self.0.lock().unwrap().as_mut().map(std::mem::take).unwrap_or_default()
    }
}

fn read(fetch: Fetch) {
    let payload = VALUES.lock().unwrap()[&(fetch.locator.segment.serial(), fetch.locator.offset)].clone();
    fetch.finish(&payload);
}

/// Moves every eligible value to the disk tier, attaching a tier first if the engine has none.
pub fn make_all_cold(engine: &Engine) -> Arc<Segment> {
    Disk::attach(engine, u64::MAX);
    make_cold(engine, usize::MAX, || {})
}

/// Moves about `bytes` bytes of values to a new segment of the disk tier. `meanwhile` runs while they are being
/// written.
pub fn make_cold(engine: &Engine, bytes: usize, meanwhile: impl FnOnce()) -> Arc<Segment> {
    let segment = Segment::new(SERIALS.fetch_add(1, Ordering::Relaxed));
    let choice = engine.choose_outgoing(bytes, NOW, || {});
    meanwhile();
    for (offset, value) in (0..).zip(&choice.values) {
        VALUES.lock().unwrap().insert((segment.serial(), offset), value.payload.clone().into());
        engine
            .lanes
            .make_cold(value, Locator { segment: Arc::clone(&segment), offset, len: value.payload.len() as u32 });
    }
    engine.end_round(choice.is_short);
    segment
}
