//! The model of a session whose unanswered requests a sidecar offers again, at a shard that keeps receipts (ADR 0053).
//!
//! Each attempt has a link of its own. The member of a link that was given up may execute its requests at any later
//! step, as after a pause. A failover keeps the committed records, and any number of those that follow.

use crate::Violation;
use crate::collections::{List, Set, Table};
use crate::options::Options;
use crate::search::{Model, Successors};

crate::mutation::mutations! {
    /// A request in doubt is executed without a look for its receipt.
    IgnoresReceipts: "requests=1 losses=1" => WriteRanTwice,
    /// A request of an earlier attempt is executed after one of a later attempt.
    IgnoresFence: "requests=1 losses=1" => WriteRanTwice,
    /// A write in doubt leaves no receipt if it changes nothing.
    FencesOnlyChanges: "requests=1 losses=1 jobs=1" => WrongReply,
    /// A write in a pipeline leaves no receipt if it changes nothing, and later writes do not count against it.
    IgnoresOvertaking: "requests=2 losses=1" => WrongReply,
    /// A request in doubt begins to wait without raising the fence.
    WaitsWithoutFence: "requests=1 losses=1 jobs=2" => WriteRanTwice,
    /// A waiting request is served although a later attempt has raised the fence.
    WaiterIgnoresFence: "requests=1 losses=1 jobs=2" => WriteRanTwice,
    /// The reply from a receipt is sent before the receipt is committed.
    RepliesBeforeCommit: "requests=1 losses=1 failovers=1" => WrongReply,
    /// A receipt replaces all earlier ones of its session, also those of unanswered requests.
    KeepsOnlyLastReceipt: "requests=2 losses=1 progress-every=1" => NoProgress,
    /// A missing receipt counts as proof, although the shard has dropped receipts since the request was sent.
    IgnoresHorizon: "requests=1 losses=1 evictions=1" => WriteRanTwice,
}

const ATTEMPTS: usize = 4;
const REQUESTS: usize = 3;

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct State {
    /// Each request that the application has sent, with the number of replies that it had by then.
    requests: List<(Kind, u8), REQUESTS>,
    /// How many replies it has, and which of them say that their request has changed the data.
    answered: u8,
    changes: Set,
    is_closed: bool,
    attempt: u8,
    links: Table<Link, ATTEMPTS>,
    log: List<Record, 16>,
    committed: u8,
    /// The records before this index have lost their receipts, when this many requests were sent.
    receipts_from: u8,
    horizon: u8,
    remaining: Limits,
    violation: Option<Violation>,
}

/// The data is a number of jobs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum Kind {
    #[default]
    Read,
    Push,
    /// Changes nothing if there is no job.
    Pop,
    BlockingPop,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Link {
    /// It carries the requests from `start` to `end`. Those before `next` are executed.
    start: u8,
    next: u8,
    end: u8,
    /// The requests before this one are in doubt.
    doubt_end: u8,
    is_waiting: bool,
    /// The replies that are not sent, each with the length of the log that must be committed first.
    held: List<(Reply, u8), REQUESTS>,
}

/// Which of the session's requests had changed the data, right after this one.
type Reply = Set;

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Record {
    /// Another client adds a job.
    #[default]
    Job,
    Fence {
        attempt: u8,
    },
    Receipt {
        attempt: u8,
        request: u8,
        is_change: bool,
        reply: Reply,
        /// The requests before this one need their receipts no more.
        answered: u8,
    },
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Limits {
    requests: u8,
    losses: u8,
    failovers: u8,
    jobs: u8,
    evictions: u8,
}

#[derive(Debug)]
#[expect(dead_code, reason = "some fields are only printed in traces")]
pub(crate) enum Step {
    Send(Kind),
    Execute { attempt: u8 },
    Commit,
    Reply,
    LoseLink,
    Failover { kept_records: u8 },
    AddJob,
    EvictReceipts,
}

pub(crate) struct ReceiptsModel {
    limits: Limits,
    mutation: Option<Mutation>,
}

impl ReceiptsModel {
    pub(crate) fn new(mut options: Options<'_>) -> Result<Self, String> {
        let losses = options.limit("losses")?;
        let limits = Limits {
            requests: options.limit("requests")?,
            losses,
            failovers: options.number("failovers", 0, 0..=3 - losses)?,
            jobs: options.limit("jobs")?,
            evictions: options.limit("evictions")?,
        };
        let mutation = options.value("mutation")?;
        options.finish().map(|()| Self { limits, mutation })
    }

    fn has(&self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }

    /// Executes the next request of a link, or serves it if it waits.
    fn execute(&self, state: &mut State, attempt: u8) -> bool {
        let Link { start, next: request, end, doubt_end, is_waiting, .. } = state.links[attempt];
        let Some(&(kind, answered)) = state.requests.get(usize::from(request)).filter(|_| request < end) else {
            return false;
        };
        let is_in_doubt = request < doubt_end;
        let must_wait = kind == Kind::BlockingPop && state.jobs() == 0;
        let ignores_fence = self.has(Mutation::IgnoresFence) || is_waiting && self.has(Mutation::WaiterIgnoresFence);
        if is_waiting && must_wait {
            return false;
        }
        if state.fence() > attempt && !ignores_fence {
            state.links[attempt].next = end;
            return true;
        }
        if is_in_doubt && !is_waiting && !self.has(Mutation::IgnoresReceipts) && self.recall(state, attempt) {
            return true;
        }
        state.links[attempt].is_waiting = must_wait;
        if must_wait {
            return !is_in_doubt || self.has(Mutation::WaitsWithoutFence) || state.log.push(Record::Fence { attempt });
        }
        let is_change = kind == Kind::Push || kind != Kind::Read && state.jobs() > 0;
        let mut reply = state.changed();
        if is_change {
            state.violation = state.violation.or(reply.contains(request).then_some(Violation::WriteRanTwice));
            reply.insert(request);
        }
        let answered = answered.max(start);
        let is_pipelined = (request + 1 < end || answered < request) && !self.has(Mutation::IgnoresOvertaking);
        if is_change || kind != Kind::Read && (is_pipelined || is_in_doubt && !self.has(Mutation::FencesOnlyChanges)) {
            let answered = if self.has(Mutation::KeepsOnlyLastReceipt) { request } else { answered };
            state.log.push(Record::Receipt { attempt, request, is_change, reply, answered });
        }
        state.hold(attempt, reply, state.log.length());
        true
    }

    /// Answers a request in doubt from its receipt, or gives up. Returns false if it must be executed.
    fn recall(&self, state: &mut State, attempt: u8) -> bool {
        let wanted = state.links[attempt].next;
        let mut found = None;
        let mut is_overtaken = false;
        for record in state.log.iter().skip(state.receipts_from.into()) {
            let Record::Receipt { attempt: by, request, reply, answered, .. } = *record else { continue };
            found = found.filter(|_| answered <= wanted).or((request == wanted).then_some(reply));
            is_overtaken |= request > wanted && by < attempt && !self.has(Mutation::IgnoresOvertaking);
        }
        if let Some(reply) = found {
            state.hold(attempt, reply, if self.has(Mutation::RepliesBeforeCommit) { 0 } else { state.log.length() });
        } else if is_overtaken || wanted < state.horizon && !self.has(Mutation::IgnoresHorizon) {
            state.links[attempt].next = state.links[attempt].end;
            state.is_closed |= attempt == state.attempt;
        } else {
            return false;
        }
        true
    }
}

impl Model for ReceiptsModel {
    type State = State;
    type Step = Step;

    fn initial_state(&self) -> State {
        State { remaining: self.limits, ..State::default() }
    }

    fn add_steps(next: &mut Successors<'_, Self>) {
        let model = next.model;
        let state = next.state;
        let Limits { requests, losses, failovers, jobs, evictions } = state.remaining;
        for attempt in 0..=state.attempt {
            next.try_add(Step::Execute { attempt }, |next| model.execute(next, attempt));
        }
        if state.committed < state.log.length() {
            next.add(Step::Commit, |next| next.committed += 1);
        }
        if state.is_closed {
            return;
        }
        next.try_add(Step::Reply, State::reply);
        for kind in [Kind::Read, Kind::Push, Kind::Pop, Kind::BlockingPop].into_iter().filter(|_| requests > 0) {
            next.add(Step::Send(kind), |next| {
                next.remaining.requests -= 1;
                next.requests.push((kind, next.answered));
                next.links[next.attempt].end += 1;
            });
        }
        if losses > 0 && state.answered < state.requests.length() {
            next.add(Step::LoseLink, |next| {
                next.remaining.losses -= 1;
                next.offer_again();
            });
        }
        for kept_records in (state.committed..=state.log.length()).filter(|_| failovers > 0) {
            next.add(Step::Failover { kept_records }, |next| next.fail_over(kept_records));
        }
        if jobs > 0 {
            next.add(Step::AddJob, |next| {
                next.remaining.jobs -= 1;
                next.log.push(Record::Job);
            });
        }
        if evictions > 0 {
            next.add(Step::EvictReceipts, |next| {
                next.remaining.evictions -= 1;
                (next.receipts_from, next.horizon) = (next.log.length(), next.requests.length());
            });
        }
    }

    fn normalize(&self, _: &mut State) {}

    /// The data has exactly the changes of the answered requests that the application was told of, now and later.
    fn violation(&self, state: &State) -> Option<Violation> {
        let is_true = state.changed().intersection((0..state.answered).collect()) == state.changes;
        state.violation.or((!is_true).then_some(Violation::WrongReply))
    }

    /// Every request is answered, or waits for a job. Only an eviction, or a request that may change nothing and is
    /// followed by another one, may close the connection instead.
    fn recovers(&self, mut state: State) -> bool {
        self.take_all(&mut state, |step| matches!(step, Step::Execute { .. } | Step::Commit | Step::Reply));
        let mut followed = state.requests.iter().skip(state.answered.into()).rev().skip(1);
        let may_be_closed = state.horizon > 0 || followed.any(|(kind, _)| matches!(kind, Kind::Read | Kind::Pop));
        state.answered == state.requests.length()
            || state.links[state.attempt].is_waiting
            || state.is_closed && may_be_closed
    }
}

impl State {
    fn changes_in_log(&self) -> impl Iterator<Item = u8> {
        self.log.iter().filter_map(|record| match *record {
            Record::Receipt { request, is_change: true, .. } => Some(request),
            _ => None,
        })
    }

    fn changed(&self) -> Set {
        self.changes_in_log().collect()
    }

    fn jobs(&self) -> usize {
        let is_push = |request: &u8| self.requests.get(usize::from(*request)).is_some_and(|it| it.0 == Kind::Push);
        let pushed = self.changes_in_log().filter(is_push).count();
        let popped = self.changes_in_log().count() - pushed;
        self.log.iter().filter(|record| **record == Record::Job).count() + pushed - popped
    }

    fn fence(&self) -> u8 {
        let attempt_of = |record: &Record| match *record {
            Record::Fence { attempt } | Record::Receipt { attempt, .. } => attempt,
            Record::Job => 0,
        };
        self.log.iter().map(attempt_of).max().unwrap_or(0)
    }

    fn hold(&mut self, attempt: u8, reply: Reply, records: u8) {
        self.links[attempt].next += 1;
        self.links[attempt].held.push((reply, records));
    }

    /// Delivers the next reply, which must show the changes of the earlier requests, and of no later one.
    fn reply(&mut self) -> bool {
        let held = self.links[self.attempt].held.pop_first();
        let Some((reply, _)) = held.filter(|(_, records)| *records <= self.committed) else { return false };
        if reply.contains(self.answered) {
            self.changes.insert(self.answered);
        }
        self.violation = self.violation.or((reply != self.changes).then_some(Violation::WrongReply));
        self.answered += 1;
        true
    }

    fn offer_again(&mut self) {
        let start = self.answered;
        let end = self.requests.length();
        let last_write = self.requests.iter().rposition(|(kind, _)| *kind != Kind::Read);
        self.attempt += 1;
        let doubt_end = last_write.map_or(0, |at| at as u8 + 1);
        self.links[self.attempt] = Link { start, next: start, end, doubt_end, ..Link::default() };
    }

    /// A link ends if its member has unsent replies. Requests that wait are sent to the next primary.
    fn fail_over(&mut self, kept_records: u8) {
        self.remaining.failovers -= 1;
        self.log = self.log.iter().copied().take(kept_records.into()).collect();
        self.receipts_from = self.receipts_from.min(kept_records);
        let is_lost = !self.links[self.attempt].held.is_empty();
        for link in &mut self.links.0 {
            link.is_waiting = false;
            if !std::mem::take(&mut link.held).is_empty() {
                link.next = link.end;
            }
        }
        if is_lost {
            self.offer_again();
        }
    }
}
