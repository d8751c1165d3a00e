//! Reads a cluster in parts. A part is a snapshot of all unread slots of one shard, from its primary.
//!
//! A part is used only once it has arrived completely. After a failover or a slot migration its slots are requested
//! again, so no key is missed or repeated.

use std::io::{self, Read, Seek, SeekFrom, Write};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use http_body_util::BodyExt;
use hyper::{Request, header};
use ringmaster_client::members::{Cluster, Endpoint, Members};
use ringmaster_engine::export::{ExportError, ExportRequest, RdbVersion, Summary};
use ringmaster_ring::{Database, MemberId, Ring, SlotRange};
use tempfile::SpooledTempFile;
use tokio::time::timeout;

use super::progress::Progress;

/// A larger part is spooled to a temporary file.
const MEMORY_BYTES_MAX: usize = 32 << 20;
/// Generous, because a member sends nothing while it counts keys.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The pauses between attempts grow by this step. They add up to a minute, which outlasts a failover.
const PAUSE_STEP: Duration = Duration::from_millis(300);
const ATTEMPTS: u32 = 20;
/// The limit when the clients' writes have outrun the export, which will probably happen again.
const OUTRUN_ATTEMPTS: u32 = 2;

pub(super) struct Parts<C> {
    cluster: C,
    members: Members,
    ring: Arc<Ring>,
    db: Database,
    pads_lengths: bool,
}

struct Part {
    entries: io::Take<SpooledTempFile>,
    summary: Summary,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot buffer a shard in a temporary file: set TMPDIR to a folder with room")]
struct SpoolFailed(#[source] io::Error);

impl<C: Cluster> Parts<C> {
    /// Creates a reader for `db` and its sibling databases.
    pub(super) fn new(cluster: C, ring: Arc<Ring>, db: Database, pads_lengths: bool) -> Self {
        let members = Members::default();
        Self { cluster, members, ring, db, pads_lengths }
    }

    /// Passes each part's entries to `take`, with the summary up to and including them.
    pub(super) async fn read_all(
        &mut self,
        version: Option<RdbVersion>,
        mut take: impl FnMut(&mut dyn Read, &Summary) -> anyhow::Result<()>,
    ) -> anyhow::Result<Summary> {
        let all = self.db.slot().map_or(SlotRange::ALL, |slot| SlotRange { first: slot, last: slot });
        let mut progress = Progress::new(if version.is_some() { "Exporting" } else { "Checking" });
        let mut remaining = vec![all];
        let mut summary = Summary::default();
        let mut failures = 0;
        while let Some(first) = remaining.first().map(|range| range.first) {
            progress.percent =
                100 - (100 * remaining.iter().map(|range| range.count()).sum::<usize>()).div_ceil(all.count());
            let ring = Arc::clone(&self.ring);
            let (id, shard) = ring.shard_of_slot(first).context("a slot has no shard")?;
            let slots = SlotRange::intersection(&remaining, &shard.slots);
            match self.read_part(shard.primary.member, slots.clone(), version, &mut progress).await {
                Ok(mut part) => {
                    summary.merge(part.summary);
                    progress.keys = summary.keys;
                    progress.bytes += part.entries.limit();
                    take(&mut part.entries, &summary)?;
                    remaining = SlotRange::difference(&remaining, &slots);
                    failures = 0;
                }
                Err(error) => {
                    progress.clear();
                    pause_after(error, &mut failures).await?;
                    self.ring = self.newest_ring().await?;
                    if self.ring.shards.get(&id).is_none_or(|now| now.slots != shard.slots) {
                        // Scaling may take any time, and the export outlasts it.
                        failures = 1;
                    }
                }
            }
        }
        Ok(summary)
    }

    pub(super) async fn newest_ring(&mut self) -> anyhow::Result<Arc<Ring>> {
        let mut failures = 0;
        loop {
            match self.cluster.newest_ring().await {
                Ok(ring) => return Ok(ring),
                Err(error) => pause_after(error, &mut failures).await?,
            }
        }
    }

    async fn read_part(
        &mut self,
        member: MemberId,
        slots: Vec<SlotRange>,
        version: Option<RdbVersion>,
        progress: &mut Progress,
    ) -> anyhow::Result<Part> {
        let endpoint = self.cluster.connect(&self.ring, member).await?;
        let request = ExportRequest { slots, bucket: self.db.bucket(), version, pads_lengths: self.pads_lengths };
        let part = self.fetch(&endpoint, request, progress).await.and_then(Part::parse);
        part.with_context(|| format!("member {member}"))
    }

    async fn fetch(
        &self,
        endpoint: &Endpoint,
        request: ExportRequest,
        progress: &mut Progress,
    ) -> anyhow::Result<SpooledTempFile> {
        let token = self.cluster.token();
        let request = Request::post(format!("http://{}/v1/export", endpoint.address()))
            .header(header::CONTENT_TYPE, "application/json")
            .header(header::AUTHORIZATION, format!("Bearer {token}"))
            .body(serde_json::to_vec(&request)?.into())?;
        let response = timeout(IDLE_TIMEOUT, self.members.send_directly(endpoint, Some(token), request));
        let mut response = response.await.context("no response")??;
        ensure!(response.status().is_success(), "it responded with {}", response.status());
        let mut spool = SpooledTempFile::new(MEMORY_BYTES_MAX);
        let mut received = 0;
        while let Some(frame) = timeout(IDLE_TIMEOUT, response.frame()).await.context("the response stalled")? {
            progress.show(received);
            let bytes = frame?.into_data().unwrap_or_default();
            spool.write_all(&bytes).map_err(SpoolFailed)?;
            received += bytes.len() as u64;
        }
        Ok(spool)
    }
}

impl Part {
    /// A response consists of the entries, the result as JSON, and the length of that JSON.
    fn parse(mut response: SpooledTempFile) -> anyhow::Result<Self> {
        let mut length = [0; 8];
        let json_end = response.seek(SeekFrom::End(-8))?;
        response.read_exact(&mut length)?;
        let length = u64::from_le_bytes(length);
        let entries_end = json_end.checked_sub(length).context("the response is incomplete")?;
        response.seek(SeekFrom::Start(entries_end))?;
        let summary: Result<Summary, ExportError> = serde_json::from_reader((&mut response).take(length))?;
        response.rewind()?;
        Ok(Self { entries: response.take(entries_end), summary: summary? })
    }
}

/// Waits before the next attempt, or returns the error if it is not to be retried.
async fn pause_after(error: anyhow::Error, failures: &mut u32) -> anyhow::Result<()> {
    let is_outrun = matches!(error.downcast_ref(), Some(ExportError::Outrun | ExportError::KeyChanged { .. }));
    let attempts = if is_outrun { OUTRUN_ATTEMPTS } else { ATTEMPTS };
    if *failures >= attempts || error.is::<SpoolFailed>() {
        return Err(error);
    }
    if error.downcast_ref() != Some(&ExportError::SlotsMoved) {
        eprintln!("Retrying: {error:#}");
    }
    tokio::time::sleep(PAUSE_STEP * *failures).await;
    *failures += 1;
    Ok(())
}
