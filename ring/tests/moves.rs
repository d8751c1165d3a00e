//! Tests of slot migration, and of creating and removing shards: one for each rule, and a randomized test of the
//! invariants.

use std::collections::{BTreeMap, BTreeSet};

use ringmaster_ring::*;

const FIRST: ShardId = ShardId(0);
const SECOND: ShardId = ShardId(1);
const THIRD: ShardId = ShardId(2);
/// The first level with slot migration.
const LEVEL: FeatureLevel = Feature::SlotMoves.level();

fn slots(first: u16, last: u16) -> SlotRange {
    SlotRange::new(first, last).unwrap()
}

fn presence(member: u32, boot: u64, level: FeatureLevel) -> Presence {
    let address = Address { host: format!("10.0.0.{member}"), client_port: 1, peer_port: 2, http_port: 3 };
    Presence { boot: BootId(boot), voter: VoterId(member.into()), address, feature_level: level, pod: None, disk: None }
}

fn holder(member: u32) -> Holder {
    Holder { member: MemberId(member), boot: BootId(1) }
}

/// Two shards with `copies` members each. The first has members 0, 2, … and the slots up to 8191.
fn two_shards(copies: u16, level: FeatureLevel) -> Ring {
    let founder = |member: u32| FoundingMember {
        shard: Some(ShardId((member % 2) as u16)),
        template: String::new(),
        placement: Placement::default(),
        presence: presence(member, 1, level),
    };
    let members = 2 * u32::from(copies);
    let ranges = SlotRange::split(2).into_iter().map(|range| vec![range]);
    let formation = Formation {
        cluster: ClusterUuid(7),
        generation: Generation(1),
        settings: Settings { copies, ..Settings::default() },
        next_serial: MemberId(members),
        users: BTreeMap::new(),
        members: (0..members).map(|member| (MemberId(member), founder(member))).collect(),
        shards: [FIRST, SECOND].into_iter().zip(ranges).collect(),
    };
    Ring::form(&formation).unwrap()
}

fn ring() -> Ring {
    two_shards(1, LEVEL)
}

fn after(ring: &Ring, commands: &[Command]) -> Ring {
    commands.iter().fold(ring.clone(), |ring, command| {
        let next = ring.apply(command).unwrap_or_else(|rejection| panic!("{command:?}: {rejection}"));
        next.check().unwrap();
        next
    })
}

fn begin(range: SlotRange) -> Command {
    Command::MoveSlots { slots: range, from: FIRST, to: SECOND }
}

fn take(ring: &Ring, range: SlotRange, from: ShardId, to: ShardId) -> Command {
    Command::TakeSlots { slots: range, from: ring.condition(from).unwrap(), to: ring.condition(to).unwrap() }
}

fn reserve(ring: &Ring, shard: ShardId) -> Command {
    let if_next_serial = ring.next_serial;
    let template = String::new();
    Command::ReserveMember(ReserveMember { if_next_serial, shard: Some(shard), template, replaces: None, reason: None })
}

fn versions(ring: &Ring) -> [u64; 2] {
    [FIRST, SECOND].map(|id| ring.shards[&id].version.0)
}

/// Adds a member that is reserved for the third shard and has announced itself.
fn with_spare_for_third(ring: &Ring) -> (Ring, Holder) {
    let member = ring.next_serial;
    let announce = Command::Announce { member, if_version: Version(1), presence: presence(member.0, 1, LEVEL) };
    (after(ring, &[reserve(ring, THIRD), announce]), holder(member.0))
}

#[test]
fn taking_slots_gives_them_to_the_target_and_ends_the_move() {
    let moving = after(&ring(), &[begin(slots(100, 199))]);
    assert_eq!(moving.moves, [SlotMove { slots: slots(100, 199), from: FIRST, to: SECOND, begun: moving.epoch }]);
    assert_eq!(moving.shards[&FIRST].slots, ring().shards[&FIRST].slots, "they stay until they are taken");
    let moved = after(&moving, &[take(&moving, slots(100, 199), FIRST, SECOND)]);
    assert_eq!(moved.moves, []);
    assert_eq!(moved.shards[&FIRST].slots, [slots(0, 99), slots(200, 8191)]);
    assert_eq!(moved.shards[&SECOND].slots, [slots(100, 199), slots(8192, 16_383)]);
}

#[test]
fn a_shard_remembers_the_slots_that_left_it_until_they_return() {
    let moved = |ring: &Ring, slots, from, to| {
        let begun = after(ring, &[Command::MoveSlots { slots, from, to }]);
        after(&begun, &[take(&begun, slots, from, to)])
    };
    let left = moved(&two_shards(1, Feature::FormerSlots.level()), slots(0, 99), FIRST, SECOND);
    let returned = moved(&left, slots(0, 9), SECOND, FIRST);
    assert_eq!(returned.shards[&FIRST].former_slots, [slots(10, 99)]);
    assert_eq!(returned.shards[&SECOND].former_slots, [slots(0, 9)]);
    assert_eq!(moved(&ring(), slots(0, 99), FIRST, SECOND).shards[&FIRST].former_slots, []);
}

#[test]
fn each_step_of_a_move_raises_the_versions_of_both_shards() {
    let range = slots(0, 9);
    let before = ring();
    let begun = after(&before, &[begin(range)]);
    let again = after(&begun, &[begin(range)]);
    let aborted = after(&again, &[Command::AbortMove { slots: range }]);
    let taken = after(&again, &[take(&again, range, FIRST, SECOND)]);
    for (from, to) in [(&before, &begun), (&begun, &again), (&again, &aborted), (&again, &taken)] {
        assert_eq!(versions(to), versions(from).map(|version| version + 1));
    }
    assert_eq!(again.moves, begun.moves, "to begin a move again is not another move");
    assert_eq!((aborted.moves, &aborted.shards[&FIRST].slots), (vec![], &before.shards[&FIRST].slots));
}

#[test]
fn slots_are_taken_only_if_both_shards_are_as_they_were() {
    let range = slots(0, 9);
    let moving = after(&two_shards(2, LEVEL), &[begin(range)]);
    let decided = take(&moving, range, FIRST, SECOND);
    for (shard, replica) in [(FIRST, 2), (SECOND, 3)] {
        let change = |change| Command::on_shard(&moving, shard, change).unwrap();
        let other = after(&moving, &[change(ShardChange::Add(holder(replica)))]);
        assert!(matches!(other.apply(&decided), Err(Rejection::StaleVersion { .. })), "{shard} has another version");
        let handed_over = after(&moving, &[change(ShardChange::Handover { to: holder(replica) })]);
        assert!(matches!(handed_over.apply(&decided), Err(Rejection::StaleEpoch { .. })), "{shard} has another epoch");
    }
    assert!(moving.apply(&decided).is_ok());
}

#[test]
fn slots_are_taken_only_by_a_shard_with_all_of_its_copies_alive() {
    let range = slots(0, 9);
    let moving = after(&two_shards(2, LEVEL), &[begin(range)]);
    let too_few = Err(Rejection::TooFewCopies { shard: SECOND, left: 1, wanted: 2 });
    let gone = after(&moving, &[Command::Gone(holder(3))]);
    assert_eq!(gone.apply(&take(&gone, range, FIRST, SECOND)), too_few, "one is known to be gone");
    let removal = Command::on_shard(&moving, SECOND, ShardChange::Remove(holder(3))).unwrap();
    let removed = after(&moving, &[removal]);
    assert_eq!(removed.apply(&take(&removed, range, FIRST, SECOND)), too_few);
}

#[test]
fn only_slots_of_the_source_that_are_in_no_other_move_can_begin_to_move() {
    let moving = after(&ring(), &[begin(slots(100, 199))]);
    let refusal = |slots, from, to| moving.apply(&Command::MoveSlots { slots, from, to }).unwrap_err();
    let owned = slots(0, 9);
    let foreign = slots(8000, 8200);
    assert_eq!(refusal(foreign, FIRST, SECOND), Rejection::NotOwner { shard: FIRST, slots: foreign });
    assert_eq!(refusal(owned, FIRST, FIRST), Rejection::MoveToSelf { shard: FIRST });
    assert_eq!(refusal(owned, FIRST, THIRD), Rejection::UnknownShard { shard: THIRD });
    for overlapping in [slots(50, 100), slots(199, 199), slots(0, 8191), slots(120, 130)] {
        assert_eq!(refusal(overlapping, FIRST, SECOND), Rejection::SlotsMove { slots: overlapping });
    }
    let backwards = SlotRange { first: slots(9, 9).first, last: slots(3, 3).last };
    assert_eq!(refusal(backwards, FIRST, SECOND), Rejection::NotOwner { shard: FIRST, slots: backwards });
    // Two slot migrations at once, also in opposite directions.
    let back = Command::MoveSlots { slots: slots(9000, 9001), from: SECOND, to: FIRST };
    assert_eq!(after(&moving, &[begin(owned), back]).moves.len(), 3);
}

#[test]
fn only_a_whole_move_can_be_aborted_or_taken() {
    let moving = after(&ring(), &[begin(slots(100, 199))]);
    let part = slots(100, 150);
    let no_move = Err(Rejection::NoMove { slots: part });
    assert_eq!(moving.apply(&Command::AbortMove { slots: part }), no_move);
    assert_eq!(moving.apply(&take(&moving, part, FIRST, SECOND)), no_move);
    let range = slots(100, 199);
    assert_eq!(moving.apply(&take(&moving, range, SECOND, FIRST)), Err(Rejection::NoMove { slots: range }));
}

#[test]
fn a_shard_is_founded_empty_on_one_member_and_dissolved_when_it_owns_nothing() {
    let (reserved, on) = with_spare_for_third(&ring());
    let founded = after(&reserved, &[Command::FoundShard { shard: THIRD, on }]);
    let third = &founded.shards[&THIRD];
    assert_eq!((third.primary, third.epoch, third.slots.len()), (on, ShardEpoch(1), 0));
    assert_eq!(third.in_sync, BTreeMap::from([(on.member, on.boot)]));
    let again = founded.apply(&Command::FoundShard { shard: THIRD, on });
    assert_eq!(again, Err(Rejection::ShardExists { shard: THIRD }));

    let end = |ring: &Ring, shard| {
        let now = ring.condition(shard).unwrap();
        Command::DissolveShard { shard, if_epoch: now.epoch, if_version: now.version }
    };
    let in_use = |shard| Err(Rejection::ShardInUse { shard });
    assert_eq!(founded.apply(&end(&founded, FIRST)), in_use(FIRST));
    let coming = after(&founded, &[Command::MoveSlots { slots: slots(0, 9), from: FIRST, to: THIRD }]);
    assert_eq!(coming.apply(&end(&coming, THIRD)), in_use(THIRD), "slots are on their way");
    assert!(matches!(coming.apply(&end(&founded, THIRD)), Err(Rejection::StaleVersion { .. })));

    let voting = founded.with_voters(BTreeSet::from([VoterId(on.member.0.into())]));
    assert_eq!(voting.apply(&end(&voting, THIRD)), Err(Rejection::IsVoter { member: on.member }));

    let ended = after(&founded, &[end(&founded, THIRD)]);
    assert!(!ended.shards.contains_key(&THIRD) && !ended.members[&on.member].is_active());
    assert_eq!(ended.next_shard(), ShardId(3), "its epochs would start again");
    assert_eq!(ended.apply(&reserve(&ended, THIRD)), Err(Rejection::UnknownShard { shard: THIRD }));
    assert_eq!(ended.apply(&Command::FoundShard { shard: THIRD, on }), Err(Rejection::Retired { member: on.member }));
}

#[test]
fn members_are_reserved_only_for_the_next_shard_and_can_be_retired_before_it_is_founded() {
    let unknown = |shard| Err(Rejection::UnknownShard { shard });
    let before = ring();
    assert_eq!(before.apply(&reserve(&before, ShardId(3))), unknown(ShardId(3)));
    let (reserved, first) = with_spare_for_third(&before);
    let both = after(&reserved, &[reserve(&reserved, THIRD)]);
    assert_eq!(both.next_shard(), ShardId(3));
    let second = MemberId(first.member.0 + 1);
    let not_there = Command::FoundShard { shard: THIRD, on: Holder { member: second, boot: BootId(1) } };
    assert!(matches!(both.apply(&not_there), Err(Rejection::StaleBoot { .. })), "its process was never seen");
    let retire = |ring: &Ring, member| Command::Retire { member, if_version: ring.members[&member].version };
    let none = after(&both, &[retire(&both, first.member), retire(&both, second)]);
    assert_eq!(none.apply(&reserve(&none, THIRD)), unknown(THIRD), "what never began is given up with its number");
    assert!(none.apply(&reserve(&none, ShardId(3))).is_ok());
}

#[test]
fn a_shard_without_slots_has_none_to_lose() {
    let (reserved, on) = with_spare_for_third(&ring());
    let founded = after(&reserved, &[Command::FoundShard { shard: THIRD, on }]);
    for (shard, member, losses) in [(THIRD, on.member, 0), (FIRST, MemberId(0), 1)] {
        let if_version = founded.members[&member].version;
        let again = presence(member.0, 2, LEVEL);
        let restarted = after(&founded, &[Command::Announce { member, if_version, presence: again }]);
        let change = ShardChange::StartEmpty { on: Holder { member, boot: BootId(2) } };
        let started = after(&restarted, &[Command::on_shard(&restarted, shard, change).unwrap()]);
        assert_eq!((started.shards[&shard].epoch, started.shards[&shard].losses), (ShardEpoch(2), losses));
    }
}

#[test]
fn a_shard_without_slots_gets_no_votes_and_so_can_be_dissolved() {
    let (mut ring, on) = with_spare_for_third(&two_shards(2, LEVEL));
    ring = after(&ring, &[Command::FoundShard { shard: THIRD, on }]);
    let all = ring.members.values().filter_map(Member::voter).collect();
    ring = ring.with_voters(all);
    while let Some(step) = next_vote_move(&ring, VoterId(u64::MAX), |_| true) {
        let (to, from) = match step {
            VoteMove::Give { to, from } => (Some(to), from),
            VoteMove::Take { from } => (None, Some(from)),
        };
        let stay = ring.voters.iter().copied().filter(|voter| Some(*voter) != from);
        ring = ring.with_voters(stay.chain(to).collect());
    }
    assert!(ring.voters.len() == 3 && !ring.voters.contains(&VoterId(on.member.0.into())), "{:?}", ring.voters);
}

/// Going from three voters to one passes through two, where losing either voter would lose the quorum.
#[test]
fn an_empty_shard_keeps_a_vote_until_there_are_enough_other_members() {
    let mut ring = two_shards(2, LEVEL);
    for (id, shard) in &mut ring.shards {
        shard.slots = if *id == FIRST { vec![SlotRange::ALL] } else { Vec::new() };
    }
    let voters = wanted_voters(&ring);
    assert_eq!(voters.len(), 3);
    assert_eq!(next_vote_move(&ring.with_voters(voters), VoterId(u64::MAX), |_| true), None);
}

#[test]
fn migrations_and_new_shards_need_their_feature_level() {
    let older = FeatureLevel(LEVEL.0 - 1);
    let ring = two_shards(1, older);
    let refused = Err(Rejection::FeatureUnsupported { level: LEVEL });
    assert_eq!(ring.apply(&begin(slots(0, 9))), refused);
    assert_eq!(ring.apply(&Command::FoundShard { shard: THIRD, on: holder(0) }), refused);
    assert_eq!(ring.apply(&reserve(&ring, THIRD)), Err(Rejection::UnknownShard { shard: THIRD }));
}

/// SplitMix64.
struct Rng(u64);

impl Rng {
    fn below(&mut self, n: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (z ^ (z >> 31)) % n.max(1)
    }

    fn once_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    fn one_of<T: Copy>(&mut self, all: &[T]) -> Option<T> {
        (!all.is_empty()).then(|| all[self.below(all.len() as u64) as usize])
    }
}

/// A random range that is likely to exercise a rule: the slots of a shard or a migration, or a part of them.
fn some_slots(rng: &mut Rng, ring: &Ring) -> SlotRange {
    let owned = ring.shards.values().flat_map(|shard| shard.slots.iter().copied());
    let known: Vec<SlotRange> = owned.chain(ring.moves.iter().map(|m| m.slots)).collect();
    let range = rng.one_of(&known).unwrap();
    let length = range.count() as u64;
    match rng.below(4) {
        0 => range,
        1 => slots(rng.below(16_384) as u16, 16_383),
        _ => {
            let first = range.first.number() + rng.below(length) as u16;
            slots(first, first + rng.below(u64::from(range.last.number() - first) + 1) as u16)
        }
    }
}

fn condition(rng: &mut Rng, ring: &Ring, shard: ShardId) -> ShardCondition {
    let now = ring.condition(shard);
    let mut now = now.unwrap_or(ShardCondition { shard, epoch: ShardEpoch(1), version: Version(1) });
    if rng.once_in(9) {
        now.version.0 = now.version.0.saturating_sub(1 + rng.below(2));
    }
    now
}

fn command(rng: &mut Rng, ring: &Ring) -> Command {
    let ids: Vec<ShardId> = ring.shards.keys().copied().chain([ring.next_shard()]).collect();
    let shard = rng.one_of(&ids).unwrap();
    let other = rng.one_of(&ids).unwrap();
    let members: Vec<MemberId> = ring.members.keys().copied().collect();
    let member = rng.one_of(&members).unwrap();
    let known = &ring.members[&member];
    let if_version = known.version;
    let on = Holder { member, boot: known.boot().unwrap_or(BootId(1)) };
    match rng.below(20) {
        0 | 1 => reserve(ring, shard),
        2 | 3 => {
            let boot = known.boot().map_or(1, |boot| boot.0 + rng.below(2));
            Command::Announce { member, if_version, presence: presence(member.0, boot, LEVEL) }
        }
        4 => Command::Retire { member, if_version },
        5 => Command::Forget { member, if_version },
        6 => Command::FoundShard { shard: known.shard.unwrap_or(shard), on },
        7..=9 => {
            let range = some_slots(rng, ring);
            let owner = ring.shard_of_slot(range.first).map_or(shard, |(id, _)| id);
            Command::MoveSlots { slots: range, from: if rng.once_in(9) { other } else { owner }, to: shard }
        }
        10 => Command::AbortMove { slots: some_slots(rng, ring) },
        11..=14 => {
            let moving: Vec<(SlotRange, ShardId, ShardId)> =
                ring.moves.iter().map(|m| (m.slots, m.from, m.to)).collect();
            let (range, from, to) = rng.one_of(&moving).unwrap_or((slots(0, 0), shard, other));
            let range = if rng.once_in(9) { some_slots(rng, ring) } else { range };
            Command::TakeSlots { slots: range, from: condition(rng, ring, from), to: condition(rng, ring, to) }
        }
        15 => {
            let ShardCondition { shard, epoch, version } = condition(rng, ring, shard);
            Command::DissolveShard { shard, if_epoch: epoch, if_version: version }
        }
        _ => {
            let ShardCondition { shard, epoch, version } = condition(rng, ring, known.shard.unwrap_or(shard));
            let change = match rng.below(4) {
                0 | 1 => ShardChange::Add(on),
                2 => ShardChange::Remove(on),
                _ => ShardChange::Failover { to: on, drop_former: rng.once_in(2) },
            };
            Command::Shard { shard, if_epoch: epoch, if_version: version, change }
        }
    }
}

/// Checks that one command changed slot owners and shards only in permitted ways.
fn check_step(before: &Ring, command: &Command, now: &Ring) {
    assert!(now.next_shard() >= before.next_shard(), "a number comes back: {command:?}");
    for (id, shard) in &now.shards {
        let Some(then) = before.shards.get(id) else {
            assert!(matches!(command, Command::FoundShard { .. }) && shard.slots.is_empty());
            continue;
        };
        assert!(shard == then || shard.version > then.version, "shard {id} changed under one version: {command:?}");
        if shard.slots != then.slots {
            let Command::TakeSlots { slots, from, to } = command else { panic!("{command:?} changed an owner") };
            assert!([from.shard, to.shard].contains(id));
            assert!(before.moves.iter().any(|m| (m.slots, m.from, m.to) == (*slots, from.shard, to.shard)));
            let is_living = |(member, boot): (&MemberId, &BootId)| !before.members[member].is_superseded(*boot);
            let living = before.shards[&to.shard].in_sync.iter().filter(|copy| is_living(*copy)).count();
            assert!(living >= usize::from(before.settings.copies), "taken with {living} living copies");
        }
    }
}

#[test]
fn no_sequence_of_migrations_and_shard_changes_breaks_the_ring() {
    let mut taken = BTreeMap::<String, u32>::new();
    for seed in 0..120 {
        let mut rng = Rng(seed);
        let mut ring = two_shards(1 + (seed % 2) as u16, LEVEL);
        let mut ended = BTreeSet::new();
        for step in 0..400 {
            let command = command(&mut rng, &ring);
            let Ok(next) = ring.apply(&command) else { continue };
            next.check().unwrap_or_else(|broken| panic!("seed {seed} step {step}: {command:?}: {broken}"));
            check_step(&ring, &command, &next);
            ended.extend(ring.shards.keys().filter(|id| !next.shards.contains_key(id)).copied());
            assert!(next.shards.keys().all(|id| !ended.contains(id)), "seed {seed} step {step}: a shard came back");
            let kind = format!("{command:?}").split([' ', '(']).next().unwrap_or_default().to_owned();
            *taken.entry(kind).or_default() += 1;
            ring = next;
        }
    }
    for kind in ["FoundShard", "MoveSlots", "AbortMove", "TakeSlots", "DissolveShard"] {
        assert!(taken.get(kind).is_some_and(|n| *n > 50), "{kind} was hardly ever taken: {taken:?}");
    }
}
