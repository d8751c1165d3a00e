//! Writes the batches of restored data (*pieces*) to a primary's data and log, in order and each exactly once.

use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ringmaster_engine::{BadPiece, Engine, FollowError};
use ringmaster_ring::Seq;
use ringmaster_runtime::env::RealEnv;

use super::{PieceFence, PieceId};
use crate::control::Driver;

/// How long a batch of data may wait for a lease, for free memory, or for the replicas.
const PIECE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY_MIN: Duration = Duration::from_micros(50);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(1);
/// A restore may exceed `memory.max` by 1/N of it, so that a backup of a full cache fits the same limit. Keys are
/// evicted once the restore is over.
const OVERSHOOT_DIVISOR: u64 = 8;

#[derive(Debug, thiserror::Error)]
pub enum PieceError {
    #[error("the ring does not say that this run restores the cluster")]
    NotRestoring,
    #[error("this member does not serve as the primary of that epoch")]
    NotPrimary,
    #[error("the piece does not follow the last one")]
    OutOfOrder,
    #[error("the copies did not acknowledge the piece in time")]
    NotCommitted,
    #[error("the data take more than the {0} bytes that a member may hold")]
    NoRoom(u64),
    #[error("a piece cannot be restored: {0}")]
    Bad(#[from] BadPiece),
    #[error(transparent)]
    Follow(#[from] FollowError),
}

/// Tracks the last batch of data that this member restored.
#[derive(Debug, Default)]
pub struct RestoreState(Mutex<Option<PieceId>>);

impl RestoreState {
    /// Applies a batch of restored data, and blocks until every in-sync copy holds it. After an error, the restore can
    /// only continue with a new attempt.
    pub fn apply(&self, driver: &Driver<RealEnv>, id: PieceId, piece: &[u8]) -> Result<(), PieceError> {
        let mut last = self.0.lock();
        let follows = match id.piece.checked_sub(1) {
            None => last.is_none_or(|last| (last.run, last.attempt) < (id.run, id.attempt)),
            Some(before) => *last == Some(PieceId { piece: before, ..id }),
        };
        if !follows {
            return Err(PieceError::OutOfOrder);
        }
        let seq = with_retries(driver, id.fence(), || write(driver, id, piece))?;
        *last = Some(id);
        await_commit(driver, id.fence(), seq)
    }
}

pub(super) fn await_commit(driver: &Driver<RealEnv>, fence: PieceFence, seq: Seq) -> Result<(), PieceError> {
    driver.report_log_end();
    with_retries(driver, fence, || match driver.committed() >= seq && driver.serves_in(fence.epoch) {
        true => Ok(()),
        false => Err(PieceError::NotCommitted),
    })
}

pub(super) fn may_write(driver: &Driver<RealEnv>, fence: PieceFence) -> bool {
    driver.serves_in(fence.epoch) && check_ring(driver, fence).is_ok()
}

fn write(driver: &Driver<RealEnv>, id: PieceId, piece: &[u8]) -> Result<Seq, PieceError> {
    let permit = |_| may_write(driver, id.fence());
    let engine = driver.engine();
    let written = match id.piece {
        0 => engine.begin_restore(&permit)?,
        _ if is_full(engine) => return Err(PieceError::NoRoom(engine.limits.maxmemory_bytes())),
        _ => engine.restore(piece, &permit)?,
    };
    written.ok_or(PieceError::NotPrimary)
}

/// Whether there is no memory for another batch of data. This may be temporary, because a disk tier can free memory.
pub(super) fn is_full(engine: &Engine) -> bool {
    let limit = engine.limits.maxmemory_bytes();
    engine.is_tier_overloaded()
        || engine.limits.is_out_of_memory()
        || limit > 0 && engine.counted_bytes() > limit.saturating_add(limit / OVERSHOOT_DIVISOR)
}

/// Retries `work` until it succeeds or times out. Fails at once if the data cannot be applied, or if the restore run or
/// shard epoch in `fence` is outdated.
pub(super) fn with_retries<T>(
    driver: &Driver<RealEnv>,
    fence: PieceFence,
    work: impl Fn() -> Result<T, PieceError>,
) -> Result<T, PieceError> {
    let began = Instant::now();
    loop {
        check_ring(driver, fence)?;
        match work() {
            Err(error)
                if !matches!(error, PieceError::Bad(_) | PieceError::Follow(_)) && began.elapsed() < PIECE_TIMEOUT =>
            {
                thread::sleep((began.elapsed() / 4).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX))
            }
            done => return done,
        }
    }
}

fn check_ring(driver: &Driver<RealEnv>, fence: PieceFence) -> Result<(), PieceError> {
    let ring = driver.ring().filter(|ring| ring.settings.restoring == Some(fence.run));
    let ring = ring.ok_or(PieceError::NotRestoring)?;
    let shard = ring.shard_of_member(driver.holder().member).map(|(_, shard)| (shard.primary, shard.epoch));
    if shard == Some((driver.holder(), fence.epoch)) { Ok(()) } else { Err(PieceError::NotPrimary) }
}
