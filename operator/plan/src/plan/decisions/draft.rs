//! A plan under construction: its steps, what it is waiting for, and the problems found.

use std::collections::{BTreeMap, BTreeSet};

use ringmaster_ring::{Command, MemberId, ReserveMember, Ring, ShardId};

use super::step::{PlannedStep, Step};
use crate::Timestamp;
use crate::crd::{CanaryReport, StallReport};
use crate::observed::PodProblem;
use crate::plan::facts::vocabulary::Blocker;

#[derive(Debug)]
pub(crate) struct Draft {
    pub(crate) steps: Vec<PlannedStep>,
    /// The shards for which a change is already proposed; `None` stands for witnesses. A second change would name
    /// versions that the first one increments, so it is left to the next plan.
    touched: BTreeSet<Option<ShardId>>,
    next_serial: MemberId,
    /// Members that are removed without a replacement: cancelled spares and surplus copies.
    pub(crate) dismissed: BTreeSet<MemberId>,
    /// Members for which no better node was found.
    pub(crate) placement_failed: BTreeSet<MemberId>,
    /// For each member whose spare did not start: the spare's template hash.
    pub(crate) failed_templates: BTreeMap<MemberId, String>,
    /// For each member whose spare was lost or did not start: the spare's node.
    pub(crate) lost_spares: BTreeMap<MemberId, String>,
    pub(crate) replacing: Vec<Replacement>,
    /// Members that are resized in place instead of being replaced.
    pub(crate) resizing: BTreeSet<MemberId>,
    /// When each resize started, including resizes that have timed out.
    pub(crate) resizing_since: BTreeMap<MemberId, Timestamp>,
    pub(crate) canary: Option<CanaryReport>,
    /// Slot migrations that are stalled or were aborted because their target is full.
    pub(crate) stalls: Vec<StallReport>,
    /// Replacements that begin once the maintenance window opens.
    pub(crate) postponed: Vec<Replacement>,
    /// Problems that block progress until time passes or the user acts.
    pub(crate) blockers: Vec<Blocker>,
    start_failures: Vec<StartFailure>,
    /// Current or upcoming problems that do not block progress.
    pub(crate) warnings: Vec<Blocker>,
    /// Descriptions of the work in progress, other than replacements.
    pub(crate) activities: Vec<String>,
    /// Notes on leftovers that disappear on their own or not at all. They do not trigger an early reconciliation.
    pub(crate) notes: Vec<String>,
}

/// A replacement that is in progress or due.
#[derive(Clone, Debug)]
pub(crate) struct Replacement {
    pub(crate) member: MemberId,
    pub(crate) spare: Option<MemberId>,
    pub(crate) reason: String,
    pub(crate) waiting_for: String,
}

/// Members that cannot start because of the same problem, which is reported only once.
#[derive(Debug)]
struct StartFailure {
    problem: PodProblem,
    members: Vec<String>,
    /// Its index in `Draft::blockers`.
    blocker: usize,
}

/// How many members a message lists by name. The rest are only counted.
const NAMED_MAX: usize = 3;

impl StartFailure {
    fn message(&self) -> String {
        let Self { problem: PodProblem { reason, message }, members, .. } = self;
        let named = members.iter().take(NAMED_MAX).cloned().collect::<Vec<_>>().join(", ");
        let more = match members.len().saturating_sub(NAMED_MAX) {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        format!("{named}{more} cannot start: {reason}: {message}")
    }
}

impl Draft {
    pub(crate) fn new(ring: Option<&Ring>) -> Self {
        Self {
            steps: Vec::new(),
            touched: BTreeSet::new(),
            next_serial: ring.map_or(MemberId(1), |ring| ring.next_serial),
            dismissed: BTreeSet::new(),
            placement_failed: BTreeSet::new(),
            failed_templates: BTreeMap::new(),
            lost_spares: BTreeMap::new(),
            replacing: Vec::new(),
            resizing: BTreeSet::new(),
            resizing_since: BTreeMap::new(),
            canary: None,
            stalls: Vec::new(),
            postponed: Vec::new(),
            blockers: Vec::new(),
            start_failures: Vec::new(),
            warnings: Vec::new(),
            activities: Vec::new(),
            notes: Vec::new(),
        }
    }

    pub(crate) fn step(&mut self, step: Step, why: impl Into<String>) {
        self.steps.push(PlannedStep { step, why: why.into() });
    }

    /// Whether a change of any shard is proposed.
    pub(super) fn changes_a_shard(&self) -> bool {
        !self.touched.is_empty()
    }

    pub(crate) fn creates(&self, id: MemberId) -> bool {
        self.steps.iter().any(|planned| matches!(&planned.step, Step::CreateMember(new) if new.member == id))
    }

    /// Proposes a change of a shard or of one of its members, unless another change of the shard is proposed already.
    pub(crate) fn propose_on(&mut self, shard: Option<ShardId>, command: Command, why: impl Into<String>) {
        if self.touched.insert(shard) {
            self.step(Step::Propose(command), why);
        }
    }

    /// Proposes a change that concerns two shards, unless either already has a proposed change. Returns whether it was
    /// proposed.
    pub(crate) fn propose_on_both(
        &mut self,
        one: ShardId,
        other: ShardId,
        command: Command,
        why: impl Into<String>,
    ) -> bool {
        let are_free = !self.touched.contains(&Some(other)) && self.touched.insert(Some(one));
        if are_free {
            self.touched.insert(Some(other));
            self.step(Step::Propose(command), why);
        }
        are_free
    }

    pub(crate) fn reserve(&mut self, wanted: ReserveMember, why: impl Into<String>) {
        let wanted = ReserveMember { if_next_serial: self.next_serial, ..wanted };
        self.next_serial = self.next_serial.next();
        self.step(Step::Propose(Command::ReserveMember(wanted)), why);
    }

    pub(crate) fn block(&mut self, reason: impl Into<String>, message: impl Into<String>) {
        let blocker = Blocker { reason: reason.into(), message: message.into() };
        if !self.blockers.contains(&blocker) {
            self.blockers.push(blocker);
        }
    }

    /// Reports that the member described by `name` cannot start.
    pub(crate) fn cannot_start(&mut self, name: String, problem: PodProblem) {
        let known = self.start_failures.iter().position(|it| it.problem == problem);
        let index = known.unwrap_or_else(|| {
            let reason = problem.reason.clone();
            let message = String::new();
            self.start_failures.push(StartFailure { problem, members: Vec::new(), blocker: self.blockers.len() });
            self.blockers.push(Blocker { reason, message });
            self.start_failures.len() - 1
        });
        let Some(it) = self.start_failures.get_mut(index).filter(|it| !it.members.contains(&name)) else { return };
        it.members.push(name);
        if let Some(blocker) = self.blockers.get_mut(it.blocker) {
            blocker.message = it.message();
        }
    }

    pub(crate) fn warn(&mut self, reason: &str, message: impl Into<String>) {
        self.warnings.push(Blocker { reason: reason.to_owned(), message: message.into() });
    }

    /// Whether no shard has two proposed changes. The witnesses count as one shard, and reservations change none.
    pub(crate) fn changes_each_shard_once(&self, ring: &Ring) -> bool {
        let mut changed = BTreeSet::new();
        self.commands().flat_map(|command| changed_shards(ring, command)).all(|shard| changed.insert(shard))
    }

    /// Whether the reservations take the ring's next serials, in order and without a gap.
    pub(crate) fn reserves_in_order(&self, ring: &Ring) -> bool {
        let reserved = self.commands().filter_map(|command| match command {
            Command::ReserveMember(wanted) => Some(wanted.if_next_serial),
            _ => None,
        });
        let next_serials = std::iter::successors(Some(ring.next_serial), |serial| Some(serial.next()));
        reserved.zip(next_serials).all(|(reserved, next)| reserved == next)
    }

    fn commands(&self) -> impl Iterator<Item = &Command> {
        self.steps.iter().filter_map(|planned| match &planned.step {
            Step::Propose(command) => Some(command),
            _ => None,
        })
    }

    pub(crate) fn is_busy(&self) -> bool {
        !(self.steps.is_empty() && self.replacing.is_empty() && self.activities.is_empty())
    }
}

/// The shards that a command of the planner changes. `None` stands for the witnesses.
fn changed_shards(ring: &Ring, command: &Command) -> Vec<Option<ShardId>> {
    let of_member = |id| ring.members.get(&id).map(|member| member.shard).into_iter().collect();
    match *command {
        Command::Place { member, .. } | Command::Retire { member, .. } | Command::Forget { member, .. } => {
            of_member(member)
        }
        Command::Leave(process) | Command::Stay(process) | Command::Gone(process) => of_member(process.member),
        Command::Shard { shard, .. } | Command::FoundShard { shard, .. } | Command::DissolveShard { shard, .. } => {
            vec![Some(shard)]
        }
        Command::MoveSlots { from, to, .. } => vec![Some(from), Some(to)],
        Command::AbortMove { slots } => {
            let aborted = ring.moves.iter().filter(|moved| moved.slots == slots);
            aborted.flat_map(|moved| [Some(moved.from), Some(moved.to)]).collect()
        }
        _ => Vec::new(),
    }
}
