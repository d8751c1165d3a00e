//! The model of a shard that loses its last in-sync copy, and resumes from a stale one.
//!
//! The model `shard` already shows that only one primary acknowledges writes at a time, so every member here learns of
//! a new primary at once. Only the news of the loss, and an order to start a full sync, arrive late.

use crate::Violation;
use crate::collections::{List, Set, Table};
use crate::options::Options;
use crate::search::{Model, Successors};

crate::mutation::mutations! {
    /// The leader compares the lengths of the logs, and ignores the epochs of their last records.
    LongestLogWins: "writes=3 failovers=1 removals=1" => StaleCopyBeatsNewer,
    /// The leader decides before every running member has reported its position.
    FirstReportWins: "writes=2 removals=1" => StaleCopyBeatsNewer,
    /// A member reports its position before it knows of the loss, so it may still discard its data for a full sync.
    ReportBeforeLoss: "writes=2 failovers=1" => IncompleteCopyServes,
    /// A member reports the position of a full sync that it has not finished.
    PartialSyncCounts: "writes=2 failovers=1" => IncompleteCopyServes,
}

type MemberId = u8;
type Log = List<Record, 3>;
/// The epoch of a log's last record, and the log's length.
type Position = (u8, u8);

const MEMBERS: std::ops::Range<MemberId> = 0..3;

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct State {
    epoch: u8,
    primary: MemberId,
    members: Table<Member, 3>,
    acknowledged: Set,
    /// The writes that were acknowledged in their own epoch. Positions cannot show that a later primary has committed one.
    ranked: Set,
    remaining: Limits,
    /// The run ends once the shard has resumed or started empty.
    has_restarted: bool,
    violation: Option<Violation>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Member {
    log: Log,
    is_in_sync: bool,
    has_crashed: bool,
    /// The primary has ordered a full sync, and the member has not discarded its data yet.
    has_sync_order: bool,
    /// The member holds part of a full sync, which leads to `log`.
    is_partial: bool,
    knows_loss: bool,
    /// The position that the leader has received from this member.
    report: Option<Position>,
    /// The writes that had been acknowledged when the member last left the in-sync set.
    promised: Set,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Record {
    epoch: u8,
    write: u8,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Limits {
    writes: u8,
    failovers: u8,
    removals: u8,
    additions: u8,
}

#[derive(Debug)]
#[expect(dead_code, reason = "some fields are only printed in traces")]
pub(crate) enum Step {
    Write,
    Acknowledge,
    Replicate(MemberId),
    Discard(MemberId),
    Add(MemberId),
    Remove(MemberId),
    Failover { to: MemberId },
    Crash(MemberId),
    LearnLoss(MemberId),
    Report(MemberId),
    Resume(Option<MemberId>),
}

pub(crate) struct ResumeModel {
    limits: Limits,
    mutation: Option<Mutation>,
}

impl ResumeModel {
    pub(crate) fn new(mut options: Options<'_>) -> Result<Self, String> {
        let limits = Limits {
            writes: options.limit("writes")?,
            failovers: options.limit("failovers")?,
            removals: options.limit("removals")?,
            additions: options.limit("additions")?,
        };
        let mutation = options.value("mutation")?;
        options.finish().map(|()| Self { limits, mutation })
    }

    fn has(&self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }
}

impl Model for ResumeModel {
    type State = State;
    type Step = Step;

    /// Member 2 is a spare that has no data yet.
    fn initial_state(&self) -> State {
        let members = Table([true, true, false].map(|is_in_sync| Member { is_in_sync, ..Member::default() }));
        State { epoch: 1, members, remaining: self.limits, ..State::default() }
    }

    fn add_steps(next: &mut Successors<'_, Self>) {
        let state = next.state;
        if state.has_restarted {
            return;
        }
        if !state.members[state.primary].has_crashed {
            next.serve();
        }
        for id in state.running() {
            next.change_member(id);
            if state.is_lost() {
                next.report(id);
            }
        }
        if state.is_lost() {
            next.resume();
        }
    }

    fn normalize(&self, _: &mut State) {}

    fn violation(&self, state: &State) -> Option<Violation> {
        state.violation
    }

    fn recovers(&self, mut state: State) -> bool {
        self.take_all(&mut state, |step| matches!(step, Step::LearnLoss(_) | Step::Report(_) | Step::Resume(_)));
        state.has_restarted || !state.is_lost()
    }
}

impl Successors<'_, ResumeModel> {
    /// The steps of a running primary.
    fn serve(&mut self) {
        let state = self.state;
        let log = state.members[state.primary].log;
        if let Some(write) = state.remaining.writes.checked_sub(1) {
            self.try_add(Step::Write, |next| {
                next.remaining.writes = write;
                next.members[state.primary].log.push(Record { epoch: state.epoch, write })
            });
        }
        let has_log = |member: &Member| member.log == log && !member.is_partial && !member.has_crashed;
        if state.members.0.iter().filter(|member| member.is_in_sync).all(has_log) {
            self.add(Step::Acknowledge, |next| {
                next.acknowledged = state.acknowledged.union(writes(&log));
                let own: Vec<Record> = log.iter().copied().filter(|record| record.epoch == state.epoch).collect();
                next.ranked = state.ranked.union(writes(&own));
            });
        }
        for id in MEMBERS.filter(|id| *id != state.primary) {
            let member = state.members[id];
            self.add(Step::Replicate(id), |next| match &mut next.members[id] {
                _ if member.has_crashed || member.has_sync_order => {}
                replica if member.is_partial || log.starts_with(&member.log) => {
                    (replica.log, replica.is_partial) = (log, false);
                }
                replica => replica.has_sync_order = !member.is_in_sync,
            });
            if member.is_in_sync && state.remaining.removals > 0 {
                self.add(Step::Remove(id), |next| {
                    next.remaining.removals -= 1;
                    next.remove(id);
                });
            }
            if !member.is_in_sync && !member.has_sync_order && has_log(&member) && state.remaining.additions > 0 {
                self.add(Step::Add(id), |next| {
                    next.remaining.additions -= 1;
                    next.members[id].is_in_sync = true;
                });
            }
        }
    }

    fn change_member(&mut self, id: MemberId) {
        let state = self.state;
        let member = self.state.members[id];
        if member.has_sync_order && !member.knows_loss {
            let log = state.members[state.primary].log;
            self.add(Step::Discard(id), |next| {
                next.members[id] = Member { log, is_partial: true, has_sync_order: false, ..member };
            });
        }
        if member.is_in_sync {
            self.add(Step::Crash(id), |next| next.members[id].has_crashed = true);
        }
        // The former primary leaves the in-sync set, although it may still run.
        if member.is_in_sync && id != state.primary && state.remaining.failovers > 0 {
            self.add(Step::Failover { to: id }, |next| {
                next.remaining.failovers -= 1;
                next.remove(state.primary);
                (next.primary, next.epoch) = (id, state.epoch + 1);
            });
        }
    }

    /// A member that knows of the loss keeps its data as it is, and only then reports its position (rules S1 and S2).
    fn report(&mut self, id: MemberId) {
        let model = self.model;
        let member = self.state.members[id];
        self.add(Step::LearnLoss(id), |next| next.members[id].knows_loss = true);
        if member.knows_loss || model.has(Mutation::ReportBeforeLoss) {
            let counts = !member.is_partial || model.has(Mutation::PartialSyncCounts);
            let last = member.log.last().filter(|_| counts);
            let position = last.map_or((0, 0), |last| (last.epoch, member.log.length()));
            self.add(Step::Report(id), |next| next.members[id].report = Some(position));
        }
    }

    /// The leader takes the most advanced copy, or starts empty if there is none (rule S3).
    fn resume(&mut self) {
        let model = self.model;
        let state = self.state;
        let report = |id: MemberId| state.members[id].report;
        if state.running().any(|id| report(id).is_none()) && !model.has(Mutation::FirstReportWins) {
            return;
        }
        let rank = |(epoch, length): Position| (if model.has(Mutation::LongestLogWins) { 0 } else { epoch }, length);
        let copies = state.running().filter(|id| report(*id) > Some((0, 0)));
        let best = copies.max_by_key(|id| report(*id).map(rank));
        self.add(Step::Resume(best), |next| {
            next.has_restarted = true;
            next.violation = state.judge(best.map(|id| state.members[id]).unwrap_or_default());
        });
    }
}

impl State {
    fn running(&self) -> impl Iterator<Item = MemberId> {
        MEMBERS.filter(|id| !self.members[*id].has_crashed)
    }

    fn is_lost(&self) -> bool {
        !self.running().any(|id| self.members[id].is_in_sync)
    }

    fn remove(&mut self, id: MemberId) {
        let member = &mut self.members[id];
        (member.is_in_sync, member.promised) = (false, self.acknowledged);
    }

    /// Checks the copy with which the shard continues.
    fn judge(&self, chosen: Member) -> Option<Violation> {
        let kept = writes(&chosen.log);
        let has_more = |other: &Member| !writes(&other.log).intersection(self.ranked).is_subset(kept);
        if chosen.is_partial {
            Some(Violation::IncompleteCopyServes)
        } else if !chosen.promised.is_subset(kept) {
            Some(Violation::LostWrite)
        } else {
            let mut others = self.running().map(|id| &self.members[id]).filter(|other| !other.is_partial);
            others.any(has_more).then_some(Violation::StaleCopyBeatsNewer)
        }
    }
}

fn writes(log: &[Record]) -> Set {
    log.iter().map(|record| record.write).collect()
}
