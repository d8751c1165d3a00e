//! A full copy: replaces the slots of one source shard with its RDB file.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{self, BufReader, Read};
use std::sync::{Arc, PoisonError};

use bytes::Bytes;
use futures::future::try_join_all;
use ringmaster_engine::{Library, Pieces, RdbKey, RdbReader};
use ringmaster_ring::{BridgePhase, ShardId, SlotRange};
use tokio::sync::mpsc;

use super::Follower;
use super::spool::{CHUNK_BYTES, Spool};
use super::stream::ReplicationStream;
use crate::backup::Failure;
use crate::bridge::server::{Info, Server};
use crate::bridge::sink::{Overwrite, Sink, Unseen};
use crate::bridge::{Bridge, files};

/// Adds a full copy to the report's progress. The counters are reset when slots are copied a second time.
pub(super) fn report_start(follower: &Follower, slots: &[SlotRange], server: &Info) {
    let mut counted_slots = follower.counted_slots.lock().unwrap_or_else(PoisonError::into_inner);
    follower.bridge.update_report(|report| {
        if counted_slots.is_empty() || !SlotRange::intersection(&counted_slots, slots).is_empty() {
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
    stream: &ReplicationStream,
    server: &Info,
    offset: u64,
    file: &Spool,
    sinks: &mut [Sink],
) -> Result<(), Failure> {
    let bridge = &stream.follower.bridge;
    let overwrite = prepare_overwrite(stream, server, sinks).await?;
    let pieces = Pieces::new(sinks.iter().map(|sink| (sink.shard, &sink.position.slots[..])));
    let mut queues = BTreeMap::new();
    let mut writers = Vec::new();
    for sink in sinks {
        let (sender, receiver) = mpsc::channel(1);
        queues.insert(sink.shard, sender);
        writers.push(write(sink, server, offset, overwrite.clone(), receiver));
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
    let bridge = Arc::clone(bridge);
    let input = ChunkReader { chunks, current: io::Cursor::default() };
    let reader = tokio::task::spawn_blocking(move || read(&bridge, input, pieces, overwrite.as_deref(), &queues));
    tokio::try_join!(feed, async { reader.await.map_err(super::task_failure)? }, try_join_all(writers)).map(drop)
}

async fn prepare_overwrite(
    stream: &ReplicationStream,
    copied: &Info,
    sinks: &[Sink],
) -> Result<Option<Arc<Overwrite>>, Failure> {
    let Follower { bridge, source, .. } = &*stream.follower;
    let address = &stream.shard.primary;
    if !Overwrite::is_needed(bridge, sinks) {
        return Ok(None);
    }
    let server = Server::connect(source, address).await?;
    if server.info().await?.text("run_id") != copied.text("run_id") {
        return Err(Failure::new("SourceUnreachable", format!("the source at {address} has just restarted")));
    }
    Overwrite::new(bridge, sinks, server).map(Some)
}

enum RdbChunk {
    Piece(Bytes),
    /// The pieces so far end with a whole value.
    EndOfValue,
    /// The file is complete, and its checksum is correct.
    End {
        db: u64,
        libraries: Vec<Library>,
    },
}

fn read(
    bridge: &Bridge,
    input: ChunkReader,
    mut pieces: Pieces,
    overwrite: Option<&Overwrite>,
    queues: &BTreeMap<ShardId, mpsc::Sender<RdbChunk>>,
) -> Result<(), Failure> {
    let send = |shard: ShardId, parsed| {
        let sent = queues.get(&shard).and_then(|queue| queue.blocking_send(parsed).ok());
        sent.ok_or_else(|| Failure::of_member(&"the copy was abandoned"))
    };
    let mut input = BufReader::with_capacity(CHUNK_BYTES, input);
    let mut reader = RdbReader::new(&mut input)?;
    let has_sent = Cell::new(false);
    let before_key = &mut |pieces: &mut Pieces, key: RdbKey<'_>| {
        let Some(overwrite) = overwrite else { return Ok(()) };
        if has_sent.take() {
            pieces.take_all().into_iter().try_for_each(|(shard, piece)| send(shard, RdbChunk::Piece(piece)))?;
            queues.keys().try_for_each(|shard| send(*shard, RdbChunk::EndOfValue))?;
        }
        overwrite.seen.insert(key.db, key.name)
    };
    let send_piece = &mut |shard, piece| {
        has_sent.set(true);
        send(shard, RdbChunk::Piece(piece))
    };
    let libraries = files::copy_rdb(bridge, &mut reader, &mut pieces, None, before_key, send_piece)?;
    let db = reader.aux("repl-stream-db").and_then(|db| db.parse().ok()).unwrap_or_default();
    queues.keys().try_for_each(|shard| send(*shard, RdbChunk::End { db, libraries: libraries.clone() }))
}

/// Begins only when the first piece is ready, so a file that we cannot read at all leaves the old copy as it is.
async fn write(
    sink: &mut Sink,
    server: &Info,
    offset: u64,
    overwrite: Option<Arc<Overwrite>>,
    mut queue: mpsc::Receiver<RdbChunk>,
) -> Result<(), Failure> {
    let mut has_begun = false;
    while let Some(parsed) = queue.recv().await {
        if !std::mem::replace(&mut has_begun, true) {
            sink.begin_copy(server, offset, overwrite.clone()).await?;
        }
        match parsed {
            RdbChunk::Piece(piece) => sink.write_piece(&piece).await?,
            RdbChunk::EndOfValue => sink.end_value().await?,
            RdbChunk::End { db, libraries } => {
                sink.end_value().await?;
                // The stream's commands need exactly the snapshot, whatever keys the source has by now.
                while sink.delete_unseen(Unseen::All).await? {}
                sink.retain_libraries(libraries).await?;
                sink.end_copy(offset, offset, db).await?;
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
