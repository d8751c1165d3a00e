//! Imports RDB files, in one pass for all shards. A thread parses while the loader sends.
//!
//! ```text
//! disk or S3 ─ gzip, zstd ─ RdbReader ─ Pieces ─ Loader ─▶ primaries
//! ```

mod format;
mod listing;

use std::io::{self, Read};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use ringmaster_engine::{Pieces, RdbReader, UnixMs};
use ringmaster_ring::{BridgePhase, ShardId};
use tokio::sync::mpsc;

use self::listing::File;
use super::Bridge;
use super::loader::{Loader, blocking, compile};
use crate::backup::Failure;

const KEYS_PER_REPORT: u64 = 1_024;

type PieceSender = mpsc::Sender<(ShardId, Bytes)>;

pub(super) async fn import(bridge: &Arc<Bridge>) -> Result<(), Failure> {
    let files = listing::list(&bridge.task.origin).await?;
    bridge.report(|report| {
        (report.phase, report.keys_done, report.bytes_done) = (BridgePhase::Copying, 0, 0);
        report.bytes_total = files.iter().map(|file| file.bytes).sum();
    });
    let mut loader = Loader::begin(bridge).await?;
    for file in &files {
        let keys = import_file(bridge, file, &mut loader).await?;
        tracing::info!("read {keys} keys from {}", file.name);
    }
    loader.flush().await
}

async fn import_file(bridge: &Arc<Bridge>, file: &File, loader: &mut Loader) -> Result<u64, Failure> {
    let (input, download) = file.open().await?;
    let (sender, mut receiver) = mpsc::channel(1);
    let (bridge, pieces) = (Arc::clone(bridge), Pieces::of_ring(&loader.ring));
    let (name, is_in_folder) = (file.name.clone(), file.is_in_folder);
    let parse = blocking(move || {
        let parsed = parse(&bridge, input, is_in_folder, pieces, &sender);
        parsed.map_err(|Failure { reason, message }| Failure::new(reason, format!("{name}: {message}")))
    });
    let send = async {
        while let Some((shard, piece)) = receiver.recv().await {
            loader.send(shard, piece).await?;
        }
        Ok(())
    };
    tokio::try_join!(download, parse, send).map(|((), keys, ())| keys)
}

fn parse(
    bridge: &Bridge,
    input: impl Read,
    is_in_folder: bool,
    mut pieces: Pieces,
    sender: &PieceSender,
) -> Result<u64, Failure> {
    let mut input = format::unpack(Progress { input, bridge, sender })?;
    let mut reader = RdbReader::new(&mut *input)?;
    // This reads the auxiliary fields.
    reader.is_empty()?;
    let is_aof = ["aof-base", "aof-preamble"].iter().any(|name| reader.aux(name) == Some("1"));
    if is_aof && is_in_folder {
        return Err(format::append_only());
    } else if is_aof {
        bridge
            .warn("The file is the base of an append-only file, and lacks the writes since that was rewritten.".into());
    }
    let now = UNIX_EPOCH.elapsed().ok().map(|since| UnixMs(since.as_millis() as u64));
    let send = &mut |shard, piece| sender.blocking_send((shard, piece)).map_err(|closed| Failure::of_member(&closed));
    let keys = copy(bridge, &mut reader, &mut pieces, now, send)?;
    let offset = reader.offset();
    format::check_end(input, offset).map(|()| keys)
}

/// Passes the rest of a file to `send`, except for skipped keys and those that have expired at `now`. It blocks.
/// Returns the number of keys, which it also adds to the report.
pub(super) fn copy(
    bridge: &Bridge,
    reader: &mut RdbReader<'_>,
    pieces: &mut Pieces,
    now: Option<UnixMs>,
    send: &mut dyn FnMut(ShardId, Bytes) -> Result<(), Failure>,
) -> Result<u64, Failure> {
    let (mut keys, mut expired, mut skipped) = (0u64, 0u64, 0u64);
    while let Some(key) = reader.next_key()? {
        if key.expires_at.zip(now).is_some_and(|(at, now)| at < now) {
            expired += 1;
        } else if bridge.skips(key.name) {
            skipped += 1;
        } else if copy_value(reader, pieces, send)? {
            keys += 1;
            if keys.is_multiple_of(KEYS_PER_REPORT) {
                bridge.report(|report| report.keys_done += KEYS_PER_REPORT);
            }
        }
    }
    // No code runs before the checksum is verified.
    for code in reader.libraries() {
        pieces.put_library(&compile(code)?);
    }
    pieces.take_all().into_iter().try_for_each(|(shard, piece)| send(shard, piece))?;
    bridge.report(|report| report.keys_done += keys % KEYS_PER_REPORT);
    if expired + skipped > 0 {
        tracing::info!("left out {expired} expired keys, and {skipped} that match skipKeys");
    }
    Ok(keys)
}

fn copy_value(
    reader: &mut RdbReader<'_>,
    pieces: &mut Pieces,
    send: &mut dyn FnMut(ShardId, Bytes) -> Result<(), Failure>,
) -> Result<bool, Failure> {
    let mut sent = Ok(());
    let read = reader.read_value(pieces, &mut |shard, piece| {
        if sent.is_ok() {
            sent = send(shard, piece);
            // Other threads free the pieces. The allocator would let about a hundred of them pile up.
            ringmaster_node::heap::collect();
        }
    });
    sent?;
    Ok(read?)
}

/// Reports how much has been read, and ends the reading when the import is dropped.
struct Progress<'a, R> {
    input: R,
    bridge: &'a Bridge,
    sender: &'a PieceSender,
}

impl<R: Read> Read for Progress<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.sender.is_closed() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        self.input.read(buffer).inspect(|len| self.bridge.report(|report| report.bytes_done += *len as u64))
    }
}
