//! What the sidecar must know so that a member can tell which unanswered requests were executed (ADR 0053). No I/O.
//!
//! Offsets count the input of the current link, unless they are said to be the session's.

use tokio::time::Instant;

use crate::frames::Identity;

pub(crate) struct Position {
    session: [u8; 16],
    attempt: u32,
    /// The session's offset at which the link's input begins.
    start: u64,
    /// The session's offset up to which some member got input without having promised receipts.
    unnamed_until: u64,
    /// The member has promised receipts from this offset on.
    pub(crate) receipts_from: Option<u64>,
    /// No unanswered input was sent before this time, and none from the offset in `later` on before its time.
    oldest: Instant,
    later: Option<(u64, Instant)>,
    /// When an `Ack` last answered a part of the input, but not all of it.
    answered_at: Instant,
    /// The last `Ack` that the member was told of.
    reported: u64,
}

/// A new session.
impl Default for Position {
    fn default() -> Self {
        Self {
            session: rand::random(),
            attempt: 0,
            start: 0,
            unnamed_until: 0,
            receipts_from: None,
            oldest: Instant::now(),
            later: None,
            answered_at: Instant::now(),
            reported: 0,
        }
    }
}

impl Position {
    pub(crate) fn identity(&self) -> Identity {
        let Self { session, attempt, start, unnamed_until, oldest, answered_at, .. } = *self;
        let [age_ms, wait_ms] =
            [oldest, oldest.max(answered_at)].map(|at| u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX));
        Identity { session, attempt, offset: start, age_ms, wait_ms, has_receipts: unnamed_until <= start }
    }

    /// Records that new input follows what was `sent`. Returns `answered` if the member should be told of it first.
    pub(crate) fn record_input(&mut self, sent: u64, answered: u64) -> Option<u64> {
        if sent == answered {
            (self.oldest, self.later) = (Instant::now(), None);
        } else if self.later.is_none() {
            self.later = Some((sent, Instant::now()));
        }
        (self.receipts_from.is_some() && std::mem::replace(&mut self.reported, answered) != answered)
            .then_some(answered)
    }

    /// Records that further input is answered, and that some is not.
    pub(crate) fn record_progress(&mut self, answered: u64) {
        self.answered_at = Instant::now();
        if let Some((_, sent_at)) = self.later.take_if(|(offset, _)| *offset <= answered) {
            self.oldest = sent_at;
        }
    }

    /// The position on the next link, if this one was lost. Only unanswered input needs its old name.
    pub(crate) fn after_loss(&self, sent: u64, answered: u64) -> Self {
        if sent == answered {
            return Self::default();
        }
        Self {
            attempt: self.attempt.saturating_add(1),
            start: self.start + answered,
            unnamed_until: self.unnamed_until.max(self.start + self.receipts_from.unwrap_or(sent)),
            receipts_from: None,
            later: None,
            reported: 0,
            ..*self
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn input_has_receipts_only_if_each_of_its_members_has_promised_them() {
        let lost = |position: Position, receipts_from, answered| {
            Position { receipts_from, ..position }.after_loss(10, answered)
        };
        let has_receipts = |position: &Position| position.identity().has_receipts;
        let new = Position::default;
        assert_eq!([None, Some(5), Some(4)].map(|from| has_receipts(&lost(new(), from, 4))), [false, false, true]);
        assert_eq!([5, 6].map(|answered| has_receipts(&lost(lost(new(), None, 4), Some(0), answered))), [false, true]);
        let Identity { attempt, offset, .. } = lost(lost(new(), None, 4), None, 3).identity();
        assert_eq!((attempt, offset), (2, 7));
    }

    #[tokio::test(start_paused = true)]
    async fn the_age_of_a_busy_connection_is_bounded_and_never_too_low() {
        let mut position = Position::default();
        // Each second one byte is sent, and the one that was sent two seconds earlier is answered.
        for sent in 0..100_u64 {
            position.record_input(sent, sent.saturating_sub(2));
            tokio::time::advance(Duration::from_secs(1)).await;
            position.record_progress(sent.saturating_sub(1));
            assert!((sent.min(1) * 1_000 + 1_000..=5_000).contains(&position.identity().age_ms), "at {sent}");
        }
    }
}
