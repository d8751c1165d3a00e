//! A plan while it is made: its steps, what it waits for, and what is wrong.

use std::collections::{BTreeMap, BTreeSet};

use ringmaster_ring::{Command, MemberId, ReserveMember, Ring, ShardId};

use super::{Note, Step};
use crate::Timestamp;
use crate::crd::{CanaryReport, StallReport};
use crate::observed::PodProblem;

#[derive(Debug)]
pub(super) struct Draft {
    pub(super) steps: Vec<Note>,
    /// Shards about which a change is proposed; none stands for witnesses. A second change would name versions that the
    /// first one raises, and is left to the next plan.
    touched: BTreeSet<Option<ShardId>>,
    next_serial: MemberId,
    /// Members that go without a replacement: spares that are taken back, and copies beyond what is wanted.
    pub(super) dismissed: BTreeSet<MemberId>,
    /// Members for which no better place was found.
    pub(super) sought_in_vain: BTreeSet<MemberId>,
    /// For a member whose spare did not start: what the spare was made from.
    pub(super) failed_templates: BTreeMap<MemberId, String>,
    /// For a member whose spare was lost or did not start: the node of the spare.
    pub(super) lost_spares: BTreeMap<MemberId, String>,
    pub(super) replacing: Vec<Replacing>,
    /// Members that get more memory instead of a spare.
    pub(super) resizing: BTreeSet<MemberId>,
    /// Since when that has been tried, also where it was given up.
    pub(super) resizing_since: BTreeMap<MemberId, Timestamp>,
    pub(super) canary: Option<CanaryReport>,
    /// Moves whose target is full, and those that were given up for that.
    pub(super) stalls: Vec<StallReport>,
    /// Replacements that begin once the maintenance window opens.
    pub(super) postponed: Vec<Replacing>,
    /// What keeps the plan from going on until time passes or a person acts.
    pub(super) blockers: Vec<Blocker>,
    not_starting: Vec<NotStarting>,
    /// What is wrong, or soon will be, and keeps nothing from going on.
    pub(super) warnings: Vec<Blocker>,
    /// What is under way without being a replacement.
    pub(super) doing: Vec<String>,
    /// What is left over and goes by itself, or not at all: no reason to plan again soon.
    pub(super) leftovers: Vec<String>,
}

/// A replacement that is under way or due.
#[derive(Clone, Debug)]
pub(super) struct Replacing {
    pub(super) member: MemberId,
    pub(super) spare: Option<MemberId>,
    pub(super) reason: String,
    pub(super) waiting_for: String,
}

/// Members that the same problem keeps from starting. People are told of it once.
#[derive(Debug)]
struct NotStarting {
    problem: PodProblem,
    members: Vec<String>,
    /// Where it stands among the blockers.
    blocker: usize,
}

/// So many members are named, and the others counted.
const NAMED_MAX: usize = 3;

impl NotStarting {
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

/// What keeps a plan from going on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blocker {
    /// One CamelCase word, as conditions have it.
    pub reason: String,
    pub message: String,
}

impl Draft {
    pub(super) fn new(ring: Option<&Ring>) -> Self {
        Self {
            steps: Vec::new(),
            touched: BTreeSet::new(),
            next_serial: ring.map_or(MemberId(1), |ring| ring.next_serial),
            dismissed: BTreeSet::new(),
            sought_in_vain: BTreeSet::new(),
            failed_templates: BTreeMap::new(),
            lost_spares: BTreeMap::new(),
            replacing: Vec::new(),
            resizing: BTreeSet::new(),
            resizing_since: BTreeMap::new(),
            canary: None,
            stalls: Vec::new(),
            postponed: Vec::new(),
            blockers: Vec::new(),
            not_starting: Vec::new(),
            warnings: Vec::new(),
            doing: Vec::new(),
            leftovers: Vec::new(),
        }
    }

    pub(super) fn step(&mut self, step: Step, why: impl Into<String>) {
        self.steps.push(Note { step, why: why.into() });
    }

    /// Proposes a change of a shard or of one of its members, unless another change of the shard is proposed already.
    pub(super) fn propose_on(&mut self, shard: Option<ShardId>, command: Command, why: impl Into<String>) {
        if self.touched.insert(shard) {
            self.step(Step::Propose(command), why);
        }
    }

    /// Proposes a change that concerns two shards, unless another change of one of them is proposed already. Says whether it did.
    pub(super) fn propose_on_both(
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

    pub(super) fn reserve(&mut self, wanted: ReserveMember, why: impl Into<String>) {
        let wanted = ReserveMember { if_next_serial: self.next_serial, ..wanted };
        self.next_serial = self.next_serial.next();
        self.step(Step::Propose(Command::ReserveMember(wanted)), why);
    }

    pub(super) fn block(&mut self, reason: impl Into<String>, message: impl Into<String>) {
        let blocker = Blocker { reason: reason.into(), message: message.into() };
        if !self.blockers.contains(&blocker) {
            self.blockers.push(blocker);
        }
    }

    /// Tells that a member cannot start. `who` names it.
    pub(super) fn cannot_start(&mut self, who: String, problem: PodProblem) {
        let known = self.not_starting.iter().position(|it| it.problem == problem);
        let index = known.unwrap_or_else(|| {
            let (reason, message) = (problem.reason.clone(), String::new());
            self.not_starting.push(NotStarting { problem, members: Vec::new(), blocker: self.blockers.len() });
            self.blockers.push(Blocker { reason, message });
            self.not_starting.len() - 1
        });
        let Some(it) = self.not_starting.get_mut(index).filter(|it| !it.members.contains(&who)) else { return };
        it.members.push(who);
        if let Some(blocker) = self.blockers.get_mut(it.blocker) {
            blocker.message = it.message();
        }
    }

    pub(super) fn warn(&mut self, reason: &str, message: impl Into<String>) {
        self.warnings.push(Blocker { reason: reason.to_owned(), message: message.into() });
    }

    /// Leaves everything as it is but the users: a password that has leaked cannot wait. What the next plan would be told of steps that are not taken is dropped with them.
    pub(super) fn pause(&mut self) {
        self.steps.retain(|note| matches!(note.step, Step::Propose(Command::Users(_))));
        self.doing.clear();
        self.sought_in_vain.clear();
        self.failed_templates.clear();
        self.lost_spares.clear();
        self.resizing_since.clear();
        self.postponed.append(&mut self.replacing);
        for replacing in &mut self.postponed {
            "maintenance.paused to be unset".clone_into(&mut replacing.waiting_for);
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        !(self.steps.is_empty() && self.replacing.is_empty() && self.doing.is_empty())
    }
}
