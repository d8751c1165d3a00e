//! Reads a cluster in pages of whole slots, each from the primary that owns them at that moment.
//!
//! A page is used only once it has arrived completely. After a failover or a slot migration it is requested again, so
//! no key is missed or repeated.

use std::io::{self, Read, Seek, SeekFrom, Write};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use http_body_util::BodyExt;
use hyper::{Request, header};
use ringmaster_client::members::{Cluster, Endpoint, Members};
use ringmaster_engine::export::{ExportError, ExportRequest, RdbVersion, Summary};
use ringmaster_ring::{Database, Ring, Slot, SlotRange};
use tempfile::SpooledTempFile;
use tokio::time::timeout;

use super::progress::Progress;

/// The member ends a page after the slot in which it reaches this many bytes.
const PAGE_BYTES: u64 = 16 << 20;
/// A larger page, caused by a very large slot, is spooled to a temporary file.
const MEMORY_BYTES_MAX: usize = 32 << 20;
/// Generous, because a member sends nothing while it counts keys or copies a large key.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The pauses between attempts grow by this step. They add up to a minute, which outlasts a failover.
const PAUSE_STEP: Duration = Duration::from_millis(300);
const ATTEMPTS: u32 = 20;

pub(super) struct Pages<C> {
    cluster: C,
    members: Members,
    ring: Arc<Ring>,
    db: Database,
    pads_lengths: bool,
}

struct Page {
    entries: io::Take<SpooledTempFile>,
    last: Slot,
    summary: Summary,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot buffer a large slot in a temporary file: set TMPDIR to a folder with room")]
struct SpoolFailed(#[source] io::Error);

impl<C: Cluster> Pages<C> {
    /// Creates a reader for `db` and its sibling databases.
    pub(super) fn new(cluster: C, ring: Arc<Ring>, db: Database, pads_lengths: bool) -> Self {
        let members = Members::default();
        members.record_level(cluster.token(), ring.feature_level);
        Self { cluster, members, ring, db, pads_lengths }
    }

    /// Passes each page's entries to `take`, with the summary up to and including them.
    pub(super) async fn read_all(
        &mut self,
        version: Option<RdbVersion>,
        mut take: impl FnMut(&mut dyn Read, &Summary) -> anyhow::Result<()>,
    ) -> anyhow::Result<Summary> {
        let all = self.db.slot().map_or(SlotRange::ALL, |slot| SlotRange { first: slot, last: slot });
        let mut progress = Progress::new(if version.is_some() { "Exporting" } else { "Checking" });
        let (mut remaining, mut summary, mut failures) = (Some(all), Summary::default(), 0);
        while let Some(slots) = remaining {
            progress.percent = 100 - (100 * slots.count()).div_ceil(all.count());
            match self.read_page(slots, version, &mut progress).await {
                Ok(mut page) => {
                    summary.merge(page.summary);
                    (progress.keys, progress.bytes) = (summary.keys, progress.bytes + page.entries.limit());
                    take(&mut page.entries, &summary)?;
                    (remaining, failures) = (SlotRange::new(page.last.number() + 1, all.last.number()), 0);
                }
                Err(error) => {
                    progress.clear();
                    pause_after(error, &mut failures).await?;
                    self.ring = self.newest_ring().await?;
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

    async fn read_page(
        &mut self,
        remaining: SlotRange,
        version: Option<RdbVersion>,
        progress: &mut Progress,
    ) -> anyhow::Result<Page> {
        let mut owned = self.ring.shards.values().flat_map(|shard| shard.slots.iter().map(move |range| (shard, range)));
        let (shard, range) = owned.find(|(_, range)| range.contains(remaining.first)).context("a slot has no shard")?;
        let (member, slots) = (shard.primary.member, SlotRange { last: range.last.min(remaining.last), ..remaining });
        let endpoint = self.cluster.connect(&self.ring, member).await?;
        let request = ExportRequest {
            slots,
            bucket: self.db.bucket(),
            version,
            pads_lengths: self.pads_lengths,
            bytes_max: PAGE_BYTES,
        };
        let page = self.fetch(&endpoint, request, progress).await.and_then(Page::parse);
        page.with_context(|| format!("member {member}"))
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
        let (mut spool, mut received) = (SpooledTempFile::new(MEMORY_BYTES_MAX), 0);
        while let Some(frame) = timeout(IDLE_TIMEOUT, response.frame()).await.context("the response stalled")? {
            progress.show(received);
            let bytes = frame?.into_data().unwrap_or_default();
            spool.write_all(&bytes).map_err(SpoolFailed)?;
            received += bytes.len() as u64;
        }
        Ok(spool)
    }
}

impl Page {
    /// A response consists of the entries, the result as JSON, and the length of that JSON.
    fn parse(mut response: SpooledTempFile) -> anyhow::Result<Self> {
        let mut length = [0; 8];
        let json_end = response.seek(SeekFrom::End(-8))?;
        response.read_exact(&mut length)?;
        let length = u64::from_le_bytes(length);
        let entries_end = json_end.checked_sub(length).context("the response is incomplete")?;
        response.seek(SeekFrom::Start(entries_end))?;
        let result: Result<_, ExportError> = serde_json::from_reader((&mut response).take(length))?;
        let (last, summary) = result?;
        response.rewind()?;
        Ok(Self { entries: response.take(entries_end), last, summary })
    }
}

/// Waits before the next attempt, or returns the error if it is not to be retried.
async fn pause_after(error: anyhow::Error, failures: &mut u32) -> anyhow::Result<()> {
    if *failures >= ATTEMPTS || error.is::<SpoolFailed>() {
        return Err(error);
    }
    if error.downcast_ref() != Some(&ExportError::SlotsMoved) {
        eprintln!("Retrying: {error:#}");
    }
    tokio::time::sleep(PAUSE_STEP * *failures).await;
    *failures += 1;
    Ok(())
}
