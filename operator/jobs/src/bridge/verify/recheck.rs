//! Distinguishes keys that really differ from keys that were changing during the comparison.
//!
//! A round reads the source, waits for the copy to catch up, reads our keys, and reads the source again. A key that did
//! not change in between must be equal. But two equal readings do not prove that it was unchanged: a lock may have been
//! taken and released between them. So the next round reads such keys under WATCH.
//!
//! Existence, value and expiry are compared separately, so a sliding expiry cannot hide a missing key.

use redis::Value;
use ringmaster_plan::names::VERIFY_REPAIR;
use ringmaster_ring::BridgePhase;
use ringmaster_runtime::jobs::verify::KeyName;

use super::{Verifier, differences, fingerprints};
use crate::backup::{Failure, with_retries};
use crate::bridge::inspect;
use crate::bridge::server::{Server, describe_key, now};

/// A key that has changed in this many rounds counts as busy, and is not compared.
const CHANGES_MAX: u8 = 6;
/// After this many mismatches, a key counts as different without proof from WATCH. WATCH proves nothing if it is
/// forbidden, or if another watched key changes.
const MISMATCHES_MAX: u8 = 16;

#[derive(Default)]
struct SuspectState {
    changes: u8,
    mismatches: u8,
    is_watched: bool,
    is_repaired: bool,
}

enum Outcome {
    Equal {
        exists: bool,
    },
    Changed,
    /// Both readings of the source agree in some respect in which our key differs. The text describes the difference.
    Mismatch(&'static str),
}

impl Verifier<'_> {
    /// Classifies every suspect as equal, different or busy. If a repair was requested, a different key is copied once
    /// more and compared again.
    pub(super) async fn recheck_suspects(&mut self, server: &Server) -> Result<(), Failure> {
        let mut pending: Vec<_> =
            std::mem::take(&mut self.suspects).into_iter().map(|key| (key, SuspectState::default())).collect();
        while !pending.is_empty() {
            let watched: Vec<_> =
                pending.iter().filter(|(_, state)| state.is_watched).map(|(key, _)| key.clone()).collect();
            let keys: Vec<_> = pending.iter().map(|(key, _)| key.clone()).collect();
            let watch = server.query_each::<Value>(&watched, |pipeline, key| pipeline.cmd("WATCH").arg(key)).await;
            let outcomes = with_retries(|_| self.round(server, &keys)).await?;
            let is_proven = !watched.is_empty() && end_watch(server).await && watch.is_ok();
            let mut repairs = Vec::new();
            for ((key, state), outcome) in std::mem::take(&mut pending).into_iter().zip(outcomes) {
                match outcome {
                    Outcome::Equal { exists } => self.result.equal += u64::from(exists),
                    Outcome::Changed if state.changes + 1 == CHANGES_MAX => self.record_busy(&key, "changes too often"),
                    Outcome::Changed => {
                        pending.push((key, SuspectState { changes: state.changes + 1, is_watched: false, ..state }))
                    }
                    Outcome::Mismatch(how)
                        if state.is_watched && is_proven || state.mismatches + 1 == MISMATCHES_MAX =>
                    {
                        match self.result.request.starts_with(VERIFY_REPAIR) && !state.is_repaired {
                            true => repairs.push(key),
                            false => self.record_difference(format!("{} {how}.", describe_key(&key))),
                        }
                    }
                    Outcome::Mismatch(_) => {
                        pending
                            .push((key, SuspectState { mismatches: state.mismatches + 1, is_watched: true, ..state }));
                    }
                }
            }
            if !repairs.is_empty() {
                self.barriers.repair(repairs.clone()).await?;
                self.result.repaired += repairs.len() as u64;
                pending.extend(
                    repairs.into_iter().map(|key| (key, SuspectState { is_repaired: true, ..SuspectState::default() })),
                );
            }
        }
        Ok(())
    }

    async fn round(&self, server: &Server, keys: &[KeyName]) -> Result<Vec<Outcome>, Failure> {
        // A primary that was promoted after the barrier may lack data, so only the primaries of this ring may answer.
        let ring = self.bridge.ring();
        let now = now();
        let sizes = server.sizes(keys).await?;
        let before = fingerprints(server, server.dump_limits(&sizes).await?.batches(keys, &sizes), now).await?;
        self.catch_up().await?;
        let ours = inspect::fingerprints(self.bridge, &ring, keys, now).await?;
        if self.bridge.report.borrow().phase == BridgePhase::Copying {
            return Err(Failure::of_member(&"the bridge has begun a new copy"));
        }
        let after = fingerprints(server, server.dump_limits(&sizes).await?.batches(keys, &sizes), now).await?;
        let outcomes = before.into_iter().zip(ours).zip(after).map(|((before, ours), after)| {
            let [from_before, from_after, changes] =
                [(before, ours), (after, ours), (before, after)].map(|(one, other)| differences(server, one, other));
            match from_before.iter().find(|how| from_after.contains(how) && !changes.contains(how)) {
                _ if from_before.is_empty() || from_after.is_empty() => Outcome::Equal { exists: ours.is_some() },
                Some(how) => Outcome::Mismatch(how),
                None => Outcome::Changed,
            }
        });
        Ok(outcomes.collect())
    }
}

/// Returns whether the source confirms that no watched key has changed.
async fn end_watch(server: &Server) -> bool {
    let replies = server.run::<Vec<Value>>(redis::pipe().cmd("MULTI").cmd("EXEC")).await;
    matches!(replies.as_deref(), Ok([_, Value::Array(_)]))
}
