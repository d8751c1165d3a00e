//! Writes the batches of restored data (*pieces*) to a primary's data and log, in order and each exactly once.

use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use ringmaster_engine::{BadPiece, Engine, FollowError};
use ringmaster_ring::Seq;
use ringmaster_runtime::env::RealEnv;
use ringmaster_runtime::jobs::backup::{PIECES_IN_FLIGHT_MAX, PieceFence, PieceId};

use crate::control::Driver;

/// How long a batch of data may wait for the one before it, for a lease, for free memory, or for the replicas.
const PIECE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY_MIN: Duration = Duration::from_micros(50);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(1);
/// A restore may exceed `memory.max` by 1/N of it, so that a backup of a full cache fits the same limit. At the end,
/// the Job decides whether the excess may be evicted.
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

/// Puts the pieces of a restore in order.
#[derive(Debug, Default)]
pub struct RestoreState {
    /// The last piece that this member wrote. Locked while a piece is being written.
    last: Mutex<Option<PieceId>>,
    has_advanced: Condvar,
}

impl RestoreState {
    /// Applies a batch of restored data, and blocks until every in-sync copy holds it. After an error, the restore can
    /// only continue with a new attempt.
    pub fn apply(&self, driver: &Driver<RealEnv>, id: PieceId, piece: &[u8]) -> Result<(), PieceError> {
        let seq = self.in_order(id, PIECE_TIMEOUT, || {
            let log = driver.engine().log();
            // The log must not drop earlier pieces that a replica still lacks.
            if piece.len() > log.lag_after(driver.committed()).room_bytes {
                await_commit(driver, id.fence(), log.end().seq)?;
            }
            with_retries(driver, id.fence(), || write(driver, id, piece))
        })?;
        await_commit(driver, id.fence(), seq)
    }

    /// Calls `write` once the piece before `id` is written. Pieces in flight may overtake each other, so an early piece
    /// waits, until no piece has been written for `timeout`.
    fn in_order<T>(
        &self,
        id: PieceId,
        timeout: Duration,
        write: impl FnOnce() -> Result<T, PieceError>,
    ) -> Result<T, PieceError> {
        let mut last = self.last.lock();
        while !follows(id, *last, 1) {
            let before = *last;
            if !follows(id, before, PIECES_IN_FLIGHT_MAX as u64)
                || self.has_advanced.wait_for(&mut last, timeout).timed_out() && *last == before
            {
                return Err(PieceError::OutOfOrder);
            }
        }
        let written = write()?;
        *last = Some(id);
        self.has_advanced.notify_all();
        Ok(written)
    }
}

/// Whether `id` begins a later attempt than `last`, or is one of the next `distance_max` pieces of the same attempt.
fn follows(id: PieceId, last: Option<PieceId>, distance_max: u64) -> bool {
    match id.piece {
        0 => last.is_none_or(|last| (last.run, last.attempt) < (id.run, id.attempt)),
        piece => last.is_some_and(|last| {
            last == PieceId { piece: last.piece, ..id }
                && (1..=distance_max).contains(&piece.saturating_sub(last.piece))
        }),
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

#[cfg(test)]
mod tests {
    use ringmaster_ring::ShardEpoch;

    use super::*;

    /// No test waits for this long.
    const PATIENT: Duration = Duration::from_secs(3_600);

    fn id(attempt: u32, piece: u64) -> PieceId {
        PieceId { run: 1, attempt, epoch: ShardEpoch(1), piece }
    }

    fn is_written(state: &RestoreState, id: PieceId, timeout: Duration) -> bool {
        state.in_order(id, timeout, || Ok(())).is_ok()
    }

    #[test]
    fn pieces_that_overtake_each_other_are_written_in_order() {
        let state = &RestoreState::default();
        let written = &Mutex::new(Vec::new());
        let window = PIECES_IN_FLIGHT_MAX as u64;
        assert!(is_written(state, id(0, 0), PATIENT));
        for round in 0..100 {
            thread::scope(|scope| {
                for piece in (round * window + 1..=(round + 1) * window).rev() {
                    let write = move || {
                        written.lock().push(piece);
                        Ok(())
                    };
                    scope.spawn(move || state.in_order(id(0, piece), PATIENT, write).unwrap());
                }
            });
        }
        assert!(written.lock().iter().copied().eq(1..=100 * window));
    }

    #[test]
    fn a_piece_that_cannot_become_the_next_one_is_refused_at_once() {
        let state = RestoreState::default();
        assert!(!is_written(&state, id(1, 1), PATIENT));
        assert!(is_written(&state, id(1, 0), PATIENT) && is_written(&state, id(1, 1), PATIENT));
        let too_early = 2 + PIECES_IN_FLIGHT_MAX as u64;
        let other_epoch = PieceId { epoch: ShardEpoch(2), ..id(1, 2) };
        for refused in [id(1, 0), id(1, 1), id(1, too_early), id(0, 0), id(0, 2), id(2, 2), other_epoch] {
            assert!(!is_written(&state, refused, PATIENT), "{refused:?}");
        }
        assert!(is_written(&state, id(1, 2), PATIENT));
    }

    #[test]
    fn no_piece_is_written_after_a_failed_one_or_after_a_later_attempt_has_begun() {
        let state = RestoreState::default();
        assert!(is_written(&state, id(0, 0), PATIENT));
        assert!(state.in_order(id(0, 1), PATIENT, || Err::<(), _>(PieceError::NoRoom(1))).is_err());
        assert!(!is_written(&state, id(0, 2), Duration::ZERO));
        thread::scope(|scope| {
            scope.spawn(|| assert!(!is_written(&state, id(0, 2), PATIENT)));
            assert!(is_written(&state, id(1, 0), PATIENT) && is_written(&state, id(1, 1), PATIENT));
        });
    }
}
