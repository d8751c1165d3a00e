//! What a member has said on one link, and what the sidecar keeps in order to continue at another member. No I/O.

use std::collections::VecDeque;

use crate::Loss;
use crate::frames::{self, DOUBTFUL_BYTES_MAX, InvalidFrame, Kind, Suggestion, TICKET_BYTES_MAX};
use crate::link::IDLE_BYTES_MAX;
use crate::position::Position;

#[derive(Default)]
pub(crate) struct Session {
    /// The ticket of the last `Ack`, and the one for the next.
    pub(crate) ticket: Vec<u8>,
    next_ticket: Option<Vec<u8>>,
    /// There was no memory for the ticket of the last `Ack`.
    lacks_ticket: bool,
    /// The application expects messages or invalidations, so it misses something while it has no member.
    pub(crate) listens: bool,
    /// How much input was sent on this link, and how much of it is answered.
    sent: u64,
    answered: u64,
    pub(crate) position: Position,
    /// The end of the input. It covers all that is unanswered, unless that was too much.
    kept: VecDeque<u8>,
    /// Output has arrived since the last `Ack`.
    is_amid_reply: bool,
    /// The member has sent `Move`, `Release` or `End`. The connection clears the first two.
    pub(crate) should_move: bool,
    pub(crate) should_release: bool,
    pub(crate) has_ended: bool,
    /// The member has withdrawn a suggestion, and has made one. The connection clears both, in this order.
    pub(crate) should_stay: bool,
    pub(crate) suggested: Option<Suggestion>,
    pub(crate) handover: Option<Handover>,
}

/// What a member has sent from its `Handover` on, and the sidecar has not passed on yet.
#[derive(Default)]
pub(crate) struct Handover {
    pub(crate) returned: Vec<u8>,
    pub(crate) has_returned_all: bool,
    pub(crate) carried: Vec<u8>,
    pub(crate) has_ended: bool,
}

impl Session {
    /// Forgets all that belongs to the last link. After a handover, nothing that the member got is in doubt.
    pub(crate) fn restart(&mut self, was_lost: bool) {
        let position = if was_lost { self.position.after_loss(self.sent, self.answered) } else { Position::default() };
        *self = Self { ticket: std::mem::take(&mut self.ticket), listens: self.listens, position, ..Self::default() };
    }

    pub(crate) fn held_bytes(&self) -> usize {
        self.kept.capacity() + self.ticket.capacity() + self.next_ticket.as_ref().map_or(0, Vec::capacity)
    }

    /// How long the ticket of a move will probably be.
    pub(crate) fn expected_ticket_bytes(&self) -> usize {
        if self.lacks_ticket { TICKET_BYTES_MAX } else { self.ticket.len() }
    }

    pub(crate) fn kept_bytes(&self) -> usize {
        self.kept.len()
    }

    pub(crate) fn has_all_unanswered(&self) -> bool {
        self.kept.len() as u64 == self.sent - self.answered
    }

    /// Frees the kept input. The session cannot be resumed until that input is answered.
    pub(crate) fn forget_input(&mut self) {
        self.kept = VecDeque::new();
    }

    /// Records new input that is sent to the member. Returns an `Ack` to send ahead of it.
    pub(crate) fn record_input(&mut self, bytes: &[u8]) -> Option<u64> {
        let answered = self.position.record_input(self.sent, self.answered);
        self.keep(bytes);
        answered
    }

    /// Like [`Self::record_input`], for input that an earlier link has carried too.
    pub(crate) fn keep(&mut self, bytes: &[u8]) {
        self.sent += bytes.len() as u64;
        let excess = (self.kept.len() + bytes.len()).saturating_sub(DOUBTFUL_BYTES_MAX);
        self.kept.drain(..excess.min(self.kept.len()));
        self.kept.extend(bytes);
    }

    /// Handles a frame from the member. Bytes for the application are appended to `output`.
    pub(crate) fn receive(&mut self, kind: Kind, payload: &[u8], output: &mut Vec<u8>) -> Result<(), InvalidFrame> {
        if let Some(handover) = &mut self.handover {
            return handover.receive(kind, payload);
        }
        match kind {
            Kind::Data => {
                output.extend_from_slice(payload);
                self.is_amid_reply = true;
            }
            Kind::Ack => self.acknowledge(frames::number(payload)?)?,
            Kind::Ticket => self.next_ticket = Some(payload.to_vec()),
            Kind::Listens => self.listens = payload == [1],
            Kind::Receipts => self.position.receipts_from = Some(frames::number(payload)?),
            Kind::Move => self.should_move = true,
            Kind::Suggest if payload.is_empty() => self.should_stay = true,
            Kind::Suggest => self.suggested = Suggestion::parse(payload),
            Kind::Release => self.should_release = true,
            Kind::End => self.has_ended = true,
            Kind::Handover => (self.ticket, self.handover) = (payload.to_vec(), Some(Handover::default())),
            _ => {}
        }
        Ok(())
    }

    pub(crate) fn has_answered_any(&self) -> bool {
        self.answered > 0
    }

    /// The input that another member would have to answer.
    pub(crate) fn take_unanswered(&mut self) -> Result<Vec<u8>, Loss> {
        if self.is_amid_reply {
            return Err(Loss::PartialReply);
        }
        let is_kept = self.has_all_unanswered() && !self.lacks_ticket;
        is_kept.then(|| std::mem::take(&mut self.kept).into()).ok_or(Loss::NotKept)
    }

    fn acknowledge(&mut self, answered: u64) -> Result<(), InvalidFrame> {
        let unanswered = self.sent.checked_sub(answered).ok_or(InvalidFrame)?;
        self.kept.drain(..self.kept.len().saturating_sub(usize::try_from(unanswered).unwrap_or(usize::MAX)));
        if self.kept.is_empty() && self.kept.capacity() > IDLE_BYTES_MAX {
            self.kept = VecDeque::new();
        }
        if let Some(ticket) = self.next_ticket.take() {
            (self.lacks_ticket, self.ticket) = (ticket.is_empty(), ticket);
        }
        if answered > self.answered && unanswered > 0 {
            self.position.record_progress(answered);
        }
        (self.answered, self.is_amid_reply) = (answered, false);
        Ok(())
    }
}

impl Handover {
    pub(crate) fn receive(&mut self, kind: Kind, payload: &[u8]) -> Result<(), InvalidFrame> {
        match kind {
            Kind::Return if payload.is_empty() => self.has_returned_all = true,
            Kind::Return => self.returned.extend_from_slice(payload),
            Kind::Carry => self.carried.extend_from_slice(payload),
            Kind::End => self.has_ended = true,
            Kind::Data | Kind::Handover => return Err(InvalidFrame),
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(input: &[u8], frames: &[(Kind, &[u8])]) -> (Option<Vec<u8>>, Vec<u8>) {
        let mut session = Session::default();
        input.chunks(frames::CHUNK_BYTES_MAX).for_each(|chunk| session.keep(chunk));
        frames.iter().for_each(|(kind, payload)| session.receive(*kind, payload, &mut Vec::new()).unwrap());
        (session.take_unanswered().ok(), session.ticket)
    }

    #[test]
    fn a_new_suggestion_does_not_hide_the_withdrawal_of_the_last() {
        let next = Suggestion { process: 7, port: 6379, host: "::1".to_owned() };
        let mut session = Session::default();
        for payload in [Vec::new(), next.payload()] {
            session.receive(Kind::Suggest, &payload, &mut Vec::new()).unwrap();
        }
        assert_eq!((session.should_stay, session.suggested), (true, Some(next)));
    }

    #[test]
    fn a_session_can_be_resumed_only_from_an_ack_whose_input_is_kept() {
        let reply = (Kind::Data, &b"+"[..]);
        let ack = (Kind::Ack, &2_u64.to_be_bytes()[..]);
        let ticket = (Kind::Ticket, &b"t"[..]);
        assert_eq!(after(b"abc", &[ticket]), (Some(b"abc".to_vec()), vec![]));
        assert_eq!(after(b"abc", &[reply, ticket, ack]), (Some(b"c".to_vec()), b"t".to_vec()));
        assert_eq!(after(b"abc", &[reply, ack, reply]).0, None);
        let skipped = (Kind::Ticket, &b""[..]);
        assert_eq!(after(b"abc", &[ticket, ack, skipped, ack]).0, None);
        assert_eq!(after(b"abc", &[skipped, ack, ticket, ack]).0, Some(b"c".to_vec()));
        let long = vec![7; DOUBTFUL_BYTES_MAX + 2];
        assert_eq!(after(&long, &[]).0, None);
        assert_eq!(after(&long, &[reply, ack]).0, Some(long[2..].to_vec()));
    }
}
