//! Tests of rings with members of two versions: fields that the older version does not know must not make their rings
//! diverge.

use std::collections::BTreeMap;

use ringmaster_ring::*;
use serde_json::json;

/// The announcement of a process of `member`. From level 2 on, it includes a pod.
fn presence(member: u32, boot: u64, level: u32) -> Presence {
    let address = Address { host: format!("10.0.0.{member}"), client_port: 1, peer_port: 2, http_port: 3 };
    let pod = (level >= 2).then(|| format!("pod-{member}"));
    Presence {
        boot: BootId(boot),
        voter: VoterId(member.into()),
        address,
        feature_level: FeatureLevel(level),
        pod,
        disk: None,
    }
}

fn formation(levels: [u32; 2]) -> Formation {
    let founder = |(member, level): (u32, u32)| {
        let shard = Some(ShardId(0));
        let template = String::new();
        let placement = Placement::default();
        (MemberId(member), FoundingMember { shard, template, placement, presence: presence(member, 1, level) })
    };
    Formation {
        cluster: ClusterUuid(7),
        generation: Generation(1),
        settings: Settings::default(),
        next_serial: MemberId(2),
        users: BTreeMap::new(),
        members: BTreeMap::from([(0, levels[0]), (1, levels[1])].map(founder)),
        shards: BTreeMap::from([(ShardId(0), SlotRange::split(1))]),
    }
}

fn announcement(ring: &Ring, member: u32, presence: Presence) -> Command {
    Command::Announce { member: MemberId(member), if_version: ring.members[&MemberId(member)].version, presence }
}

fn pod(ring: &Ring, member: u32) -> Option<&str> {
    ring.members[&MemberId(member)].present.as_ref()?.pod.as_deref()
}

#[test]
fn a_voter_that_dropped_an_unknown_field_computes_the_same_ring() {
    let formation = formation([1, 2]);
    let dropped = |mut presence: Presence| {
        presence.pod = None;
        presence
    };
    let mut as_read_by_old = formation.clone();
    for founder in as_read_by_old.members.values_mut() {
        founder.presence = dropped(founder.presence.clone());
    }
    let ring = Ring::form(&formation).unwrap();
    assert_eq!(Ring::form(&as_read_by_old).unwrap(), ring);
    let restarted = presence(1, 2, 2);
    let new = ring.apply(&announcement(&ring, 1, restarted.clone())).unwrap();
    assert_eq!(ring.apply(&announcement(&ring, 1, dropped(restarted))).unwrap(), new);
}

#[test]
fn a_later_field_is_kept_once_every_member_supports_it() {
    let ring = Ring::form(&formation([1, 2])).unwrap();
    assert_eq!((ring.has(Feature::PodOfProcess), pod(&ring, 1)), (false, None));
    let to = FeatureLevel(2);
    assert_eq!(ring.apply(&Command::RaiseFeatureLevel { to }), Err(Rejection::FeatureUnsupported { level: to }));
    let ring = ring.apply(&announcement(&ring, 0, presence(0, 2, 2))).unwrap();
    let ring = ring.apply(&Command::RaiseFeatureLevel { to }).unwrap();
    let ring = ring.apply(&announcement(&ring, 0, presence(0, 2, 2))).unwrap();
    assert_eq!((ring.has(Feature::PodOfProcess), pod(&ring, 0), pod(&ring, 1)), (true, Some("pod-0"), None));
    assert_eq!(pod(&Ring::form(&formation([2, 2])).unwrap(), 1), Some("pod-1"), "all founders support it");
}

#[test]
fn a_later_setting_has_its_default_until_every_member_supports_it() {
    let settings = Settings { tls: TlsUse::Required, ..Settings::default() };
    let configure = |ring: &Ring| {
        ring.apply(&Command::Configure { if_version: ring.settings_version, settings: settings.clone() }).unwrap()
    };
    let ring = Ring::form(&Formation { settings: settings.clone(), ..formation([4, 5]) }).unwrap();
    assert_eq!((ring.settings.tls, configure(&ring).settings.tls), (TlsUse::Off, TlsUse::Off));
    let ring = ring.apply(&announcement(&ring, 0, presence(0, 2, 5))).unwrap();
    let ring = configure(&ring.apply(&Command::RaiseFeatureLevel { to: FeatureLevel(5) }).unwrap());
    assert_eq!(ring.settings.tls, TlsUse::Required);
    assert!(!serde_json::to_string(&Settings::default()).unwrap().contains("tls"), "members of before know none");
}

#[test]
fn a_ring_is_formed_with_users_only_if_every_founder_supports_them() {
    let formed = |levels| {
        let users = [("default".to_owned(), UserRules("off".to_owned()))].into();
        Ring::form(&Formation { users, ..formation(levels) }).unwrap()
    };
    assert!(formed([7, 7]).users.is_of_resource("default"));
    assert_eq!(formed([6, 7]), Ring::form(&formation([6, 7])).unwrap());
}

#[test]
fn a_rejection_of_a_later_version_is_a_rejection_and_keeps_its_message() {
    for rejection in [json!({"slotMoves": {"slot": 7}}), json!("busyWithSlots")] {
        let answer = json!({"rejection": rejection, "message": "slot 7 moves: wait until it has"});
        let read: ProposalFailure = serde_json::from_value(answer).unwrap();
        assert_eq!(read.rejection, Some(Rejection::Newer { why: "slot 7 moves: wait until it has".into() }));
    }
    let known = Rejection::StaleBoot { member: MemberId(1), boot: BootId(u64::MAX) };
    let answer = json!({"rejection": known, "message": known.to_string()});
    assert_eq!(serde_json::from_value::<ProposalFailure>(answer).unwrap().rejection, Some(known));
}

#[test]
fn a_process_in_another_pod_cannot_displace_a_live_in_sync_copy() {
    let level = FeatureLevel::SUPPORTED.0;
    let ring = Ring::form(&formation([level; 2])).unwrap();
    let late = Presence { pod: Some("deleted".into()), voter: VoterId(9), ..presence(1, 2, level) };
    let announce = |ring: &Ring, presence: &Presence| ring.apply(&announcement(ring, 1, presence.clone())).map(drop);
    let refused = announce(&ring, &late).unwrap_err();
    assert!(refused.to_string().contains("in another pod"), "{refused}");

    let copy = Holder { member: MemberId(1), boot: BootId(1) };
    assert_eq!(announce(&ring.apply(&Command::Gone(copy)).unwrap(), &late), Ok(()));
    let Shard { epoch: if_epoch, version: if_version, .. } = ring.shards[&ShardId(0)];
    let removal = Command::Shard { shard: ShardId(0), if_epoch, if_version, change: ShardChange::Remove(copy) };
    assert_eq!(announce(&ring.apply(&removal).unwrap(), &late), Ok(()), "it is not in sync any more");
    assert_eq!(announce(&ring, &Presence { pod: Some("pod-1".into()), ..late.clone() }), Ok(()), "a restart");
    assert_eq!(announce(&ring, &Presence { voter: VoterId(1), ..late.clone() }), Ok(()), "it has the copy's volume");
    assert_eq!(announce(&Ring::form(&formation([9; 2])).unwrap(), &late), Ok(()), "the released rule");
}
