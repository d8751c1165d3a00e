//! Writes to one of our shards exactly once, even across its handovers and failovers.
//!
//! Each piece (a batch of changes) names the source position that it continues from, so it can safely be resent until a
//! primary has committed it.

mod full_copy;
mod seen;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
pub(super) use full_copy::{Overwrite, Unseen};
use futures::future::try_join_all;
use hyper::{Method, StatusCode};
use ringmaster_engine::{FollowSteps, Pieces, RdbKey, SourcePosition, SourceProgress, SourceState};
use ringmaster_replay::COMMAND_FAILED;
use ringmaster_ring::{BridgeProblem, Ring, ShardEpoch, ShardId, SlotRange};
use ringmaster_runtime::jobs::verify::KeyName;
use sha2::{Digest, Sha256};

use super::Bridge;
use super::loader::blocking;
use super::server::Dump;
use crate::backup::Failure;

/// The value of `SourcePosition::written` for a copy that was made with SCAN. No replication stream can resume from it.
pub(super) const SCANNED: u64 = u64::MAX;
/// The value of `SourcePosition::db` while the keys of a complete copy are being overwritten. Members of every version
/// preserve that field, and a copy does not use it.
pub(super) const COMPLETE: u64 = u64::MAX;
const NO_ROOM: &str = "TooLittleMemory";
const NEW_EPOCH: &str = "ClusterChanged";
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
    overwriting: Option<full_copy::Overwriting>,
}

/// For how long a request is repeated.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Retry {
    Always,
    /// It fails with [`NO_ROOM`] if the shard is full.
    UntilFull,
    /// It fails with [`NEW_EPOCH`] once the shard has another epoch.
    InEpoch(ShardEpoch),
}

impl Sink {
    /// Opens a sink for each shard that owns some of the slots.
    pub(super) async fn open_all(bridge: &Arc<Bridge>, slots: &[SlotRange]) -> Result<Vec<Self>, Failure> {
        let opened = slots_by_shard(&bridge.ring(), slots).into_iter().map(|(shard, slots)| async move {
            let initial = fetch_progress(bridge, shard, &slots).await?;
            let position = initial.positions.iter().find_map(|position| position.narrowed(&slots));
            let position = position.unwrap_or(SourcePosition { slots, ..SourcePosition::default() });
            Ok(Self { bridge: Arc::clone(bridge), shard, position, initial, overwriting: None })
        });
        try_join_all(opened).await
    }

    /// Applies `steps` and sets the position to `to`, regardless of the shard's current position.
    pub(super) async fn reset_to(&mut self, steps: FollowSteps, to: SourcePosition) -> Result<(), Failure> {
        send(&self.bridge, self.shard, steps.into_piece(None, &to)).await.map(|()| self.position = to)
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
    let parts = ring.shards.iter().map(|(id, shard)| (*id, SlotRange::intersection(&shard.slots, slots)));
    parts.filter(|(_, slots)| !slots.is_empty()).collect()
}

/// Replaces keys, and deletes those without a dump. If `is_atomic`, a cut-over never sees a half-written key.
pub(super) async fn replace(
    sinks: &mut [Sink],
    keys: Vec<(KeyName, Option<Dump>)>,
    is_atomic: bool,
) -> Result<(), Failure> {
    let mut pieces = new_pieces(sinks);
    let overwrite = sinks.first().and_then(Sink::overwrite);
    let decode = move || {
        for (KeyName { db, name }, dump) in keys {
            overwrite.iter().try_for_each(|overwrite| overwrite.seen.insert(db, &name))?;
            match dump {
                Some(Dump { payload, expires_at, extension }) => {
                    pieces.put_dump(RdbKey { db, name: &name, expires_at }, &payload, &extension)?
                }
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
        let shard = sink.shard;
        let mut steps = FollowSteps::default();
        for (_, piece) in all.iter().filter(|(owner, _)| *owner == shard) {
            if is_atomic { steps.push_effects(piece) } else { sink.write_piece(piece).await? }
        }
        if steps.is_empty() { sink.end_value().await } else { sink.write(steps).await }
    });
    try_join_all(sent).await.map(drop)
}

/// Whether the slots have every key of some full copy, or a later version of it.
pub(super) fn is_complete(at: &SourcePosition) -> bool {
    at.state == SourceState::Following || is_mixed(at)
}

/// Whether a complete copy is being overwritten.
pub(super) fn is_mixed(at: &SourcePosition) -> bool {
    at.state == SourceState::Copying && at.db == COMPLETE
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
    for at in positions.iter().filter(|at| is_complete(at)) {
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
    let body =
        request(bridge, shard, "positions", serde_json::json!(counted).to_string().into(), Retry::Always).await?;
    serde_json::from_slice(&body).map_err(|error| Failure::of_member(&error))
}

pub(super) async fn send(bridge: &Bridge, shard: ShardId, piece: Bytes) -> Result<(), Failure> {
    request(bridge, shard, "follow", piece, Retry::Always).await.map(drop)
}

/// Sends a request to a shard's primary, with retries. While the cluster follows a source, it waits indefinitely for a
/// primary or for memory, because giving up could cost a full copy.
async fn request(bridge: &Bridge, shard: ShardId, route: &str, body: Bytes, retry: Retry) -> Result<Bytes, Failure> {
    let started = Instant::now();
    let mut problem_guard = ProblemGuard::new(bridge);
    loop {
        let ring = bridge.ring();
        if matches!(retry, Retry::InEpoch(epoch) if epoch != epoch_of(&ring, shard)) {
            return Err(Failure::new(NEW_EPOCH, format!("shard {shard} has a new primary")));
        }
        let (status, text) = match send_to_primary(bridge, &ring, shard, route, body.clone()).await {
            Ok((status, body)) if status.is_success() => return Ok(body),
            Ok((status, body)) => (status, String::from_utf8_lossy(&body).into_owned()),
            Err(failure) => (StatusCode::SERVICE_UNAVAILABLE, failure.message),
        };
        let text = format!("shard {shard}: {text}");
        let problem = match status {
            StatusCode::NOT_IMPLEMENTED => return Err(Failure::new(COMMAND_FAILED, text)),
            StatusCode::UNPROCESSABLE_ENTITY => return Err(Failure::new("DataRejected", text)),
            StatusCode::PRECONDITION_FAILED => return Err(Failure::of_member(&text)),
            StatusCode::INSUFFICIENT_STORAGE => Some(Failure::new(NO_ROOM, text + ": raise memory.max")),
            _ => (started.elapsed() > STALL_TIMEOUT).then(|| Failure::of_member(&text)),
        };
        match problem {
            Some(failure) if bridge.ring().settings.following.is_none() => return Err(failure),
            Some(failure) if failure.reason == NO_ROOM && retry == Retry::UntilFull => return Err(failure),
            problem => problem_guard.set(problem),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn epoch_of(ring: &Ring, shard: ShardId) -> ShardEpoch {
    ring.shards.get(&shard).map(|shard| shard.epoch).unwrap_or_default()
}

async fn send_to_primary(
    bridge: &Bridge,
    ring: &Ring,
    shard: ShardId,
    route: &str,
    body: Bytes,
) -> Result<(StatusCode, Bytes), Failure> {
    let client = &bridge.client;
    let mut rings = bridge.ring.subscribe();
    let primary = client.primary(ring, shard)?;
    let epoch = epoch_of(ring, shard);
    let path = format!("/v1/{route}?run={}&epoch={epoch}", bridge.run);
    tokio::select! {
        answer = client.members.send(&primary, Method::POST, &path, Some(&client.token), body, REQUEST_TIMEOUT) => {
            answer.map_err(|error| Failure::of_member(&error))
        }
        _ = rings.wait_for(|ring| epoch_of(ring, shard) != epoch) => Err(Failure::of_member(&"it has a new primary")),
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
