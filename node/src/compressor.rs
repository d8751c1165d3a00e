//! The thread that trains a primary's compression dictionaries, and compresses old strings again.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{io, thread};

use ringmaster_cluster::control::Control;
use ringmaster_engine::{Compressor, UnixMs};
use ringmaster_ring::{CompressionUse, Ring};
use ringmaster_runtime::env::{RealEnv, boot_now, wall_now_ms};
use ringmaster_runtime::threads::idle;
use ringmaster_server::{Shared, permits};

/// Short, so that a cache which is filled quickly gets its first dictionary early.
const INTERVAL: Duration = Duration::from_millis(100);
/// The thread rests this many times as long as it has worked.
const REST_FACTOR: u32 = 2;
/// Makes the member compress every string, and replace its dictionaries every few seconds.
const EAGER_VARIABLE: &str = "RINGMASTER_TEST_EAGER_COMPRESSION";

pub(crate) fn start(control: Weak<Control<RealEnv>>, server: Arc<Shared>) -> io::Result<()> {
    let is_eager = std::env::var_os(EAGER_VARIABLE).is_some_and(|value| value == "1");
    let mut compressor = Compressor::default();
    let run = move || {
        while let Some(control) = control.upgrade() {
            let engine = control.driver().engine();
            let gate = control.driver().gate();
            if is_eager {
                engine.compression.make_eager();
            }
            if !gate.is_primary() {
                compressor = Compressor::default();
            }
            let is_importing = || control.view().ring().is_none_or(|ring| is_importing(&ring));
            let permit = |access| !server.is_paused_by_client() && permits(gate, access, boot_now());
            let began = Instant::now();
            let has_more = !engine.log().has_slow_reader()
                && compressor.step(engine, UnixMs(wall_now_ms()), &is_importing, &permit);
            drop(control);
            if has_more { thread::sleep(began.elapsed() * REST_FACTOR) } else { idle::sleep(INTERVAL) }
        }
    };
    thread::Builder::new().name("compressor".into()).spawn(run).map(drop)
}

/// Whether slots are migrating, or a backup is being restored. A source that the cluster follows sends plain values.
fn is_importing(ring: &Ring) -> bool {
    !ring.moves.is_empty() || ring.settings.restoring.is_some() && ring.settings.following.is_none()
}

/// Replaces bucket numbers with names. The empty name is for the strings outside buckets, and is always there.
pub(crate) fn by_name(usage: &BTreeMap<u8, CompressionUse>, ring: Option<&Ring>) -> BTreeMap<String, CompressionUse> {
    let buckets = ring.into_iter().flat_map(|ring| &ring.buckets.buckets);
    let buckets = buckets.filter_map(|(name, bucket)| Some((name.clone(), *usage.get(&bucket.db)?)));
    buckets.chain([(String::new(), usage.get(&0).copied().unwrap_or_default())]).collect()
}
