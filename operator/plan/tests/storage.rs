//! Tests of `spec.storage`: the objects that are built, validation, and that no order of events deletes a needed
//! volume.

use crate::world::World;
use proptest::prelude::*;
use ringmaster_plan::crd::CacheCluster;
use ringmaster_plan::{Observed, PERSISTENT, Spec, SpecProblem, Step, build, plan};
use ringmaster_ring::{MemberId, OnDataLoss};
use serde_json::{Value, json};

const NODES: [(&str, &str); 4] = [("node1", "zone-1"), ("node2", "zone-2"), ("node3", "zone-3"), ("node4", "zone-3")];

fn parse_spec(fields: &str) -> Result<Spec, Vec<SpecProblem>> {
    let spec = serde_yaml::from_str(&format!("{{shards: 1, copies: 2, {fields}}}")).unwrap();
    let mut cluster = CacheCluster::new("sessions", spec);
    cluster.metadata.uid = Some("6f1e5a4c-0000-4000-8000-000000000001".to_owned());
    Spec::of(&cluster, "ringmaster-node:1")
}

fn new_world(storage: &str) -> World {
    World::new(serde_yaml::from_str(&format!("{{shards: 1, copies: 2, storage: {storage}}}")).unwrap(), &NODES)
}

/// The StatefulSets of two copies and a witness.
fn first_members(mut world: World) -> Vec<Value> {
    world.turn(|| true);
    let plan = world.turn(|| false);
    let (spec, _) = plan.desired.unwrap();
    let created = plan.steps.iter().filter_map(|planned| match &planned.step {
        Step::CreateMember(new) => Some(serde_json::to_value(build::stateful_set(&spec, new)).unwrap()),
        _ => None,
    });
    created.collect()
}

fn pod(set: &Value) -> &Value {
    &set["spec"]["template"]["spec"]
}

fn storage_variables(set: &Value) -> Vec<String> {
    let variables = pod(set)["containers"][0]["env"].as_array().unwrap().iter();
    let format_variable = |it: &Value| {
        Some(format!("{}={}", it["name"].as_str()?.strip_prefix("RINGMASTER_STORAGE_")?, it["value"].as_str()?))
    };
    variables.filter_map(format_variable).collect()
}

/// The name, size and storage class of each PVC template.
fn pvc_templates(set: &Value) -> Value {
    let templates = set["spec"]["volumeClaimTemplates"].as_array().into_iter().flatten();
    let summarize = |it: &Value| {
        json!([it["metadata"]["name"], it["spec"]["resources"]["requests"]["storage"], it["spec"]["storageClassName"]])
    };
    templates.map(summarize).collect()
}

#[test]
fn each_member_gets_its_pvcs_and_their_paths() {
    let sets = first_members(new_world("{type: Volume, size: 40Gi, className: ssd, logVolume: {}, sync: always}"));
    let copy = &sets[0];
    let witness = &sets[2];
    assert_eq!(pvc_templates(copy), json!([["data-6f1e5a4c", "40Gi", "ssd"], ["log-6f1e5a4c", "3Gi", "ssd"]]));
    assert_eq!(storage_variables(copy), ["SYNC=always", "LASTS=true", "DIR=/data/shard", "LOG_DIR=/log/shard"]);
    let mounts = &pod(copy)["containers"][0]["volumeMounts"];
    assert_eq!(mounts[0], json!({"name": "data-6f1e5a4c", "mountPath": "/data"}));
    assert_eq!(mounts[1], json!({"name": "log-6f1e5a4c", "mountPath": "/log"}));
    assert!(pod(copy)["volumes"].as_array().unwrap().iter().all(|volume| volume["emptyDir"].is_null()));
    assert_eq!(copy["spec"]["persistentVolumeClaimRetentionPolicy"], Value::Null, "the default retains");
    assert_eq!(pod(copy)["containers"][0]["startupProbe"]["failureThreshold"], json!(600));

    assert_eq!(pvc_templates(witness), json!([["data-6f1e5a4c", "20Gi", "ssd"]]));
    assert_eq!(storage_variables(witness), ["LASTS=true"]);
    assert_eq!(pvc_templates(&first_members(new_world("{type: Volume}"))[0]), json!([["data-6f1e5a4c", "5Gi", null]]));
}

#[test]
fn data_members_get_the_tier_size_and_volumes_with_room_for_it() {
    let sets = first_members(new_world("{type: Volume, logVolume: {}, tier: {size: 10Gi}}"));
    assert_eq!(pvc_templates(&sets[0]), json!([["data-6f1e5a4c", "50Gi", null], ["log-6f1e5a4c", "13Gi", null]]));
    assert_eq!(pod(&sets[0])["containers"][0]["resources"]["limits"]["memory"], json!("1664Mi"));
    assert!(storage_variables(&sets[0]).contains(&format!("TIER_SIZE={}", 10u64 << 30)));
    assert_eq!(storage_variables(&sets[2]), ["LASTS=true"]);
}

/// The formula for a member's maximum disk usage is from docs/internals/storage-files.md. All figures are in MiB.
#[test]
fn the_smallest_volume_that_gets_no_advice_holds_a_full_tier() {
    for (memory, tier) in [(64, 64), (1_024, 4_096), (10_240, 40_960), (102_400, 1_024), (1_024, 1_024_000)] {
        for log_volume in ["", "logVolume: {}, "] {
            let is_enough = |size: u64| {
                let storage = format!("{{type: Volume, {log_volume}size: {size}Mi, tier: {{size: {tier}Mi}}}}");
                parse_spec(&format!("memory: {{max: {memory}Mi}}, storage: {storage}"))
                    .is_ok_and(|spec| spec.advised_storage_size().is_none())
            };
            let mut too_small = 0;
            let mut size = 1 << 24;
            while too_small + 1 < size {
                let middle = (too_small + size) / 2;
                *if is_enough(middle) { &mut size } else { &mut too_small } = middle;
            }
            let data: u64 = memory + tier;
            let segments = (tier + memory / 16) * 14 / 10 + 3 * (tier / 32).min(64);
            let log = if log_volume.is_empty() { data.max(1_024).min(size / 4) + (size / 16).min(1_024) } else { 0 };
            let needed = 2 * data + segments + log + (size / 8).min(128);
            assert!(needed <= size && is_enough(size), "{log_volume}{memory} + {tier} need {needed} of {size}");
        }
    }
}

#[test]
fn a_volume_that_is_too_small_for_a_full_tier_is_accepted_with_advice() {
    let conditions = new_world("{type: Volume, size: 13Gi, tier: {size: 4Gi}}").settle(60).status.conditions;
    let persistent = conditions.iter().find(|condition| condition.type_ == PERSISTENT).unwrap();
    assert_eq!((&*persistent.status, &*persistent.reason), ("True", "OnDisk"));
    assert!(persistent.message.ends_with("a full tier needs a storage.size of 23Gi"), "{}", persistent.message);
}

#[test]
fn a_member_with_an_empty_dir_gets_its_size_and_its_pods_limit() {
    let sets = first_members(new_world("{type: Ephemeral, size: 8Gi}"));
    assert_eq!(pvc_templates(&sets[0]), json!([]));
    assert_eq!(storage_variables(&sets[0]), ["SYNC=every-second", "DIR=/data/shard", "SIZE=8589934592"]);
    let variables = pod(&sets[0])["containers"][0]["env"].as_array().unwrap();
    assert_eq!(variables.last().unwrap()["valueFrom"]["resourceFieldRef"]["resource"], "limits.ephemeral-storage");
    assert_eq!(pod(&sets[0])["volumes"][0], json!({"name": "data", "emptyDir": {}}));
    let resources = &pod(&sets[0])["containers"][0]["resources"];
    assert_eq!(resources["requests"]["ephemeral-storage"], json!("8Gi"));
    assert_eq!(resources["limits"]["ephemeral-storage"], Value::Null);
    assert!(storage_variables(&sets[2]).is_empty());
}

#[test]
fn fs_group_is_set_except_on_openshift() {
    let group = |world| pod(&first_members(world)[0])["securityContext"]["fsGroup"].clone();
    assert_eq!(group(new_world("{type: Volume}")), json!(65_532));
    let mut openshift = new_world("{type: Volume}");
    let node = openshift.nodes.get_mut("node1").unwrap();
    node.labels.insert("node.openshift.io/os_id".to_owned(), "rhcos".to_owned());
    assert_eq!(group(openshift), Value::Null);
}

#[test]
fn a_recreated_cluster_gets_new_pvcs_and_reports_the_retained_ones() {
    let mut recreated = new_world("{type: Volume}");
    recreated.cluster.spec.consistency.on_data_loss = Some(ringmaster_plan::crd::OnDataLoss::StartEmpty);
    recreated.cluster.metadata.uid = Some("0badcafe-0000-4000-8000-000000000002".to_owned());
    recreated.environment.retained_volumes = [("uid".to_owned(), 3)].into();
    let status = recreated.settle(60).status;
    assert!(recreated.storage.pvcs.values().flatten().all(|pvc| pvc.name.starts_with("data-0badcafe-sessions-")));
    assert!(status.message.contains("left 3 unused PVCs"), "{}", status.message);
}

#[test]
fn shards_with_volumes_wait_after_a_data_loss_by_default() {
    for (fields, expected) in [
        ("", OnDataLoss::StartEmpty),
        ("storage: {type: Ephemeral}", OnDataLoss::StartEmpty),
        ("storage: {type: Volume}", OnDataLoss::Wait),
        ("storage: {type: Volume}, consistency: {onDataLoss: StartEmpty}", OnDataLoss::StartEmpty),
    ] {
        assert_eq!(parse_spec(fields).unwrap().on_data_loss, expected, "{fields}");
    }
}

#[test]
fn invalid_storage_is_rejected_with_the_name_of_the_field() {
    for (fields, field) in [
        ("storage: {type: Memory, size: 4Gi}", "spec.storage.type"),
        ("storage: {type: Memory, sync: always}", "spec.storage.type"),
        ("storage: {type: Ephemeral, className: ssd}", "spec.storage.type"),
        ("storage: {type: Volume, size: large}", "spec.storage.size"),
        ("storage: {type: Volume, size: 512Mi}", "spec.storage.size"),
        ("storage: {type: Volume, logVolume: {size: 1Mi}}", "spec.storage.logVolume.size"),
        ("storage: {type: Memory, tier: {size: 4Gi}}", "spec.storage.type"),
        ("storage: {type: Volume, tier: {size: 1Mi}}", "spec.storage.tier.size"),
        ("storage: {type: Volume, tier: {size: ''}}", "spec.storage.tier.size"),
        ("storage: {type: Volume, size: 12Gi, tier: {size: 4Gi}}", "spec.storage.size"),
        ("storage: {type: Volume, sync: always}, consistency: {acks: primary}", "spec.storage.sync"),
    ] {
        let problems = parse_spec(fields).unwrap_err();
        assert_eq!(problems.iter().map(|problem| problem.field).collect::<Vec<_>>(), [field], "{fields}");
    }
}

#[test]
fn only_fields_that_affect_members_change_the_template_hash() {
    let template = |storage: &str| parse_spec(&format!("storage: {{type: Volume, {storage}}}")).unwrap().template;
    assert_eq!(template(""), template("onDelete: Delete, sync: everySecond"));
    assert_eq!(template("size: 8Gi"), template("size: 8192Mi"));
    for other in ["size: 8Gi", "className: ssd", "logVolume: {}", "sync: always", "tier: {size: 8Gi}"] {
        assert_ne!(template(""), template(other), "{other}");
    }
}

#[test]
fn a_cluster_without_storage_has_no_condition_for_it() {
    let status = new_world("{}").settle(60).status;
    assert!(status.conditions.iter().all(|condition| condition.type_ != PERSISTENT));
}

/// Without its bootstrap record, a ring looks as if it had never been formed.
#[test]
fn no_volume_is_deleted_because_other_objects_were_deleted() {
    let mut world = new_world("{type: Volume}");
    world.settle(60);
    let only_volumes =
        Observed { workloads: Default::default(), statuses: Default::default(), ring: None, ..world.observed() };
    for observed in [Observed { bootstrap: None, ..only_volumes.clone() }, Observed { identity: None, ..only_volumes }]
    {
        let steps = plan(&observed, world.now).steps;
        assert!(steps.iter().all(|planned| !matches!(planned.step, Step::Volume(_))), "{steps:#?}");
    }
}

#[derive(Clone, Debug)]
enum Action {
    Drain(usize),
    KillEveryPod,
    KillPod(usize),
    Class(&'static str),
    Size(u8),
    Shards(i32),
    Wait(u8),
}

fn any_action() -> impl Strategy<Value = Action> {
    prop_oneof![
        (0..NODES.len()).prop_map(Action::Drain),
        Just(Action::KillEveryPod),
        (0..8_usize).prop_map(Action::KillPod),
        prop_oneof![Just("ssd"), Just("fixed")].prop_map(Action::Class),
        (4..8_u8).prop_map(Action::Size),
        (1..4).prop_map(Action::Shards),
        (1..15_u8).prop_map(Action::Wait),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

    /// `World` also panics if the planner deletes the volume of an active member.
    #[test]
    fn power_cuts_during_maintenance_lose_nothing_and_leave_one_volume_per_member(
        actions in prop::collection::vec(any_action(), 1..10),
        mut coin_flips in prop::collection::vec(any::<bool>(), 1..50),
    ) {
        let mut world = new_world("{type: Volume, size: 5Gi, sync: always}");
        world.settle(60);
        for action in &actions {
            let members: Vec<MemberId> = world.workloads.keys().copied().collect();
            match action {
                Action::Drain(node) => NODES.iter().for_each(|(name, _)| world.cordon(name, *name == NODES[*node].0)),
                Action::KillEveryPod => members.iter().for_each(|id| world.kill_pod(*id)),
                Action::KillPod(nth) => world.kill_pod(members[nth % members.len()]),
                Action::Class(class) => world.cluster.spec.storage.class_name = (*class).to_owned(),
                Action::Size(size) => world.cluster.spec.storage.size = format!("{size}Gi").as_str().into(),
                Action::Shards(shards) => world.cluster.spec.shards = *shards,
                Action::Wait(turns) => (0..*turns).for_each(|_| {
                    world.turn(|| {
                        coin_flips.rotate_left(1);
                        coin_flips[0]
                    });
                }),
            }
            world.turn(|| false);
        }
        NODES.iter().for_each(|(node, _)| world.cordon(node, false));
        world.settle(1_500);
        let ring = world.ring.as_ref().unwrap();
        let log = world.log.join("\n");
        prop_assert_eq!(world.rings_formed, 1, "{}", log);
        prop_assert!(ring.shards.values().all(|shard| shard.losses + shard.disks.tails_lost == 0), "{}", log);
        prop_assert!(world.storage.pvcs.keys().eq(ring.members.keys()), "{:?}\n{}", world.volumes(), log);
    }
}

#[test]
fn the_limit_of_ephemeral_storage_can_be_set() {
    let sets = first_members(new_world("{type: Ephemeral, size: 8Gi, limit: 10Gi}"));
    assert_eq!(pod(&sets[0])["containers"][0]["resources"]["limits"]["ephemeral-storage"], "10Gi");
    for wrong in
        ["{type: Volume, limit: 10Gi}", "{type: Ephemeral, size: 8Gi, limit: 4Gi}", "{type: Ephemeral, limit: 1}"]
    {
        let world = new_world(wrong);
        assert!(ringmaster_plan::Spec::of(&world.cluster, "image").is_err(), "{wrong}");
    }
}

#[test]
fn argo_cd_is_told_not_to_prune_or_delete_volumes() {
    let sets = first_members(new_world("{type: Volume}"));
    let annotations = &sets[0]["spec"]["volumeClaimTemplates"][0]["metadata"]["annotations"];
    assert_eq!(annotations["argocd.argoproj.io/sync-options"], "Prune=false,Delete=false");
}

#[test]
fn a_migration_that_exhausts_the_tier_is_aborted_at_once_and_not_repeated() {
    let mut world = new_world("{type: Volume, tier: {size: 4Gi}}");
    (world.cluster.spec.shards, world.cluster.spec.copies) = (2, 1);
    world.cluster.spec.memory.policy = ringmaster_plan::crd::EvictionPolicy::Noeviction;
    world.storage.values_stay_in_memory = true;
    world.settle(60);
    world.set_data_size(|_| 700);
    world.cluster.spec.shards = 1;
    let migrating = (0..120).filter(|_| {
        world.turn(|| true);
        !world.ring.as_ref().unwrap().moves.is_empty()
    });
    assert!(migrating.count() <= 3, "{}", world.log.join("\n"));
    let status = world.cluster.status.clone().unwrap();
    assert_eq!(status.state, "TooLittleMemory");
    assert!(status.message.contains("1400Mi") && !status.message.contains("tier.size"), "{}", status.message);
    world.set_data_size(|_| 400);
    world.settle(200);
}

#[test]
fn scaling_out_can_be_reverted_at_any_moment() {
    for turns in 1..8 {
        let mut world = new_world("{type: Volume}");
        world.settle(60);
        world.cluster.spec.shards = 2;
        (0..turns).for_each(|_| drop(world.turn(|| true)));
        world.cluster.spec.shards = 1;
        world.settle(300);
        let members = world.ring.as_ref().unwrap().members.values();
        assert_eq!(members.filter(|member| member.is_active() && member.shard.is_some()).count(), 2, "{turns}");
    }
}
