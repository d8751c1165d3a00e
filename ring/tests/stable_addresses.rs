//! Tests of stable addresses, which members of a shard take over from each other.

use std::collections::{BTreeMap, BTreeSet};

use ringmaster_ring::*;

const SHARD: ShardId = ShardId(0);

fn presence(member: MemberId, level: u32) -> Presence {
    let address = Address { host: format!("10.0.0.{member}"), client_port: 1, peer_port: 2, http_port: 3 };
    let boot = BootId(member.0.into());
    let voter = VoterId(member.0.into());
    Presence { boot, voter, address, feature_level: FeatureLevel(level), pod: None, disk: None }
}

/// One shard, whose members 1 and 2 are in sync.
fn ring(level: u32) -> Ring {
    let founder = |member: u32| {
        let member = MemberId(member);
        let template = String::new();
        let placement = Placement::default();
        (member, FoundingMember { shard: Some(SHARD), template, placement, presence: presence(member, level) })
    };
    Ring::form(&Formation {
        cluster: ClusterUuid(7),
        generation: Generation(1),
        settings: Settings::default(),
        next_serial: MemberId(3),
        users: BTreeMap::new(),
        members: BTreeMap::from([1, 2].map(founder)),
        shards: BTreeMap::from([(SHARD, SlotRange::split(1))]),
    })
    .unwrap()
}

fn apply(ring: &Ring, command: Command) -> Ring {
    let next = ring.apply(&command).unwrap();
    next.check().unwrap();
    next
}

fn reserve(ring: &Ring, replaces: Option<MemberId>) -> (Ring, MemberId) {
    let reserve = ReserveMember {
        if_next_serial: ring.next_serial,
        shard: Some(SHARD),
        template: String::new(),
        replaces,
        reason: replaces.map(|_| ReplaceReason::NodeCordoned),
    };
    (apply(ring, Command::ReserveMember(reserve)), ring.next_serial)
}

fn change(ring: &Ring, change: ShardChange) -> Ring {
    apply(ring, Command::on_shard(ring, SHARD, change).unwrap())
}

/// Creates a spare for `member`, and adds it to the in-sync set.
fn add_spare(ring: &Ring, member: MemberId) -> (Ring, MemberId) {
    let (ring, spare) = reserve(ring, Some(member));
    let presence = presence(spare, 6);
    let holder = Holder { member: spare, boot: presence.boot };
    let if_version = ring.members[&spare].version;
    let ring = apply(&ring, Command::Announce { member: spare, if_version, presence });
    (change(&ring, ShardChange::Add(holder)), spare)
}

fn hand_over(ring: &Ring, to: MemberId) -> Ring {
    let to = Holder { member: to, boot: ring.members[&to].boot().unwrap() };
    let ring = change(ring, ShardChange::Handover { to });
    change(&ring, ShardChange::HandoverDone { start: Position::default() })
}

fn retire(ring: &Ring, member: MemberId) -> Ring {
    apply(ring, Command::Retire { member, if_version: ring.members[&member].version })
}

/// Replaces `member` with a spare, and retires it.
fn replace(ring: &Ring, member: MemberId) -> (Ring, MemberId) {
    let (mut ring, spare) = add_spare(ring, member);
    if ring.is_primary(member) {
        ring = hand_over(&ring, spare);
    }
    (retire(&ring, member), spare)
}

fn address_index(ring: &Ring, member: u32) -> Option<u16> {
    ring.members[&MemberId(member)].stable_address.map(|number| number.0)
}

fn with_hosts(ring: &Ring) -> Ring {
    let hosts = BTreeMap::from([(SHARD, ["a", "b", "c"].map(str::to_owned).to_vec())]);
    let addresses = StableAddressTable { port: 6379, hosts, names: "{shard}-{place}.test".to_owned() };
    apply(ring, Command::SetStableAddresses { if_version: ring.stable_addresses.version, addresses })
}

#[test]
fn a_shard_needs_one_address_per_copy_and_one_for_a_spare_after_any_number_of_replacements() {
    let mut ring = ring(6);
    let mut members = [MemberId(1), MemberId(2)];
    for round in 0..40 {
        let slot = &mut members[(round / 3) % 2];
        (ring, *slot) = replace(&ring, *slot);
        let active = || ring.members_of(SHARD).map(|(_, member)| member.stable_address.unwrap());
        let taken: BTreeSet<StableAddress> = active().collect();
        assert_eq!(taken.len(), active().count(), "two members share an address");
        assert!(taken.iter().all(|number| number.0 <= 2), "{taken:?}");
    }
}

#[test]
fn a_retired_member_remembers_its_last_address() {
    let (ring, spare) = replace(&ring(6), MemberId(1));
    assert_eq!(
        (address_index(&ring, 1), address_index(&ring, 2), address_index(&ring, spare.0)),
        (Some(0), Some(1), Some(2))
    );
    let (ring, next) = replace(&ring, MemberId(2));
    assert_eq!((address_index(&ring, 1), address_index(&ring, next.0)), (Some(0), Some(0)));
}

#[test]
fn a_second_spare_waits_for_a_free_address() {
    let (ring, _) = reserve(&ring(6), Some(MemberId(1)));
    let (ring, second) = reserve(&ring, Some(MemberId(2)));
    assert_eq!(address_index(&ring, second.0), None);
    let spare = ring.spare_of(MemberId(1)).unwrap().0;
    let ring = apply(&ring, Command::Retire { member: spare, if_version: ring.members[&spare].version });
    assert_eq!(address_index(&ring, second.0), Some(2));
}

#[test]
fn members_get_addresses_once_the_feature_level_is_raised() {
    let old = ring(5);
    assert_eq!((address_index(&old, 1), address_index(&old, 2)), (None, None));
    let needed = FeatureLevel(6);
    let named = Command::SetStableAddresses { if_version: Version(0), addresses: StableAddressTable::default() };
    assert_eq!(old.apply(&named), Err(Rejection::FeatureUnsupported { level: needed }));
    let text = serde_json::to_string(&old).unwrap();
    let is_named = ["\"place\":", "\"places\":"].iter().any(|name| text.contains(name));
    assert!(!is_named, "members of before know none: {text}");
    let announce = |ring: &Ring, member| {
        let if_version = ring.members[&member].version;
        apply(ring, Command::Announce { member, if_version, presence: presence(member, 6) })
    };
    let ring = announce(&announce(&old, MemberId(1)), MemberId(2));
    let ring = apply(&ring, Command::RaiseFeatureLevel { to: needed });
    assert_eq!((address_index(&ring, 1), address_index(&ring, 2)), (Some(0), Some(1)));
}

#[test]
fn stable_addresses_are_stored_under_their_released_names() {
    let ring = serde_json::to_value(with_hosts(&ring(6))).unwrap();
    assert_eq!(ring["places"]["addresses"]["port"], 6379);
    assert_eq!(ring["members"]["2"]["place"], 1);
    let command = Command::SetStableAddresses { if_version: Version(0), addresses: StableAddressTable::default() };
    assert_eq!(serde_json::to_value(command).unwrap()["namePlaces"]["ifVersion"], 0);
}

#[test]
fn clients_reach_a_member_at_its_stable_address_once_it_has_an_ip() {
    let ring = ring(6);
    assert_eq!(ring.stable_address_of(MemberId(2)), None);
    let named = with_hosts(&ring);
    assert_eq!(named.stable_address_of(MemberId(2)), Some((SHARD, StableAddress(1), "b")));
    assert_eq!(named.stable_addresses.name(SHARD, StableAddress(1)), "0-1.test");
    let again = Command::SetStableAddresses { if_version: Version(0), addresses: StableAddressTable::default() };
    assert_eq!(named.apply(&again), Err(Rejection::StaleVersion { named: Version(0), now: Version(1) }));
    let (ring, spare) = replace(&named, MemberId(2));
    assert_eq!((ring.stable_address_of(MemberId(2)), ring.stable_address_of(spare).unwrap().2), (None, "c"));
}

#[test]
fn an_address_routes_to_the_primary_while_it_has_no_usable_member() {
    let ring = with_hosts(&ring(6));
    let owner = |member| AddressTarget { member: MemberId(member), is_fallback: false };
    let primary = |member| AddressTarget { member: MemberId(member), is_fallback: true };
    let targets = |ring: &Ring| [0, 1, 2].map(|number| ring.address_target(SHARD, StableAddress(number)).unwrap());
    assert_eq!(targets(&ring), [owner(1), owner(2), primary(1)]);
    let (reserved, _) = reserve(&ring, Some(MemberId(1)));
    assert_eq!(targets(&reserved), [owner(1), owner(2), primary(1)], "the spare has no data yet");
    let (ring, _) = replace(&ring, MemberId(1));
    assert_eq!(targets(&ring), [primary(3), owner(2), owner(3)]);
    let copy = Holder { member: MemberId(2), boot: BootId(2) };
    let ring = apply(&ring, Command::on_shard(&ring, SHARD, ShardChange::Remove(copy)).unwrap());
    assert_eq!(targets(&ring), [primary(3), primary(3), owner(3)], "it is out of sync");
}

/// A retired member's address keeps routing to that member until the operator's next reconcile.
#[test]
fn a_primary_is_not_assigned_the_address_of_a_retired_member() {
    let primary = MemberId(1);
    let replica = MemberId(2);
    let both_replaced = |ring: &Ring| {
        let (ring, other) = add_spare(ring, replica);
        let (ring, successor) = add_spare(&ring, primary);
        assert_eq!((address_index(&ring, other.0), address_index(&ring, successor.0)), (Some(2), None));
        (retire(&hand_over(&ring, successor), replica), other, successor)
    };
    let (ring_of_pods, _, successor) = both_replaced(&ring(6));
    assert_eq!(address_index(&ring_of_pods, successor.0), Some(1), "no stable address is advertised");

    let (ring, other, successor) = both_replaced(&with_hosts(&ring(6)));
    let ring = retire(&ring, primary);
    assert_eq!((address_index(&ring, successor.0), ring.stable_address_of(successor)), (None, None));
    for free in [0, 1] {
        assert_eq!(
            ring.address_target(SHARD, StableAddress(free)),
            Some(AddressTarget { member: successor, is_fallback: true })
        );
    }
    let ring = hand_over(&ring, other);
    assert_eq!(address_index(&ring, successor.0), Some(0), "it is primary no more");
}

/// SplitMix64.
struct Rng(u64);

impl Rng {
    fn below(&mut self, n: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (z ^ (z >> 31)) % n
    }
}

/// Members join, catch up, take over, restart and retire in any order, and the number of copies changes.
fn random_command(rng: &mut Rng, ring: &Ring) -> Option<Command> {
    let active: Vec<_> = ring.members.iter().filter(|(_, member)| member.is_active()).collect();
    let (&id, member) = active[rng.below(active.len() as u64) as usize];
    let if_version = member.version;
    let change = |change| Command::on_shard(ring, SHARD, change);
    let holder = member.boot().map(|boot| Holder { member: id, boot });
    let is_crowded = ring.members_of(SHARD).count() > usize::from(ring.settings.copies) + 3;
    match rng.below(12) {
        0 | 1 if is_crowded => None,
        0 | 1 => Some(Command::ReserveMember(ReserveMember {
            if_next_serial: ring.next_serial,
            shard: (rng.below(8) > 0).then_some(SHARD),
            template: String::new(),
            replaces: None,
            reason: None,
        })),
        2 | 3 => {
            let presence = Presence { boot: BootId(rng.below(1 << 40)), ..presence(id, 6) };
            Some(Command::Announce { member: id, if_version, presence })
        }
        4 | 5 => change(ShardChange::Add(holder?)),
        6 => change(ShardChange::Handover { to: holder? }),
        7 => change(ShardChange::HandoverDone { start: Position::default() }),
        8 => change(ShardChange::Failover { to: holder?, drop_former: rng.below(2) == 0 }),
        9 | 10 => Some(Command::Retire { member: id, if_version }),
        _ => {
            let settings = Settings { copies: 1 + rng.below(4) as u16, ..ring.settings.clone() };
            Some(Command::Configure { if_version: ring.settings_version, settings })
        }
    }
}

#[test]
fn members_never_share_or_change_a_stable_address() {
    let mut taken = 0;
    let mut waited = 0;
    let mut primaries_waited = 0;
    for seed in 0..500 {
        let has_addresses = seed % 4 > 0;
        let mut rng = Rng(seed);
        let mut ring = if has_addresses { with_hosts(&ring(6)) } else { ring(6) };
        for _ in 0..200 {
            let Some(Ok(next)) = random_command(&mut rng, &ring).map(|command| ring.apply(&command)) else { continue };
            next.check().unwrap_or_else(|broken| panic!("seed {seed}: {broken}"));
            for (id, then) in ring.members.iter().filter(|(_, then)| then.stable_address.is_some()) {
                assert_eq!(next.members[id].stable_address, then.stable_address, "seed {seed}: member {id} moved");
            }
            let numbers: BTreeSet<StableAddress> =
                next.members_of(SHARD).filter_map(|(_, member)| member.stable_address).collect();
            let has_free = (0..=next.settings.copies).any(|number| !numbers.contains(&StableAddress(number)));
            let primary = next.shards[&SHARD].primary.member;
            let waiting = || next.members_of(SHARD).filter(|(_, member)| member.stable_address.is_none());
            let waits = waiting().count();
            let primary_waits = waiting().any(|(id, _)| id == primary);
            let may_wait = usize::from(primary_waits && has_addresses);
            assert!(waits == may_wait || !has_free, "seed {seed}: a member waits although an address is free");
            let address = |ring: &Ring| ring.stable_address_of(primary).map(|(_, number, _)| number);
            assert_eq!(address(&next), address(&ring), "seed {seed}: clients are sent elsewhere for primary {primary}");
            primaries_waited += usize::from(primary_waits && has_free);
            for number in 0..3 {
                let target = next.address_target(SHARD, StableAddress(number)).unwrap();
                assert!(next.is_advertised(target.member), "seed {seed}: address {number} routes to {target:?}");
            }
            (taken, waited) = (taken + numbers.len(), waited + waits);
            ring = next;
        }
    }
    assert!(taken > 10_000 && waited > 100, "{taken} addresses were taken, and {waited} members waited for one");
    assert!(primaries_waited > 100, "{primaries_waited} times a primary had no address although one was free");
}
