//! A primary's side of a migration from Redis or Valkey: it applies the batches of changes that the bridge sends, and
//! reports up to which positions the source's changes are committed here.

use ringmaster_engine::{BadPiece, FollowPiece, SourceProgress, UnixMs};
use ringmaster_ring::{FollowStage, SlotRange};
use ringmaster_runtime::env::{RealEnv, wall_now_ms};
use ringmaster_runtime::jobs::backup::PieceFence;

use super::PieceError;
use super::restore::{await_commit, is_full, may_write, with_retries};
use crate::control::Driver;

/// Applies a batch of changes that the bridge copied from the source, and blocks until every in-sync copy holds it.
/// Applying a batch twice is harmless, even after the primary has changed.
pub fn follow(driver: &Driver<RealEnv>, fence: PieceFence, piece: &[u8]) -> Result<(), PieceError> {
    let engine = driver.engine();
    let piece = FollowPiece::decode(piece).map_err(BadPiece::from)?;
    // While a cut-over pauses client requests, it relies on the data that is already here, so a new full copy must not
    // erase that data.
    let is_holding = || driver.ring().is_none_or(|ring| ring.settings.stage() == Some(&FollowStage::Holding));
    let permit = |_| !(piece.starts_full_copy() && is_holding()) && may_write(driver, fence);
    let seq = with_retries(driver, fence, || {
        // A member that is about to serve may not know its slots yet.
        if !may_write(driver, fence) {
            return Err(PieceError::NotPrimary);
        }
        if piece.may_grow() && is_full(engine) {
            return Err(PieceError::NoRoom(engine.limits.maxmemory_bytes()));
        }
        engine.follow(&piece, UnixMs(wall_now_ms()), &permit)?.ok_or(PieceError::NotPrimary)
    })?;
    await_commit(driver, fence, seq)
}

/// Returns the source positions that every in-sync copy has reached, and the number of keys in the `counted` slots.
pub fn positions(
    driver: &Driver<RealEnv>,
    fence: PieceFence,
    counted: &[SlotRange],
) -> Result<SourceProgress, PieceError> {
    let (progress, seq) = with_retries(driver, fence, || {
        may_write(driver, fence).then(|| driver.engine().source_progress(counted)).ok_or(PieceError::NotPrimary)
    })?;
    await_commit(driver, fence, seq).map(|()| progress)
}
