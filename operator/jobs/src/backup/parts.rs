//! Writes a shard's snapshot to a backup folder as compressed parts, and reads it back.

use std::io::{self, Read, Write};

use bytes::{Buf, Bytes};
use ringmaster_engine::PieceBuilder;
use ringmaster_ring::ShardId;
use ringmaster_store::{BackupPart, SnapshotEnd, SnapshotPart, SnapshotReader};
use sha2::{Digest, Sha256};
use tokio::sync::mpsc;

use super::Failure;
use super::folder::Folder;
use super::ring_client::SnapshotBody;

/// A part ends once it reaches this size. While a part is uploaded, the member's log has to retain the clients' writes.
const PART_BYTES: usize = 16 << 20;
const ZSTD_LEVEL: i32 = 1;
/// A piece, the unit in which restore data is sent to a primary, ends once it reaches this size.
const PIECE_BYTES: usize = 1 << 20;

/// Uploads a snapshot. One part is compressed while the previous one is uploaded.
pub(super) async fn write(
    folder: &Folder,
    shard: ShardId,
    mut snapshot: SnapshotBody,
) -> Result<Vec<BackupPart>, Failure> {
    let (sender, mut receiver) = mpsc::channel::<Bytes>(1);
    let compress = async move {
        let failed = |error: io::Error| Failure::new("CompressionFailed", error.to_string());
        let mut encoder = zstd::Encoder::new(Vec::new(), ZSTD_LEVEL).map_err(failed)?;
        while let Some(bytes) = snapshot.next().await.map_err(|error| Failure::of_member(&error))? {
            encoder.write_all(&bytes).map_err(failed)?;
            if encoder.get_ref().len() >= PART_BYTES {
                // A send fails only if the upload has failed, and `try_join!` then cancels this future too.
                drop(sender.send(std::mem::take(encoder.get_mut()).into()).await);
            }
        }
        drop(sender.send(encoder.finish().map_err(failed)?.into()).await);
        Ok(())
    };
    let upload = async {
        let attempt = rand::random();
        let mut parts = Vec::new();
        while let Some(bytes) = receiver.recv().await {
            let name = BackupPart::name(shard, attempt, parts.len());
            let part = BackupPart { name, bytes: bytes.len() as u64, sha256: sha256(&bytes) };
            folder.storage.put(&folder.location.child(&part.name), bytes).await?;
            parts.push(part);
        }
        Ok(parts)
    };
    tokio::try_join!(compress, upload).map(|((), parts)| parts)
}

/// Downloads and verifies a whole snapshot, and sends the pieces that `builder` extracts from it to `pieces`. If
/// `pieces` is `None`, they are discarded.
pub(super) async fn read(
    folder: &Folder,
    shard: ShardId,
    parts: &[BackupPart],
    mut builder: PieceBuilder,
    pieces: Option<mpsc::Sender<Bytes>>,
) -> Result<(SnapshotEnd, PieceBuilder), Failure> {
    let (sender, fetched) = mpsc::channel(1);
    let fetch = async move {
        for part in parts {
            let Ok(permit) = sender.reserve().await else { break };
            permit.send(fetch(folder, part).await?);
        }
        Ok(())
    };
    let decoding = tokio::task::spawn_blocking(move || {
        let end = decode(PartsReader { parts: fetched, rest: Bytes::new() }, shard, &mut builder, pieces.as_ref())?;
        anyhow::Ok((end, builder))
    });
    // Report a failed download first: it also makes the decoder fail with a truncated snapshot.
    let (fetched, decoded): (Result<(), Failure>, _) = tokio::join!(fetch, decoding);
    fetched?;
    let decoded = decoded.unwrap_or_else(|error| Err(error.into()));
    decoded.map_err(|error| {
        Failure::damaged(format!("the snapshot of shard {shard} in {} is damaged: {error:#}", folder.location))
    })
}

async fn fetch(folder: &Folder, part: &BackupPart) -> Result<Bytes, Failure> {
    let location = folder.location.child(&part.name);
    let why = match folder.storage.get(&location).await? {
        None => "is missing".to_owned(),
        Some(bytes) if bytes.len() as u64 != part.bytes => {
            format!("has {} bytes instead of {}", bytes.len(), part.bytes)
        }
        Some(bytes) if sha256(&bytes) != part.sha256 => "has a wrong checksum".to_owned(),
        Some(bytes) => return Ok(bytes),
    };
    Err(Failure::damaged(format!("{location} {why}")))
}

fn decode(
    from: PartsReader,
    shard: ShardId,
    builder: &mut PieceBuilder,
    pieces: Option<&mpsc::Sender<Bytes>>,
) -> anyhow::Result<SnapshotEnd> {
    let mut snapshot = SnapshotReader::new(zstd::Decoder::new(from)?)?;
    anyhow::ensure!(snapshot.origin().shard == shard, "it belongs to {}", snapshot.origin());
    loop {
        let end = match snapshot.next_part()? {
            SnapshotPart::Scan(chunk) => builder.add_chunk(&chunk).map(|()| None)?,
            SnapshotPart::Records(batch) => builder.add_records(&batch).map(|()| None)?,
            SnapshotPart::End(end) => Some(end),
        };
        if builder.bytes() >= if end.is_some() { 1 } else { PIECE_BYTES } {
            let piece = builder.take_piece();
            pieces.map(|pieces| pieces.blocking_send(piece)).transpose()?;
        }
        if let Some(end) = end {
            return Ok(end);
        }
    }
}

/// Reads the downloaded parts as one stream, on a thread that may block.
struct PartsReader {
    parts: mpsc::Receiver<Bytes>,
    rest: Bytes,
}

impl Read for PartsReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() {
            let Some(next) = self.parts.blocking_recv() else { return Ok(0) };
            self.rest = next;
        }
        (&mut self.rest).reader().read(into)
    }
}

fn sha256(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}
