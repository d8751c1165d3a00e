//! Writes to one of our shards exactly once, even across its handovers and failovers.
//!
//! Each piece (a batch of changes) names the source position that it continues from, so it can safely be resent until a
//! primary has committed it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::try_join_all;
use hyper::{Method, StatusCode};
use ringmaster_engine::{FollowSteps, LibraryChange, Pieces, SourcePosition, SourceProgress, SourceState};
use ringmaster_ring::{BridgeProblem, Ring, ShardId, SlotRange};
use ringmaster_runtime::jobs::verify::KeyName;
use sha2::{Digest, Sha256};

use super::Bridge;
use super::loader::blocking;
use super::server::{Dump, Info};
use crate::backup::Failure;

/// The failure reason for a replicated command that cannot be executed here.
pub(super) const COMMAND_FAILED: &str = "CommandFailed";
/// The value of `SourcePosition::written` for a copy that was made with SCAN. No replication stream can resume from it.
pub(super) const SCANNED: u64 = u64::MAX;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// A shard that accepts nothing for this long is reported as a problem.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The writer for the slots that one shard of the source has in common with one of our shards.
pub(super) struct Sink {
    bridge: Arc<Bridge>,
    pub(super) shard: ShardId,
    /// The source position of these slots. Its state is `Invalid` if they do not share one position.
    pub(super) position: SourcePosition,
    /// The shard's positions and key count when the sink was opened.
    pub(super) initial: SourceProgress,
}

impl Sink {
    /// Opens a sink for each shard that owns some of the slots.
    pub(super) async fn open_all(bridge: &Arc<Bridge>, slots: &[SlotRange]) -> Result<Vec<Self>, Failure> {
        let opened = slots_by_shard(&bridge.ring(), slots).into_iter().map(|(shard, slots)| async move {
            let initial = fetch_progress(bridge, shard, &slots).await?;
            let position = initial.positions.iter().find_map(|position| position.narrowed(&slots));
            let position = position.unwrap_or(SourcePosition { slots, ..SourcePosition::default() });
            Ok(Self { bridge: Arc::clone(bridge), shard, position, initial })
        });
        try_join_all(opened).await
    }

    /// Erases the slots for a full copy. Function libraries are kept if other source shards also write to this shard.
    pub(super) async fn begin_copy(&mut self, server: &Info) -> Result<(), Failure> {
        let (mut steps, slots) = (FollowSteps::default(), self.position.slots.clone());
        steps.push_flush(None, &slots);
        if slots_by_shard(&self.bridge.ring(), &[SlotRange::ALL]).contains(&(self.shard, slots.clone())) {
            steps.push_libraries(&LibraryChange::Flush);
        }
        let to = SourcePosition {
            slots,
            state: SourceState::Copying,
            // A random offset ensures that a delayed piece from an earlier copy does not match.
            offset: rand::random::<u64>() >> 1,
            filter: filter_digest(&self.bridge),
            history: server.text("master_replid").unwrap_or_default().to_owned(),
            server: server.text("run_id").unwrap_or_default().to_owned(),
            ..SourcePosition::default()
        };
        self.reset_to(steps, to).await
    }

    /// Applies `steps` and sets the position to `to`, regardless of the shard's current position.
    pub(super) async fn reset_to(&mut self, steps: FollowSteps, to: SourcePosition) -> Result<(), Failure> {
        send(&self.bridge, self.shard, steps.into_piece(None, &to)).await.map(|()| self.position = to)
    }

    /// Writes one piece that the engine's `Pieces` has built.
    pub(super) async fn write_piece(&mut self, content: &[u8]) -> Result<(), Failure> {
        let mut steps = FollowSteps::default();
        steps.push_effects(content);
        self.advance(steps, SourcePosition { offset: self.position.offset + 1, ..self.position.clone() }).await
    }

    pub(super) async fn advance(&mut self, steps: FollowSteps, to: SourcePosition) -> Result<(), Failure> {
        send(&self.bridge, self.shard, steps.into_piece(Some(&self.position), &to)).await.map(|()| self.position = to)
    }

    /// Fails if the shard has lost a piece.
    pub(super) async fn confirm(&self) -> Result<(), Failure> {
        send(&self.bridge, self.shard, FollowSteps::default().into_piece(Some(&self.position), &self.position)).await
    }
}

/// Splits `slots` by the shard of ours that owns them.
pub(super) fn slots_by_shard(ring: &Ring, slots: &[SlotRange]) -> Vec<(ShardId, Vec<SlotRange>)> {
    let parts = ring.shards.iter().map(|(id, shard)| (*id, intersection(&shard.slots, slots)));
    parts.filter(|(_, slots)| !slots.is_empty()).collect()
}

pub(super) fn intersection(left: &[SlotRange], right: &[SlotRange]) -> Vec<SlotRange> {
    SlotRange::difference(left, &SlotRange::difference(left, right))
}

/// Replaces keys, and deletes those without a dump. If `is_atomic`, a cut-over never sees a half-written key.
pub(super) async fn replace(
    sinks: &mut [Sink],
    keys: Vec<(KeyName, Option<Dump>)>,
    is_atomic: bool,
) -> Result<(), Failure> {
    let mut pieces = new_pieces(sinks);
    let decode = move || {
        for (KeyName { db, name }, dump) in keys {
            match dump {
                Some(Dump { payload, expires_at }) => pieces.put_dump(db, &name, &payload, expires_at)?,
                None => pieces.delete(db, &name)?,
            }
        }
        Ok(pieces)
    };
    send_pieces(sinks, blocking(decode).await?, is_atomic).await
}

pub(super) fn new_pieces(sinks: &[Sink]) -> Pieces {
    Pieces::new(sinks.iter().map(|sink| (sink.shard, &sink.position.slots[..])))
}

pub(super) async fn send_pieces(sinks: &mut [Sink], mut pieces: Pieces, is_atomic: bool) -> Result<(), Failure> {
    let all = &pieces.take_all();
    let sent = sinks.iter_mut().map(|sink| async move {
        let own: Vec<_> = all.iter().filter(|(shard, _)| *shard == sink.shard).collect();
        for record in own.chunks(if is_atomic { usize::MAX } else { 1 }) {
            let mut steps = FollowSteps::default();
            record.iter().for_each(|(_, piece)| steps.push_effects(piece));
            sink.advance(steps, SourcePosition { offset: sink.position.offset + 1, ..sink.position.clone() }).await?;
        }
        Ok(())
    });
    try_join_all(sent).await.map(drop)
}

/// Whether the shard has a complete copy of the slots in `missing`. `current_slots` returns the slots for which a
/// position is current enough.
pub(super) async fn has_copy(
    bridge: &Bridge,
    shard: ShardId,
    mut missing: Vec<SlotRange>,
    current_slots: impl Fn(&SourcePosition) -> Vec<SlotRange>,
) -> Result<bool, Failure> {
    let positions = fetch_progress(bridge, shard, &[]).await?.positions;
    for at in positions.iter().filter(|at| at.state == SourceState::Following) {
        missing = SlotRange::difference(&missing, &current_slots(at));
    }
    Ok(missing.is_empty())
}

/// A digest of the `skipKeys` patterns and the user's last `copy-again` request. A copy that was made with a different
/// digest cannot be resumed.
pub(super) fn filter_digest(bridge: &Bridge) -> u64 {
    let digest = Sha256::digest(
        serde_json::json!(bridge.task.skip_keys).to_string() + &bridge.copy_request().unwrap_or_default(),
    );
    u64::from_le_bytes(digest.first_chunk().copied().unwrap_or_default())
}

/// Asks a shard for its committed positions, and for the number of keys in `counted`.
pub(super) async fn fetch_progress(
    bridge: &Bridge,
    shard: ShardId,
    counted: &[SlotRange],
) -> Result<SourceProgress, Failure> {
    let body = request(bridge, shard, "positions", serde_json::json!(counted).to_string().into()).await?;
    serde_json::from_slice(&body).map_err(|error| Failure::of_member(&error))
}

pub(super) async fn send(bridge: &Bridge, shard: ShardId, piece: Bytes) -> Result<(), Failure> {
    request(bridge, shard, "follow", piece).await.map(drop)
}

/// Sends a request to a shard's primary, with retries. While the cluster follows a source, it waits indefinitely for a
/// primary or for memory, because giving up could cost a full copy.
async fn request(bridge: &Bridge, shard: ShardId, route: &str, body: Bytes) -> Result<Bytes, Failure> {
    let (started, mut problem_guard) = (Instant::now(), ProblemGuard::new(bridge));
    loop {
        let (status, text) = match send_to_primary(bridge, shard, route, body.clone()).await {
            Ok((status, body)) if status.is_success() => return Ok(body),
            Ok((status, body)) => (status, String::from_utf8_lossy(&body).into_owned()),
            Err(failure) => (StatusCode::SERVICE_UNAVAILABLE, failure.message),
        };
        let text = format!("shard {shard}: {text}");
        let problem = match status {
            StatusCode::NOT_IMPLEMENTED => return Err(Failure::new(COMMAND_FAILED, text)),
            StatusCode::UNPROCESSABLE_ENTITY => return Err(Failure::new("DataRejected", text)),
            StatusCode::PRECONDITION_FAILED => return Err(Failure::of_member(&text)),
            StatusCode::INSUFFICIENT_STORAGE => Some(Failure::new("TooLittleMemory", text + ": raise memory.max")),
            _ => (started.elapsed() > STALL_TIMEOUT).then(|| Failure::of_member(&text)),
        };
        match problem {
            Some(failure) if bridge.ring().settings.following.is_none() => return Err(failure),
            problem => problem_guard.set(problem),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn send_to_primary(
    bridge: &Bridge,
    shard: ShardId,
    route: &str,
    body: Bytes,
) -> Result<(StatusCode, Bytes), Failure> {
    let epoch_in = |ring: &Ring| ring.shards.get(&shard).map(|shard| shard.epoch).unwrap_or_default();
    let (client, ring, mut rings) = (&bridge.client, bridge.ring(), bridge.ring.subscribe());
    let (primary, epoch) = (client.primary(&ring, shard)?, epoch_in(&ring));
    let path = format!("/v1/{route}?run={}&epoch={epoch}", bridge.run);
    tokio::select! {
        answer = client.members.send(&primary, Method::POST, &path, Some(&client.token), body, REQUEST_TIMEOUT) => {
            answer.map_err(|error| Failure::of_member(&error))
        }
        _ = rings.wait_for(|ring| epoch_in(ring) != epoch) => Err(Failure::of_member(&"it has a new primary")),
    }
}

/// Keeps a problem in the bridge's report until it is cleared or this guard is dropped.
pub(super) struct ProblemGuard<'a> {
    bridge: &'a Bridge,
    problem: Option<BridgeProblem>,
}

impl<'a> ProblemGuard<'a> {
    pub(super) fn new(bridge: &'a Bridge) -> Self {
        Self { bridge, problem: None }
    }

    pub(super) fn set(&mut self, failure: Option<Failure>) {
        let before = std::mem::replace(&mut self.problem, failure.map(BridgeProblem::from));
        self.bridge.report.send_if_modified(|report| {
            let changes = report.problem != self.problem && (self.problem.is_some() || report.problem == before);
            if changes {
                report.problem.clone_from(&self.problem);
            }
            changes
        });
    }
}

impl Drop for ProblemGuard<'_> {
    fn drop(&mut self) {
        self.set(None);
    }
}
