//! An exhaustive, bounded search of the states of a shard with two members and disks. It checks "Disks" in
//! `docs/internals/protocol.md`.
//!
//! This is a model of the rules, and shares no code with their implementation. It simplifies what the other searches
//! cover: members learn the ring at once, leases end with their process, and replication with its acknowledgement is
//! one step. Syncs, sync reports and the leader's proposal can be delayed arbitrarily.
//!
//! `RINGMASTER_BOUNDS="writes crashes lost-disks removals"` sets larger bounds.

use ringmaster_ring::{Rule, SyncMode};

/// A set of writes or of boot IDs, one bit each. A log is a set of writes too, because writes are numbered in order.
type Bits = u8;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Disk {
    log: Bits,
    /// The boot IDs of the processes for which the disk holds a full copy.
    boots: Bits,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Member {
    is_alive: bool,
    /// The current process's boot ID, as a single bit.
    boot: Bits,
    /// The boot ID that the in-sync set lists for this member, if any.
    in_sync: Bits,
    is_given_up: bool,
    log: Bits,
    disk: Disk,
    claim: Disk,
    /// The files hold discarded data, and have not been deleted yet.
    is_outdated: bool,
    /// The data came from a full sync, and none of it is on disk yet.
    needs_snapshot: bool,
    /// A sync report that has not been delivered yet, and whether it refers to discarded data.
    report: Option<(Bits, bool)>,
    synced: Option<Bits>,
    /// The last acknowledgement that the primary received in this epoch: the acknowledged log and the synced log.
    acked: Option<(Bits, Option<Bits>)>,
    /// For the invariant checks: the writes that this disk must keep, and whether the disk was lost.
    must_keep: Bits,
    was_lost: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    members: [Member; 2],
    primary: usize,
    /// The writes that a replica must hold before it joins.
    mark: Bits,
    /// The first write of the last epoch that started empty.
    empty_since: Bits,
    /// The leader's proposal: which member begins the next epoch, and whether it recovers from its disk.
    proposal: Option<(usize, bool)>,
    /// The record that imported slots which have not been taken yet.
    import: Bits,
    write_count: u8,
    /// For the invariant checks: the writes acknowledged to clients, and those that an empty start has invalidated.
    confirmed: Bits,
    void: Bits,
    /// The remaining budget for each kind of fault.
    crashes: u8,
    lost_disks: u8,
    removals: u8,
}

struct Model {
    sync: SyncMode,
    writes: u8,
    without: Option<Rule>,
}

type Steps = Vec<(&'static str, usize, State)>;

fn has(log: Bits, writes: Bits) -> bool {
    writes & !log == 0
}

/// A later write has the same or a later epoch, so the last write decides which of two logs is more advanced.
fn is_prefix(log: Bits, of: Bits) -> bool {
    let below = log.checked_ilog2().map_or(0, |last| (2 << last) - 1);
    of & below == log
}

impl Member {
    fn lives_in_sync(&self) -> bool {
        self.is_alive && self.in_sync == self.boot
    }

    /// Whether the ring has no proof that the process in the in-sync set is gone.
    fn may_live(&self) -> bool {
        self.in_sync == self.boot && !self.is_given_up
    }
}

impl State {
    /// Any change to the shard invalidates the leader's pending proposal.
    fn raise_version(&mut self) {
        self.proposal = None;
    }

    fn begin_epoch(&mut self, primary: usize) {
        self.raise_version();
        (self.primary, self.mark, self.import) = (primary, self.members[primary].log, 0);
        self.members.iter_mut().for_each(|member| member.acked = None);
    }
}

impl Model {
    fn holds(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn ackable(&self, member: &Member, rule: Rule) -> Bits {
        let syncs_first = self.sync == SyncMode::Always && self.holds(rule);
        if syncs_first { member.log & member.synced.unwrap_or(0) } else { member.log }
    }

    fn may_change(&self, member: &Member) -> bool {
        let may_count = member.in_sync != 0 && member.in_sync != member.boot && member.claim.boots != 0;
        member.is_alive && (!may_count || !self.holds(Rule::DiskStandsInSet))
    }

    fn is_eligible(&self, state: &State, index: usize) -> bool {
        let member = &state.members[index];
        let Disk { log, boots } = member.claim;
        let is_named = boots & member.in_sync != 0 || (boots != 0 && !self.holds(Rule::DiskNamesBoot));
        let is_void = log != 0 && log < state.empty_since && self.holds(Rule::EmptyVoidsDisks);
        is_named && !is_void && member.in_sync != member.boot && !member.is_given_up
    }

    fn discard(member: &mut Member) {
        (member.log, member.synced, member.is_outdated) = (0, None, true);
        member.report = member.report.map(|(log, _)| (log, true));
    }

    /// Adds the possible steps of the primary and its replica.
    fn serve(&self, state: &State, steps: &mut Steps) {
        let p = state.primary;
        let r = 1 - state.primary;
        let primary = state.members[p];
        let replica = state.members[r];
        let mut step = |name, change: &dyn Fn(&mut State)| {
            let mut next = *state;
            change(&mut next);
            steps.push((name, p, next));
        };
        if !primary.lives_in_sync() {
            if replica.lives_in_sync() {
                step("fail over from", &|next| next.begin_epoch(r));
            }
            return;
        }
        if state.write_count < self.writes {
            let write = 1 << state.write_count;
            step("write", &|next| {
                (next.members[p].log, next.write_count) = (primary.log | write, state.write_count + 1)
            });
            if state.write_count == 0 {
                step("import", &|next| (next.members[p].log, next.write_count, next.import) = (write, 1, write));
            }
        }
        let (acked, on_disk) = match replica.in_sync {
            0 => (Bits::MAX, Some(Bits::MAX)),
            _ => replica.acked.filter(|_| replica.in_sync == replica.boot).unwrap_or((0, None)),
        };
        // An import stands for data that another shard acknowledged long ago. This shard confirms it to clients only
        // after `TakeSlots`.
        let committed = acked & self.ackable(&primary, Rule::CommitFollowsSync);
        let answered = committed & !(state.import | state.void);
        step("answer", &|next| (next.confirmed, next.mark) = (state.confirmed | answered, state.mark | committed));
        let are_on_disks = [on_disk, primary.synced].iter().all(|disk| has(disk.unwrap_or(0), state.import));
        if state.import != 0 && has(acked, state.import) && (are_on_disks || !self.holds(Rule::TakeNeedsDisks)) {
            step("take", &|next| {
                (next.confirmed, next.mark, next.import) =
                    (state.confirmed | state.import, state.mark | state.import, 0);
                next.members.iter_mut().for_each(|member| member.must_keep |= state.import);
                next.raise_version();
            });
        }
        let fits = is_prefix(replica.log, primary.log);
        if self.may_change(&replica) && (fits || replica.in_sync == 0) {
            for is_full_sync in
                [false, true].into_iter().filter(|is_full_sync| if *is_full_sync { replica.in_sync == 0 } else { fits })
            {
                step(if is_full_sync { "full sync from" } else { "replicate from" }, &|next| {
                    let replica = &mut next.members[r];
                    if is_full_sync {
                        Self::discard(replica);
                        replica.needs_snapshot = true;
                    }
                    replica.log = primary.log;
                    replica.acked = Some((self.ackable(replica, Rule::AcksFollowSync), replica.synced));
                });
            }
        }
        if replica.in_sync != 0 && (!replica.may_live() || state.removals > 0) {
            step("remove the replica of", &|next| {
                next.removals -= u8::from(replica.may_live());
                (next.members[r].in_sync, next.members[r].must_keep) = (0, 0);
                next.raise_version();
            });
        }
        let has_caught_up = |(_, disk): (Bits, Option<Bits>)| {
            let is_on_disk = disk.is_some_and(|disk| has(disk, state.mark));
            has(replica.log, state.mark) && (is_on_disk || !self.holds(Rule::AdditionNeedsDisk))
        };
        if replica.in_sync == 0 && replica.is_alive && replica.acked.is_some_and(has_caught_up) {
            step("add the replica of", &|next| {
                (next.members[r].in_sync, next.members[r].was_lost) = (replica.boot, false);
                next.raise_version();
            });
        }
    }

    /// Adds the possible events of one member and its disk.
    fn member_steps(&self, state: &State, index: usize, steps: &mut Steps) {
        let member = state.members[index];
        let mut step = |name, change: &dyn Fn(&mut Member), spend: &dyn Fn(&mut State)| {
            let mut next = *state;
            change(&mut next.members[index]);
            spend(&mut next);
            let claim = |state: &State| self.is_eligible(state, index).then_some(state.members[index].boot);
            if claim(state) != claim(&next) && self.holds(Rule::DisksRaiseVersion) {
                next.raise_version();
            }
            steps.push((name, index, next));
        };
        if !member.is_alive {
            let restart = |next: &mut Member| {
                (next.is_alive, next.is_given_up, next.boot, next.acked) = (true, false, member.boot << 1, None);
                (next.log, next.claim) = (member.disk.log, member.disk);
                next.disk.boots |= next.boot;
            };
            // A proposal that names the former process is refused.
            step("restart", &restart, &|next| next.proposal = state.proposal.filter(|(on, _)| *on != index));
            step("give up", &|next| next.is_given_up = true, &|_| {});
            if state.lost_disks > 0 {
                let lose = |next: &mut Member| (next.disk, next.was_lost) = (Disk::default(), true);
                step("lose the disk of", &lose, &|next| next.lost_disks -= 1);
            }
            return;
        }
        if state.crashes > 0 {
            let crash = |next: &mut Member| {
                (next.is_alive, next.log, next.synced, next.report, next.is_outdated) = (false, 0, None, None, false);
                next.needs_snapshot = false;
            };
            step("cut the power of", &crash, &|next| next.crashes -= 1);
        }
        if self.may_change(&member) && member.is_outdated {
            step("delete the files of", &|next| (next.disk, next.is_outdated) = (Disk::default(), false), &|_| {});
        } else if self.may_change(&member) && member.report.is_none() && member.synced != Some(member.log) {
            let sync = |next: &mut Member| {
                (next.disk, next.report) = (Disk { log: member.log, boots: member.boot }, Some((member.log, false)));
                next.needs_snapshot = false;
            };
            step("sync", &sync, &|_| {});
        }
        if let Some((log, is_old)) = member.report {
            let synced = if is_old && self.holds(Rule::SyncNamesLineage) { member.synced } else { Some(log) };
            step("receive the sync report of", &|next| (next.report, next.synced) = (None, synced), &|_| {});
        }
        // A healthy disk syncs within two seconds, but writing a snapshot may take arbitrarily long.
        let keeps_up =
            !member.is_outdated && (member.needs_snapshot || (member.disk.boots != 0 && member.disk.log == member.log));
        if self.sync == SyncMode::EverySecond && member.lives_in_sync() && keeps_up {
            step("two seconds pass for", &|next| next.must_keep = state.confirmed, &|_| {});
        }
    }

    /// Adds the leader's possible decisions for a shard that has no live in-sync process.
    fn lead(&self, state: &State, steps: &mut Steps) {
        if state.proposal.is_some() || state.members.iter().any(Member::lives_in_sync) {
            return;
        }
        let all_are_gone = !state.members.iter().any(Member::may_live);
        let counting = || (0..2).filter(|index| self.is_eligible(state, *index));
        let greatest = counting().map(|index| state.members[index].claim.log).max();
        for index in (0..2).filter(|index| state.members[*index].is_alive) {
            let is_greatest =
                Some(state.members[index].claim.log) == greatest || !self.holds(Rule::RecoveryTakesGreatest);
            let is_best = is_greatest && (all_are_gone || !self.holds(Rule::RecoveryWaitsForAll));
            if self.is_eligible(state, index) && (self.sync == SyncMode::Always || is_best) {
                steps.push(("decide to recover on", index, State { proposal: Some((index, true)), ..*state }));
            } else if all_are_gone && greatest.is_none() {
                steps.push(("decide to start empty on", index, State { proposal: Some((index, false)), ..*state }));
            }
        }
    }

    /// The state after the leader's proposal commits, or the invariant that it violates.
    fn commit(&self, state: &State, on: usize, from_disk: bool) -> Result<State, &'static str> {
        let kept = if from_disk { state.members[on].claim.log } else { 0 };
        for member in state.members.iter().filter(|member| member.in_sync != 0) {
            let must_keep =
                if self.sync == SyncMode::Always { state.confirmed } else { member.must_keep & state.confirmed };
            if !member.was_lost && !member.is_given_up && !has(kept, must_keep) {
                return Err("lost write");
            }
        }
        if from_disk && self.sync == SyncMode::Always && !has(kept, state.confirmed) {
            return Err("lost write");
        }
        if kept & state.void != 0 {
            return Err("void write is back");
        }
        let mut next = State { confirmed: state.confirmed & kept, ..*state };
        if !from_disk {
            (next.empty_since, next.void) = (1 << state.write_count, (1 << state.write_count) - 1);
            next.members[on].needs_snapshot = false;
            if next.members[on].log != 0 {
                Self::discard(&mut next.members[on]);
            }
        }
        next.members.iter_mut().for_each(|member| (member.in_sync, member.must_keep) = (0, 0));
        let member = &mut next.members[on];
        (member.in_sync, member.must_keep) = (member.boot, next.confirmed);
        member.was_lost &= !member.is_alive;
        next.begin_epoch(on);
        next.mark = kept;
        Ok(next)
    }

    /// Returns the number of reachable states, or the shortest path to a violation.
    fn search(&self, [crashes, lost_disks, removals]: [u8; 3]) -> Result<usize, String> {
        let disk = Disk { log: 0, boots: 1 };
        let member = Member { is_alive: true, boot: 1, in_sync: 1, disk, synced: Some(0), ..Member::default() };
        let first = State { members: [member; 2], crashes, lost_disks, removals, ..State::default() };
        let mut found = vec![(first, 0, "", 0)];
        #[allow(clippy::disallowed_types, reason = "it is never iterated, so its random seed decides nothing")]
        let mut seen = std::collections::HashSet::from([first]);
        let mut steps = Steps::new();
        let mut at = 0;
        while let Some((state, ..)) = found.get(at).copied() {
            let primary = &state.members[state.primary];
            let mut failure = (primary.lives_in_sync() && !has(primary.log, state.confirmed)).then_some("lost write");
            self.serve(&state, &mut steps);
            (0..2).for_each(|index| self.member_steps(&state, index, &mut steps));
            self.lead(&state, &mut steps);
            match state.proposal.map(|(on, from_disk)| (on, self.commit(&state, on, from_disk))) {
                Some((on, Ok(next))) => steps.push(("commit for", on, next)),
                Some((_, Err(what))) => failure = Some(what),
                None => {}
            }
            if let Some(what) = failure {
                let path = std::iter::successors(Some(at), |at| Some(found[*at].1)).take_while(|at| *at != 0);
                let mut path: Vec<String> = path.map(|at| format!("{} {}", found[at].2, found[at].3)).collect();
                path.reverse();
                return Err(format!("{what}: {}", path.join(", ")));
            }
            let new = steps.drain(..).filter(|(_, _, next)| *next != state && seen.insert(*next));
            found.extend(new.map(|(name, index, next)| (next, at, name, index)));
            at += 1;
        }
        Ok(found.len())
    }
}

/// The bounds for the searches that disable one rule each. With all rules enabled, they are searched exhaustively.
const WITH_ONE_WRITE: [u8; 3] = [2, 1, 1];

/// The limits on writes, crashes, lost disks and removals of a live replica.
fn bounds() -> Vec<[u8; 4]> {
    let [crashes, lost_disks, removals] = WITH_ONE_WRITE;
    match std::env::var("RINGMASTER_BOUNDS") {
        Ok(text) => {
            let numbers: Vec<u8> = text.split(' ').map(|number| number.parse().unwrap()).collect();
            vec![numbers.try_into().unwrap()]
        }
        // Two power cuts of both members; and one power cut after writes that may still be unsynced.
        Err(_) => vec![[1, 4, 0, 0], [2, 2, 1, 0], [1, crashes, lost_disks, removals]],
    }
}

#[test]
fn no_state_loses_more_than_its_mode_allows() {
    for sync in [SyncMode::Always, SyncMode::EverySecond] {
        for [writes, rest @ ..] in bounds().into_iter().step_by(crate::SEARCH_DIVISOR as usize) {
            let states = Model { sync, writes, without: None }.search(rest);
            println!("{sync:?}, {writes} {rest:?}: {states:?}");
            assert!(states.as_ref().is_ok_and(|states| *states > 1_000), "{sync:?}, {writes} {rest:?}: {states:?}");
        }
    }
}

#[test]
fn each_rule_is_needed() {
    for rule in Rule::OF_DISKS {
        let is_of_always = matches!(rule, Rule::AcksFollowSync | Rule::CommitFollowsSync | Rule::DiskNamesBoot);
        let sync = if is_of_always { SyncMode::Always } else { SyncMode::EverySecond };
        let failure = Model { sync, writes: 1, without: Some(rule) }.search(WITH_ONE_WRITE);
        println!("without {rule:?}: {failure:?}");
        assert!(failure.is_err(), "nothing goes wrong without {rule:?}");
    }
}
