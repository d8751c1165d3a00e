//! Supports blocking commands at the source: resolves the ends of streams for XREAD, and polls replica offsets for
//! WAIT.

use std::num::NonZeroU16;
use std::str::FromStr;
use std::time::Duration;

use ringmaster_replica::Mono;
use ringmaster_ring::{SOURCE_LOST, Slot, SlotRange};
use ringmaster_runtime::env::boot_now;
use tokio::time::timeout;

use super::keyspace::overlapping_shards;
use super::request::{Request, bulk, integer};
use super::router::{Answer, Context, Failure, Router};
use crate::proxy::merge::{array, elements, text};

/// The longest time for which the source is asked to block. A longer wait is split into such slices.
pub(crate) const SLICE: Duration = Duration::from_millis(100);

/// Replaces each `$` by the stream's last id, so that no entry is missed between two slices.
pub(super) async fn resolve_stream_ends(
    router: &mut Router,
    context: Context<'_>,
    args: &[Vec<u8>],
    streams: usize,
) -> Answer {
    let (head, ids) = args.split_at(args.len().saturating_sub(streams));
    let mut resolved: Vec<_> = head.iter().map(|arg| bulk(arg)).collect();
    for (key, id) in head.iter().skip(head.len().saturating_sub(streams)).zip(ids) {
        if id != b"$" {
            resolved.push(bulk(id));
            continue;
        }
        let request = Request::read(Slot::of_key(key), &[b"XREVRANGE", key, b"+", b"-", b"COUNT", b"1"]);
        let entries = router.call(context, &request).await?;
        let last = elements(&entries).first().and_then(|entry| elements(entry).first().copied());
        resolved.push(bulk(last.map_or(b"0-0", text)));
    }
    Ok(array(&resolved))
}

/// A WAIT at the source. It compares offsets, because the client's writes may have reached the source on other
/// connections.
#[derive(Debug)]
pub(crate) struct ReplicaWait {
    pub(crate) slots: Vec<SlotRange>,
    pub(crate) wanted: usize,
    /// The number of replicas that this cluster shows to clients, which is what they wait for. If the source has fewer,
    /// this number is reported once all of its replicas and all our copies have the writes.
    pub(crate) own_replicas: usize,
    pub(crate) deadline: Option<Mono>,
}

impl ReplicaWait {
    pub(super) async fn run(&self, router: &mut Router, context: Context<'_>) -> Answer {
        let mut counts = Vec::new();
        for shard in overlapping_shards(&context.servers().await?.topology, &self.slots) {
            counts.push(self.at_shard(router, context, shard.slot).await?);
        }
        Ok(integer(counts.into_iter().min().and_then(|least| least.try_into().ok()).unwrap_or(0)))
    }

    async fn at_shard(&self, router: &mut Router, context: Context<'_>, slot: Slot) -> Result<usize, Failure> {
        let following = &context.shared.following;
        let mut first_seen = None;
        let mut pause = Duration::from_millis(1);
        let mut barrier = None;
        let mut is_copied = false;
        while context.shared.is_following() {
            let info = router.call(context, &Request::read(slot, &[b"INFO", b"replication"])).await?;
            let info = String::from_utf8_lossy(text(&info));
            let history = info.lines().find(|line| line.starts_with("master_replid:")).map(str::to_owned);
            let (offset, replicas) = offsets(&info);
            let (first_history, target, all) =
                first_seen.get_or_insert_with(|| (history.clone(), offset, replicas.len()));
            if history != *first_history {
                // The source has restarted or failed over, and may have lost the writes.
                return Ok(0);
            }
            let count = replicas.iter().filter(|offset| **offset >= *target).count();
            if count >= *all && (is_copied || count >= self.own_replicas) {
                return Ok(count.max(self.own_replicas));
            }
            if count >= self.wanted || self.deadline.is_some_and(|deadline| boot_now() >= deadline) {
                return Ok(count);
            }
            if count >= *all {
                let number = *barrier.get_or_insert_with(|| following.request_barrier());
                is_copied = timeout(SLICE, following.await_barrier(number)).await.is_ok();
                continue;
            }
            // A WAIT that has to block makes the source ask its replicas for their offsets.
            let request = Request::read(slot, &[b"WAIT", b"9999", pause.as_millis().to_string().as_bytes()]);
            router.call(context, &Request { blocks_for: Some(pause), ..request }).await?;
            pause = SLICE.min(pause * 2);
        }
        // A cut-over copies every write first, unless it gives up on the source.
        let ring = context.shared.ring();
        let settings = ring.as_ref().and_then(|ring| ring.settings.following.as_ref());
        let may_be_lost = settings.is_some_and(|settings| settings.wanted.accepts(SOURCE_LOST));
        Ok(if may_be_lost { 0 } else { self.own_replicas })
    }
}

/// The offsets of a primary and of its replicas. The bridge, which announces no valid port, is left out.
fn offsets(info: &str) -> (u64, Vec<u64>) {
    let own = info.lines().find_map(|line| line.strip_prefix("master_repl_offset:")?.parse().ok());
    let has_port = |line: &str| field::<NonZeroU16>(line, "port=").is_some();
    let replicas = info.lines().filter(|line| line.contains(",state=online") && has_port(line));
    (own.unwrap_or(0), replicas.filter_map(|line| field::<u64>(line, "offset=")).collect())
}

fn field<T: FromStr>(line: &str, prefix: &str) -> Option<T> {
    line.split(',').find_map(|field| field.strip_prefix(prefix)?.parse().ok())
}
