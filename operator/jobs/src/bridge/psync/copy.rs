//! A full copy: replaces the slots of one source shard with its RDB file.

use std::collections::BTreeMap;
use std::io::{self, BufReader, Read};
use std::sync::{Arc, PoisonError};

use bytes::Bytes;
use futures::future::try_join_all;
use ringmaster_engine::{FollowSteps, Pieces, RdbReader, SourcePosition, SourceState};
use ringmaster_ring::{BridgePhase, ShardId, SlotRange};
use tokio::sync::mpsc;

use super::Follower;
use super::spool::{CHUNK_BYTES, Spool};
use crate::backup::Failure;
use crate::bridge::server::Info;
use crate::bridge::sink::{Sink, intersection};
use crate::bridge::{Bridge, files};

/// Adds a full copy to the report's progress. The counters are reset when slots are copied a second time.
pub(super) fn report_start(follower: &Follower, slots: &[SlotRange], server: &Info) {
    let mut counted_slots = follower.counted_slots.lock().unwrap_or_else(PoisonError::into_inner);
    follower.bridge.update_report(|report| {
        if counted_slots.is_empty() || !intersection(&counted_slots, slots).is_empty() {
            counted_slots.clear();
            (report.keys_done, report.keys_total, report.bytes_done, report.bytes_total) = (0, 0, 0, 0);
        }
        (report.phase, report.lag_ms) = (BridgePhase::Copying, None);
        report.keys_total += server.keys();
    });
    counted_slots.extend(slots);
}

/// Loads the RDB file, which is a snapshot of the source at `offset`. Afterwards the sinks are at that position.
pub(super) async fn load(
    bridge: &Arc<Bridge>,
    server: &Info,
    offset: u64,
    file: &Spool,
    sinks: &mut [Sink],
) -> Result<(), Failure> {
    let pieces = Pieces::new(sinks.iter().map(|sink| (sink.shard, &sink.position.slots[..])));
    let (mut queues, mut writers) = (BTreeMap::new(), Vec::new());
    for sink in sinks {
        let (sender, receiver) = mpsc::channel(1);
        queues.insert(sink.shard, sender);
        writers.push(write(sink, server, offset, receiver));
    }
    let (sender, chunks) = mpsc::channel(1);
    let feed = async move {
        while let Some(chunk) = file.read().await? {
            bridge.update_report(|report| report.bytes_done += chunk.len() as u64);
            // If the reader has exited, it reports the error itself.
            drop(sender.send(chunk).await);
        }
        Ok(())
    };
    let (bridge, input) = (Arc::clone(bridge), ChunkReader { chunks, current: io::Cursor::default() });
    let reader = tokio::task::spawn_blocking(move || read(&bridge, input, pieces, &queues));
    tokio::try_join!(feed, async { reader.await.map_err(super::task_failure)? }, try_join_all(writers)).map(drop)
}

enum RdbChunk {
    Piece(Bytes),
    /// The file is complete, and its checksum is correct.
    End {
        db: u64,
    },
}

fn read(
    bridge: &Bridge,
    input: ChunkReader,
    mut pieces: Pieces,
    queues: &BTreeMap<ShardId, mpsc::Sender<RdbChunk>>,
) -> Result<(), Failure> {
    let send = |shard: ShardId, parsed| {
        let sent = queues.get(&shard).and_then(|queue| queue.blocking_send(parsed).ok());
        sent.ok_or_else(|| Failure::of_member(&"the copy was abandoned"))
    };
    let mut input = BufReader::with_capacity(CHUNK_BYTES, input);
    let mut reader = RdbReader::new(&mut input)?;
    files::copy_rdb(bridge, &mut reader, &mut pieces, None, &mut |shard, piece| send(shard, RdbChunk::Piece(piece)))?;
    let db = reader.aux("repl-stream-db").and_then(|db| db.parse().ok()).unwrap_or_default();
    queues.keys().try_for_each(|shard| send(*shard, RdbChunk::End { db }))
}

/// Erases the old copy only when the first piece is ready, so a file that we cannot read at all costs no data.
async fn write(
    sink: &mut Sink,
    server: &Info,
    offset: u64,
    mut queue: mpsc::Receiver<RdbChunk>,
) -> Result<(), Failure> {
    let mut has_begun = false;
    while let Some(parsed) = queue.recv().await {
        if !std::mem::replace(&mut has_begun, true) {
            sink.begin_copy(server).await?;
        }
        match parsed {
            RdbChunk::Piece(piece) => sink.write_piece(&piece).await?,
            RdbChunk::End { db } => {
                let to = SourcePosition {
                    state: SourceState::Following,
                    offset,
                    written: offset,
                    db,
                    ..sink.position.clone()
                };
                sink.advance(FollowSteps::default(), to).await?;
            }
        }
    }
    Ok(())
}

/// Reads the spooled RDB file on a thread that may block.
struct ChunkReader {
    chunks: mpsc::Receiver<Vec<u8>>,
    current: io::Cursor<Vec<u8>>,
}

impl Read for ChunkReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.current.position() == self.current.get_ref().len() as u64 {
            self.current = io::Cursor::new(self.chunks.blocking_recv().unwrap_or_default());
        }
        self.current.read(out)
    }
}
