//! The model of a connection that a sidecar moves between members, and resumes when it loses one (ADR 0050).
//!
//! Each session has a link of its own, which keeps the order of frames. The sidecar can lose a link at any step. Its
//! member may then go on executing what it has received, which also covers a crash: the member just takes no more steps.

use crate::Violation;
use crate::collections::{List, Set, Table};
use crate::options::Options;
use crate::search::{Model, Successors};

crate::mutation::mutations! {
    /// A member hands over while it still owes a reply.
    HandsOverEarly: "requests=1 moves=1 progress-every=1" => NoProgress,
    /// A member returns only the requests that it has read so far, and does not wait for `Stop`.
    ReturnsWithoutStop: "requests=1 moves=1 progress-every=1" => NoProgress,
    /// The sidecar sends new requests to the next member before the former one has returned all of its own.
    OvertakesReturned: "requests=2 moves=1" => WrongSessionState,
    /// The next member executes a write that the lost one may have executed.
    RepeatsWrites: "requests=1 losses=1" => WriteRanTwice,
    /// The sidecar resumes although it has passed on a reply that no `Ack` covers.
    ResumesAmidReply: "requests=1 losses=1 progress-every=9999" => WrongReply,
    /// A ticket has the state after requests that are not answered yet.
    TicketRunsAhead: "requests=3 losses=1" => WrongSessionState,
    /// The sidecar goes on when it loses a member that has not returned all requests.
    IgnoresLostReturn: "requests=1 moves=1 losses=1 progress-every=1" => NoProgress,
}

const SESSIONS: usize = 4;
const REQUESTS: usize = 3;

/// Requests are numbered in the order in which the application sends them.
type Requests = List<u8, REQUESTS>;

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct State {
    /// What the application has sent, and how many replies it has received.
    kinds: List<Kind, REQUESTS>,
    replies: u8,
    executed_writes: Set,
    sessions: Table<Session, SESSIONS>,
    sidecar: Sidecar,
    remaining: Limits,
    violation: Option<Violation>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum Kind {
    #[default]
    Read,
    Write,
    /// A request that changes the session's state, such as `SELECT`.
    Select,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Sidecar {
    current: u8,
    /// The session that is still returning requests.
    former: Option<u8>,
    /// The requests that were sent on the current link, and how many of them an `Ack` has covered.
    sent: Requests,
    answered: u8,
    ticket: u8,
    is_amid_reply: bool,
    is_closed: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Session {
    to_member: List<Frame, 4>,
    to_sidecar: List<Frame, 8>,
    is_lost: bool,
    has_handed_over: bool,
    /// How many `Select`s the session's state reflects, and how many its last ticket does.
    state: u8,
    ticket: u8,
    input: Requests,
    /// The requests that are executed and not answered.
    held: Requests,
    answered: u8,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Frame {
    Request(u8),
    #[default]
    Stop,
    Reply(u8),
    Ack {
        answered: u8,
        ticket: u8,
    },
    Handover {
        ticket: u8,
    },
    Return(Option<u8>),
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Limits {
    requests: u8,
    moves: u8,
    losses: u8,
}

#[derive(Debug)]
#[expect(dead_code, reason = "some fields are only printed in traces")]
pub(crate) enum Step {
    Send(Kind),
    MemberReceives(u8),
    Execute(u8),
    Reply(u8),
    HandOver(u8),
    SidecarReceives(u8),
    Lose(u8),
}

pub(crate) struct SidecarModel {
    limits: Limits,
    mutation: Option<Mutation>,
}

impl SidecarModel {
    pub(crate) fn new(mut options: Options<'_>) -> Result<Self, String> {
        let requests = options.limit("requests")?;
        let moves = options.limit("moves")?;
        let limits = Limits { requests, moves, losses: options.number("losses", 0, 0..=3 - moves)? };
        let mutation = options.value("mutation")?;
        options.finish().map(|()| Self { limits, mutation })
    }

    fn has(&self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }

    fn member_receives(&self, session: &mut Session) -> bool {
        match (session.to_member.pop_first(), session.has_handed_over) {
            (Some(Frame::Request(id)), false) => session.input.push(id),
            (Some(_), true) if self.has(Mutation::ReturnsWithoutStop) => true,
            (Some(Frame::Request(id)), true) => session.to_sidecar.push(Frame::Return(Some(id))),
            (Some(_), _) => session.to_sidecar.push(Frame::Return(None)),
            (None, _) => false,
        }
    }

    /// An `Ack` follows the reply, unless a held request has changed the state since the last ticket.
    fn reply(&self, session: &mut Session) -> bool {
        let Some(id) = session.held.pop_first().filter(|_| !session.has_handed_over) else { return false };
        session.answered += 1;
        session.to_sidecar.push(Frame::Reply(id));
        if session.held.is_empty() || self.has(Mutation::TicketRunsAhead) {
            session.ticket = session.state;
        }
        let Session { answered, ticket, .. } = *session;
        ticket != session.state || session.to_sidecar.push(Frame::Ack { answered, ticket })
    }

    fn hand_over(&self, session: &mut Session) {
        session.has_handed_over = true;
        session.to_sidecar.push(Frame::Handover { ticket: session.state });
        while let Some(id) = session.input.pop_first() {
            session.to_sidecar.push(Frame::Return(Some(id)));
        }
        if self.has(Mutation::ReturnsWithoutStop) {
            session.to_sidecar.push(Frame::Return(None));
        }
    }

    fn lose(&self, state: &mut State, id: u8) {
        (state.sessions[id].is_lost, state.sessions[id].to_sidecar) = (true, List::default());
        let Sidecar { sent, answered, ticket, is_amid_reply, .. } = state.sidecar;
        if state.sidecar.former == Some(id) {
            state.sidecar.former = None;
            state.sidecar.is_closed = !self.has(Mutation::IgnoresLostReturn);
            return;
        }
        let doubtful = || sent.iter().copied().skip(answered.into());
        let has_write = doubtful().any(|id| state.kind(id) == Kind::Write);
        if has_write && !self.has(Mutation::RepeatsWrites) || is_amid_reply && !self.has(Mutation::ResumesAmidReply) {
            state.sidecar.is_closed = true;
            return;
        }
        state.begin_session(ticket);
        doubtful().for_each(|id| state.send(id));
    }
}

impl Model for SidecarModel {
    type State = State;
    type Step = Step;

    fn initial_state(&self) -> State {
        State { remaining: self.limits, ..State::default() }
    }

    fn add_steps(next: &mut Successors<'_, Self>) {
        let model = next.model;
        let state = next.state;
        let Sidecar { current, former, is_closed, .. } = state.sidecar;
        let Limits { requests, moves, losses } = state.remaining;
        if requests > 0 && !is_closed && (former.is_none() || model.has(Mutation::OvertakesReturned)) {
            for kind in [Kind::Read, Kind::Write, Kind::Select] {
                next.add(Step::Send(kind), |next| {
                    next.remaining.requests -= 1;
                    next.kinds.push(kind);
                    next.send(state.kinds.length());
                });
            }
        }
        for id in 0..=current {
            let session = &state.sessions[id];
            next.try_add(Step::MemberReceives(id), |next| model.member_receives(&mut next.sessions[id]));
            next.try_add(Step::Execute(id), |next| next.execute(id));
            if session.is_lost || is_closed || id != current && Some(id) != former {
                continue;
            }
            next.try_add(Step::Reply(id), |next| model.reply(&mut next.sessions[id]));
            next.try_add(Step::SidecarReceives(id), |next| next.sidecar_receives(id));
            let is_quiet = session.held.is_empty() || model.has(Mutation::HandsOverEarly);
            if moves > 0 && is_quiet && former.is_none() && !session.has_handed_over {
                next.add(Step::HandOver(id), |next| {
                    next.remaining.moves -= 1;
                    model.hand_over(&mut next.sessions[id]);
                });
            }
            if losses > 0 {
                next.add(Step::Lose(id), |next| {
                    next.remaining.losses -= 1;
                    model.lose(next, id);
                });
            }
        }
    }

    fn normalize(&self, _: &mut State) {}

    fn violation(&self, state: &State) -> Option<Violation> {
        state.violation
    }

    /// Every request is answered. Only a lost link may close the connection instead.
    fn recovers(&self, mut state: State) -> bool {
        self.take_all(&mut state, |step| !matches!(step, Step::Send(_) | Step::HandOver(_) | Step::Lose(_)));
        let may_be_closed = state.remaining.losses < self.limits.losses;
        state.replies == state.kinds.length() || state.sidecar.is_closed && may_be_closed
    }
}

impl State {
    fn kind(&self, id: u8) -> Kind {
        self.kinds.get(usize::from(id)).copied().unwrap_or_default()
    }

    fn send(&mut self, id: u8) {
        self.sidecar.sent.push(id);
        self.sessions[self.sidecar.current].to_member.push(Frame::Request(id));
    }

    fn begin_session(&mut self, ticket: u8) {
        let Sidecar { current, former, .. } = self.sidecar;
        self.sidecar = Sidecar { current: current + 1, former, ticket, ..Sidecar::default() };
        self.sessions[current + 1] = Session { state: ticket, ticket, ..Session::default() };
    }

    fn execute(&mut self, session: u8) -> bool {
        let Some(id) = self.sessions[session].input.pop_first() else { return false };
        let selects_before = (0..id).filter(|earlier| self.kind(*earlier) == Kind::Select).count();
        let kind = self.kind(id);
        let session = &mut self.sessions[session];
        if kind == Kind::Write && self.executed_writes.contains(id) {
            self.violation = Some(Violation::WriteRanTwice);
        } else if usize::from(session.state) != selects_before {
            self.violation = Some(Violation::WrongSessionState);
        }
        match kind {
            Kind::Read => {}
            Kind::Write => self.executed_writes.insert(id),
            Kind::Select => session.state += 1,
        }
        session.held.push(id)
    }

    fn sidecar_receives(&mut self, id: u8) -> bool {
        let Some(frame) = self.sessions[id].to_sidecar.pop_first() else { return false };
        match frame {
            Frame::Reply(request) => {
                self.violation = self.violation.or((request != self.replies).then_some(Violation::WrongReply));
                (self.replies, self.sidecar.is_amid_reply) = (self.replies + 1, true);
            }
            Frame::Ack { answered, ticket } => {
                self.sidecar = Sidecar { answered, ticket, is_amid_reply: false, ..self.sidecar };
            }
            Frame::Handover { ticket } => {
                self.sessions[id].to_member.push(Frame::Stop);
                self.sidecar.former = Some(id);
                self.begin_session(ticket);
            }
            Frame::Return(Some(request)) => self.send(request),
            Frame::Return(None) => self.sidecar.former = None,
            Frame::Request(_) | Frame::Stop => {}
        }
        true
    }
}
