//! Imports RDB files or an append-only file, in one pass for all shards. A thread parses while the loader sends.
//!
//! ```text
//! disk or S3 ─ gzip, zstd ─┬─ RdbReader ─ Pieces ─ Loader ─┬─▶ primaries
//!                          └─ commands ─── Replay ─────────┘
//! ```

mod format;
mod listing;
mod selection;

use std::io::{self, BufRead, Read};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use ringmaster_engine::{BadRdb, Library, Pieces, RdbKey, RdbReader, UnixMs};
use ringmaster_replay::compile;
use ringmaster_ring::{BridgePhase, ShardId, SlotRange};
use tokio::sync::mpsc;

use self::listing::File;
use self::selection::FileRole;
use super::loader::{Loader, blocking};
use super::psync::Replay;
use super::{Bridge, sink};
use crate::backup::Failure;

const KEYS_PER_REPORT: u64 = 1_024;
/// At most 1/N of the keys in a folder's RDB files may repeat a key of another file.
const REPEATED_KEYS_DIVISOR: u64 = 50;

enum FileChunk {
    Piece(ShardId, Bytes),
    /// The next bytes of an append-only file's commands, which come after all pieces.
    Commands(Vec<u8>),
}

pub(super) async fn import(bridge: &Arc<Bridge>) -> Result<(), Failure> {
    let (role, files) = selection::choose(bridge).await?;
    bridge.update_report(|report| {
        (report.phase, report.keys_done, report.bytes_done) = (BridgePhase::Copying, 0, 0);
        report.bytes_total = files.iter().map(|file| file.bytes).sum();
    });
    let mut loader = Loader::begin(bridge).await?;
    for (index, file @ File { name, .. }) in files.iter().enumerate() {
        let imported = import_file(bridge, file, role, &mut loader).await;
        match imported.map_err(|Failure { reason, message }| Failure::new(reason, format!("{name}: {message}")))? {
            true => tracing::info!("read {name}"),
            // A crash can truncate the last file, and Redis loads such a file too.
            false if files.iter().skip(index + 1).all(|later| later.bytes == 0) => {
                bridge.warn(format!("{name} ends within a command or a transaction, which is left out."));
            }
            false => return Err(Failure::new("RdbCut", format!("{name} ends within a command or a transaction"))),
        }
    }
    loader.flush().await?;
    // Commands add and delete keys, so only the shards can count them.
    let mut keys = 0;
    for (shard, slots) in sink::slots_by_shard(&loader.ring, &[SlotRange::ALL]) {
        keys += sink::fetch_progress(bridge, shard, &slots).await?.keys;
    }
    // The files of a cluster's primaries share few keys: only those that migrated while the files were saved.
    let read = bridge.report.borrow().keys_done;
    let repeated = read.saturating_sub(keys);
    if role == FileRole::Snapshot && repeated > read / REPEATED_KEYS_DIVISOR {
        let message = format!(
            "{repeated} of {read} keys are in several files, so an older dump would bring back deleted keys and old values: name one file, or keep only the newest file of each primary in the folder"
        );
        return Err(Failure::new("RdbsOverlap", message));
    }
    bridge.update_report(|report| report.keys_done = keys);
    Ok(())
}

/// Returns whether the file's last command was complete.
async fn import_file(bridge: &Arc<Bridge>, file: &File, role: FileRole, loader: &mut Loader) -> Result<bool, Failure> {
    let (input, download) = file.open().await?;
    let (sender, mut receiver) = mpsc::channel(1);
    let reader = Arc::clone(bridge);
    let pieces = Pieces::of_ring(&loader.ring);
    let parse = blocking(move || parse(&reader, input, role, pieces, &sender));
    let send = async {
        let mut replay = None;
        while let Some(parsed) = receiver.recv().await {
            match (parsed, replay.take()) {
                (FileChunk::Piece(shard, piece), _) => loader.send(shard, piece).await?,
                (FileChunk::Commands(bytes), Some(running)) => replay = Some(Replay::feed(running, &bytes).await?),
                (FileChunk::Commands(bytes), None) => {
                    loader.flush().await?;
                    replay = Some(Replay::begin(bridge).await?.feed(&bytes).await?);
                }
            }
        }
        Ok(replay.is_none_or(|replay| replay.is_complete()))
    };
    tokio::try_join!(download, parse, send).map(|((), (), is_complete)| is_complete)
}

fn parse(
    bridge: &Bridge,
    input: impl Read,
    role: FileRole,
    pieces: Pieces,
    sender: &mpsc::Sender<FileChunk>,
) -> Result<(), Failure> {
    let mut input = format::decompress(ProgressReader { input, bridge, sender })?;
    let send = |parsed| sender.blocking_send(parsed).map_err(|closed| Failure::of_member(&closed));
    let is_empty = input.fill_buf().map_err(BadRdb::Io)?.is_empty();
    let has_no_snapshot = match role {
        FileRole::Explicit => format::has_commands(&mut input)?,
        FileRole::Snapshot => false,
        FileRole::AppendOnly => is_empty || format::has_commands(&mut input)?,
    };
    if !has_no_snapshot && !parse_snapshot(bridge, &mut input, role, pieces, &send)? {
        return Ok(());
    }
    loop {
        let bytes = input.fill_buf().map_err(BadRdb::Io)?.to_vec();
        if bytes.is_empty() {
            return Ok(());
        }
        input.consume(bytes.len());
        send(FileChunk::Commands(bytes))?;
    }
}

/// Parses the RDB data at the start of a file. Returns whether commands follow it.
fn parse_snapshot(
    bridge: &Bridge,
    input: &mut dyn BufRead,
    role: FileRole,
    mut pieces: Pieces,
    send: &dyn Fn(FileChunk) -> Result<(), Failure>,
) -> Result<bool, Failure> {
    let mut reader = RdbReader::new(input)?;
    // Called for its side effect: it reads the auxiliary fields.
    reader.is_empty()?;
    let [is_base, is_preamble] = ["aof-base", "aof-preamble"].map(|name| reader.aux(name) == Some("1"));
    let is_aof = is_base || is_preamble || role == FileRole::AppendOnly;
    if is_aof && role == FileRole::Snapshot {
        return Err(format::partial_aof_error());
    }
    // Keep the expired keys of an append-only file, because a later command may extend their TTL.
    let now = UNIX_EPOCH.elapsed().ok().filter(|_| !is_aof).map(|since| UnixMs(since.as_millis() as u64));
    let send_piece = &mut |shard, piece| send(FileChunk::Piece(shard, piece));
    copy_rdb(bridge, &mut reader, &mut pieces, now, &mut |_, _| Ok(()), send_piece)?;
    let offset = reader.offset();
    if is_aof && format::has_commands(input)? {
        return Ok(true);
    }
    if is_base && role == FileRole::Explicit {
        bridge
            .warn("The file is the base of an append-only file, and lacks the writes since that was rewritten.".into());
    }
    format::check_end(input, offset).map(|()| false)
}

/// Passes the remaining keys of an RDB file to `send`, except skipped keys and those that have expired at `now`.
/// Calls `before_key` ahead of each key that it passes, and returns the file's function libraries. Blocks.
pub(super) fn copy_rdb(
    bridge: &Bridge,
    reader: &mut RdbReader<'_>,
    pieces: &mut Pieces,
    now: Option<UnixMs>,
    before_key: &mut dyn FnMut(&mut Pieces, RdbKey<'_>) -> Result<(), Failure>,
    send: &mut dyn FnMut(ShardId, Bytes) -> Result<(), Failure>,
) -> Result<Vec<Library>, Failure> {
    let mut keys = 0u64;
    let mut expired = 0u64;
    let mut skipped = 0u64;
    let mut name = Vec::new();
    while let Some(key) = reader.next_key()? {
        if key.expires_at.zip(now).is_some_and(|(at, now)| at < now) {
            expired += 1;
        } else if bridge.skips(key.name) {
            skipped += 1;
        } else {
            before_key(pieces, key)?;
            let db = key.db;
            key.name.clone_into(&mut name);
            let Some(bytes) = copy_value(reader, pieces, send)? else { continue };
            if bytes > 0 {
                bridge.record_size(db, &name, bytes);
            }
            keys += 1;
            if keys.is_multiple_of(KEYS_PER_REPORT) {
                bridge.update_report(|report| report.keys_done += KEYS_PER_REPORT);
            }
        }
    }
    // Function libraries are compiled only now, so that no code runs before the file's checksum is verified.
    let libraries = reader.libraries().iter().map(|code| compile(code)).collect::<Result<Vec<_>, _>>()?;
    libraries.iter().for_each(|library| pieces.put_library(library));
    pieces.take_all().into_iter().try_for_each(|(shard, piece)| send(shard, piece))?;
    bridge.update_report(|report| report.keys_done += keys % KEYS_PER_REPORT);
    tracing::info!("read {keys} keys, and left out {expired} expired ones and {skipped} that match skipKeys");
    Ok(libraries)
}

/// Copies one value. Returns how many bytes of pieces were sent while reading it, or `None` if there was no value to
/// copy.
fn copy_value(
    reader: &mut RdbReader<'_>,
    pieces: &mut Pieces,
    send: &mut dyn FnMut(ShardId, Bytes) -> Result<(), Failure>,
) -> Result<Option<u64>, Failure> {
    let mut sent = Ok(());
    let mut bytes = 0;
    let read = reader.read_value(pieces, &mut |shard, piece| {
        if sent.is_ok() {
            bytes += piece.len() as u64;
            sent = send(shard, piece);
            // Other threads free the pieces. Without a collection, the allocator would retain about a hundred of them.
            ringmaster_runtime::heap::collect();
        }
    });
    sent?;
    Ok(read?.then_some(bytes))
}

/// A reader that reports how many bytes have been read, and fails once the import has been cancelled.
struct ProgressReader<'a, R> {
    input: R,
    bridge: &'a Bridge,
    sender: &'a mpsc::Sender<FileChunk>,
}

impl<R: Read> Read for ProgressReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.sender.is_closed() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        self.input.read(buffer).inspect(|len| self.bridge.update_report(|report| report.bytes_done += *len as u64))
    }
}
