//! Tests of enabling and disabling TLS. No client may be directed to a member that it cannot connect to.

use crate::world::World;
use ringmaster_plan::crd::{Tls, TlsMode};
use ringmaster_plan::observed::CertificateProblem;
use ringmaster_ring::{MemberId, TlsUse};

const NODES: [(&str, &str); 4] = [("node1", "zone-1"), ("node2", "zone-2"), ("node3", "zone-3"), ("node4", "zone-3")];

fn settled_world() -> World {
    let mut world = World::new(serde_yaml::from_str("{shards: 1, copies: 3}").unwrap(), &NODES);
    world.settle(60);
    world
}

fn set_tls(world: &mut World, tls: Option<TlsMode>) {
    world.cluster.spec.tls =
        tls.map(|mode| Tls { secret_name: "sessions-tls".to_owned(), mode, client_certificates: None });
    *world.cluster.metadata.generation.as_mut().unwrap() += 1;
}

fn ring_tls(world: &World) -> TlsUse {
    world.ring.as_ref().unwrap().settings.tls
}

fn members(world: &World) -> Vec<MemberId> {
    world.ring.as_ref().unwrap().members.keys().copied().collect()
}

fn progressing(world: &World) -> String {
    let conditions = world.cluster.status.clone().unwrap().conditions;
    conditions.into_iter().find(|condition| condition.type_ == "Progressing").unwrap().reason
}

#[test]
fn tls_is_enabled_once_every_member_offers_it_and_a_mode_change_replaces_no_member() {
    let mut world = settled_world();
    let before = members(&world);
    set_tls(&mut world, Some(TlsMode::Optional));
    while members(&world).iter().any(|id| before.contains(id)) {
        world.turn(|| true);
        let has_old_one =
            world.ring.as_ref().unwrap().members.iter().any(|(id, m)| m.is_active() && before.contains(id));
        assert!(!has_old_one || ring_tls(&world) == TlsUse::Off);
    }
    world.settle(400);
    assert_eq!((ring_tls(&world), world.fewest_copies), (TlsUse::Optional, 3));
    let with_tls = members(&world);
    set_tls(&mut world, Some(TlsMode::Required));
    world.settle(60);
    assert_eq!((ring_tls(&world), members(&world)), (TlsUse::Required, with_tls));
}

#[test]
fn tls_stays_until_no_client_uses_it() {
    let mut world = World::new(
        serde_yaml::from_str("{shards: 1, copies: 3, tls: {secretName: sessions-tls, mode: Optional}}").unwrap(),
        &NODES,
    );
    world.settle(60);
    assert_eq!(ring_tls(&world), TlsUse::Optional, "from the ring's first moment");
    let with_tls = members(&world);
    world.clients_over_tls = 2;
    set_tls(&mut world, None);
    (0..50).for_each(|_| drop(world.turn(|| true)));
    assert_eq!((progressing(&world).as_str(), members(&world)), ("ClientsUseTLS", with_tls.clone()));
    world.clients_over_tls = 0;
    let hidden_node = world.node_of(with_tls[0]).unwrap().to_owned();
    world.hidden_nodes.insert(hidden_node.clone());
    world.turn(|| true);
    assert_eq!(ring_tls(&world), TlsUse::Optional, "its clients may use TLS");
    world.hidden_nodes.remove(&hidden_node);
    world.turn(|| true);
    assert_eq!(ring_tls(&world), TlsUse::Off, "before the first member goes");
    // A TLS client that connects from now on no longer delays the change.
    world.clients_over_tls = 1;
    world.settle(400);
    assert!(members(&world).iter().all(|id| !with_tls.contains(id)));
}

#[test]
fn a_certificate_that_clients_would_refuse_replaces_no_member() {
    let mut world = settled_world();
    let before = members(&world);
    let problem = |reason: &str, is_tolerable| {
        Some(CertificateProblem { reason: reason.to_owned(), message: "it is wrong".to_owned(), is_tolerable })
    };
    world.environment.certificate = problem("CertificateExpired", false);
    set_tls(&mut world, Some(TlsMode::Optional));
    (0..50).for_each(|_| drop(world.turn(|| true)));
    assert_eq!(members(&world), before);
    let status = world.cluster.status.clone().unwrap();
    assert_eq!((status.state.as_str(), status.message.as_str()), ("CertificateExpired", "it is wrong"));
    assert_eq!(status.replacing[0].waiting_for, "a certificate that clients accept");
    world.environment.certificate = problem("CertificateLacksName", true);
    world.settle(400);
    assert_eq!(ring_tls(&world), TlsUse::Optional);
}

#[test]
fn a_bad_certificate_blocks_a_rollout_but_not_a_drain() {
    let mut world = settled_world();
    set_tls(&mut world, Some(TlsMode::Required));
    world.settle(400);
    let before = members(&world);
    let reason = "CertificateMismatched".to_owned();
    let message = "it is wrong".to_owned();
    world.environment.certificate = Some(CertificateProblem { reason, message, is_tolerable: false });
    world.cluster.spec.threads = 2;
    (0..50).for_each(|_| drop(world.turn(|| true)));
    assert_eq!(members(&world), before);
    let node = world.node_of(before[0]).unwrap().to_owned();
    world.nodes.get_mut(&node).unwrap().unschedulable = true;
    (0..200).for_each(|_| drop(world.turn(|| true)));
    assert_eq!(members(&world)[..2], before[1..]);
    world.nodes.get_mut(&node).unwrap().unschedulable = false;
    world.environment.certificate = None;
    world.settle(600);
    assert!(members(&world).iter().all(|id| !before.contains(id)));
}

#[test]
fn no_client_is_sent_to_a_member_whose_dns_name_may_not_resolve_yet() {
    let mut world = settled_world();
    set_tls(&mut world, Some(TlsMode::Required));
    world.settle(400);
    let before = members(&world);
    (world.cluster.spec.threads, world.cluster.spec.maintenance.max_surge) = (2, Some(3));
    for shards in [1, 2] {
        world.cluster.spec.shards = shards;
        for _ in 0..300 {
            world.turn(|| true);
            let shards = world.ring.as_ref().unwrap().shards.values().filter(|shard| !shard.slots.is_empty());
            for primary in shards.map(|shard| shard.primary.member).filter(|id| !before.contains(id)) {
                let ready_since = world.workloads[&primary].pod.as_ref().unwrap().ready_since.unwrap();
                assert!(world.now.duration_since(ready_since).as_secs() > 30, "member {primary}");
            }
        }
        assert_eq!(progressing(&world), "Settled");
    }
}

#[test]
fn tls_is_not_required_while_a_retired_member_without_it_runs() {
    let mut world = settled_world();
    let before = members(&world);
    set_tls(&mut world, Some(TlsMode::Required));
    let mut modes = Vec::new();
    while world.observed().statuses.keys().any(|id| before.contains(id)) {
        // The last member to be replaced lingers for a while, because it still has a client.
        world.has_stale_client = members(&world).contains(&MemberId(6)) && !modes.ends_with(&[TlsUse::Optional; 5]);
        modes.push(ring_tls(&world));
        world.turn(|| true);
    }
    modes.dedup();
    assert_eq!(modes, [TlsUse::Off, TlsUse::Optional]);
    world.settle(400);
    assert_eq!(ring_tls(&world), TlsUse::Required);
}

#[test]
fn a_condition_names_what_is_wrong_with_a_renewed_certificate() {
    let mut world = settled_world();
    set_tls(&mut world, Some(TlsMode::Optional));
    world.settle(400);
    let before = members(&world);
    for reason in ["CertificateLacksName", "CertificateExpired", "CertificateUnreadable", "CertificateMismatched"] {
        let message = "it is wrong".to_owned();
        let is_tolerable = reason == "CertificateLacksName";
        world.environment.certificate = Some(CertificateProblem { reason: reason.to_owned(), message, is_tolerable });
        let conditions = world.turn(|| true).status.conditions;
        let degraded = conditions.iter().find(|condition| condition.type_ == "Degraded").unwrap();
        assert_eq!((&*degraded.status, &*degraded.reason, &*degraded.message), ("True", reason, "it is wrong"));
        assert_eq!(members(&world), before);
    }
}

fn require_certificates(world: &mut World) {
    set_tls(world, Some(TlsMode::Required));
    world.cluster.spec.tls.as_mut().unwrap().client_certificates = serde_yaml::from_str("caSecretName: ca").unwrap();
}

/// For each member, whether it requires client certificates.
fn requiring(world: &World) -> Vec<bool> {
    let recipes = world.workloads.values().filter_map(|workload| workload.set.as_ref()?.recipe.as_ref());
    let specs = recipes.map(|recipe| serde_json::from_str::<ringmaster_plan::crd::CacheClusterSpec>(recipe).unwrap());
    specs.map(|spec| spec.tls.is_some_and(|tls| tls.requires_client_certificates())).collect()
}

#[test]
fn no_member_requires_certificates_while_others_forward_in_plaintext() {
    let mut world = settled_world();
    let run_rollout = |world: &mut World, mode, is_required| {
        for _ in 0..900 {
            world.turn(|| true);
            assert!(!requiring(world).contains(&true) || ring_tls(world) == TlsUse::Required);
            if progressing(world) == "Settled" && ring_tls(world) == mode && requiring(world) == [is_required; 3] {
                return;
            }
        }
        panic!("it stays at {}", progressing(world));
    };
    require_certificates(&mut world);
    run_rollout(&mut world, TlsUse::Required, true);
    set_tls(&mut world, None);
    run_rollout(&mut world, TlsUse::Off, false);
}
