//! Tests of clusters that follow or import a source: their ring, Job, pods and status.

use ringmaster_plan::backups::{JobSettings, Schedule, needs_restore_job, restore_job};
use ringmaster_plan::crd::{Follow, FollowStatus, Serve, Stage};
use ringmaster_plan::{NewMember, RecoveryStep, Spec, StaleCopies, Step, build, names, recover};
use ringmaster_ring::{Command, FollowSettings, FollowStage, Generation, MemberId, ShardId};
use serde_json::{Value, json};

use crate::world::World;

const NODES: [(&str, &str); 4] = [("node1", "zone-1"), ("node2", "zone-2"), ("node3", "zone-3"), ("node4", "zone-3")];
const FOLLOW: &str = "follow: {url: 'redis://old', secretName: old, skipKeys: ['$$*']}";

fn new_world(fields: &str) -> World {
    World::new(serde_yaml::from_str(&format!("{{shards: 1, copies: 2, {fields}}}")).unwrap(), &NODES)
}

fn running_world(fields: &str) -> World {
    let mut world = new_world(fields);
    run_turns(&mut world, 60);
    world
}

fn run_turns(world: &mut World, count: u32) {
    (0..count).for_each(|_| drop(world.turn(|| true)));
}

fn edit(world: &mut World, change: impl FnOnce(&mut Follow)) {
    change(world.cluster.spec.follow.as_mut().unwrap());
    run_turns(world, 2);
}

fn report(world: &mut World, report: Value) {
    world.environment.bridge = serde_json::from_value(report).unwrap();
    run_turns(world, 1);
}

/// Performs the bridge's steps of a cut-over. The operator has not observed the result yet.
fn cut_over(world: &mut World) {
    edit(world, |follow| follow.serve = Serve::Here);
    let ring = world.ring.clone().unwrap();
    let if_version = ring.settings_version;
    let settings = ring.settings.with_stage(FollowStage::Holding);
    world.execute(&Step::Propose(Command::Configure { if_version, settings })).unwrap();
    // The planner must not change the ring's settings while the bridge holds requests.
    run_turns(world, 1);
    let command = Command::CutOver { if_version: if_version.next(), if_epochs: ring.epochs(), writes: [].into() };
    world.execute(&Step::Propose(command)).unwrap();
}

fn lose_ring(world: &mut World) {
    world.workloads.keys().copied().collect::<Vec<_>>().into_iter().for_each(|id| world.kill_pod(id));
    run_turns(world, 200);
}

fn condition(world: &World, kind: &str) -> String {
    let mut conditions = world.cluster.status.as_ref().unwrap().conditions.iter();
    conditions.find(|it| it.type_ == kind).map(|it| format!("{} {}", it.status, it.reason)).unwrap_or_default()
}

fn status(world: &World) -> &FollowStatus {
    world.cluster.status.as_ref().unwrap().follow.as_ref().unwrap()
}

fn following(world: &World) -> Option<&FollowSettings> {
    world.ring.as_ref().unwrap().settings.following.as_deref()
}

fn members(world: &World) -> Vec<MemberId> {
    world.workloads.keys().copied().collect()
}

/// Returns the bridge's Job, or the reason why the operator leaves a running Job unchanged.
fn job(world: &World) -> Value {
    let job = restore_job(&world.observed(), &JobSettings { image: "ringmaster:1".to_owned(), logs_json: false });
    job.map_or_else(|why| json!(why.reason), |job| json!(job))
}

fn arguments(pod: &Value) -> String {
    serde_json::from_value::<Vec<String>>(pod["containers"][0]["args"].clone()).unwrap().join(" ")
}

#[test]
fn a_following_cluster_is_ready_at_once_and_caught_up_later() {
    let mut world = running_world(FOLLOW);
    let conditions = ["Ready", "Progressing", "CaughtUp", "Restored"].map(|kind| condition(&world, kind));
    assert_eq!(conditions, ["True Forwarding", "False Settled", "False NoBridge", ""]);
    let problem = json!({"reason": "SourceUnreachable", "message": ""});
    for (sent, caught_up) in [
        (json!({"phase": "Copying"}), "False Copying"),
        (json!({"phase": "Following"}), "False Lagging"),
        (json!({"phase": "Following", "lagMs": 1_001}), "False Lagging"),
        (json!({"phase": "Following", "lagMs": 1_000}), "True Following"),
        (json!({"phase": "Following", "lagMs": 1, "problem": problem}), "False SourceUnreachable"),
    ] {
        report(&mut world, sent);
        assert_eq!(condition(&world, "CaughtUp"), caught_up);
    }
    assert_eq!(condition(&world, "Degraded"), "True SourceUnreachable");
}

#[test]
fn a_cluster_is_not_caught_up_before_clients_can_use_it() {
    let mut world = new_world(FOLLOW);
    for _ in 0..60 {
        report(&mut world, json!({"phase": "Following", "lagMs": 1}));
        assert_eq!(condition(&world, "CaughtUp"), condition(&world, "Ready").replace("Forwarding", "Following"));
    }
}

#[test]
fn the_status_does_not_change_with_each_report() {
    let mut world = running_world(FOLLOW);
    let reports: [fn(u64) -> Value; 3] = [
        |n| json!({"phase": "Copying", "bytesDone": 5_000 + n, "bytesTotal": 10_000}),
        |n| json!({"phase": "Copying", "keysDone": 5_000 + n}),
        |n| json!({"phase": "Following", "lagMs": n, "verification": {"equal": 5_000 + n}}),
    ];
    for (report_of, progress) in reports.into_iter().zip(["50%", "5000 keys so far", ""]) {
        report(&mut world, report_of(0));
        let before = world.cluster.status.clone();
        report(&mut world, report_of(100));
        assert_eq!((&world.cluster.status, &*status(&world).progress), (&before, progress));
    }
}

#[test]
fn requests_reach_the_ring_without_replacing_a_member_or_the_bridge() {
    let mut world = running_world(FOLLOW);
    let before = (members(&world), job(&world));
    let annotations = [(names::ANNOTATION_VERIFY, "1"), (names::ANNOTATION_ACCEPT_EMPTY, "id")];
    world.cluster.metadata.annotations = Some(annotations.map(|(key, value)| (key.into(), value.into())).into());
    edit(&mut world, |it| (it.serve, it.unfenced, it.hold_seconds) = (Serve::Here, true, Some(5)));
    assert_eq!(
        json!(following(&world).unwrap().wanted),
        json!({"cutOver": true, "unfenced": true, "ignoreClients": false, "holdMs": 5_000, "verify": "1", "acceptEmpty": "id"})
    );
    world.cluster.spec.follow.as_mut().unwrap().serve = Serve::Source;
    world.turn(|| false);
    assert!(status(&world).cut_over_pending, "the withdrawal has not reached the ring");
    world.settle(60);
    assert!(!status(&world).cut_over_pending && !following(&world).unwrap().wanted.cut_over);
    assert_eq!((members(&world), job(&world)), before);
}

#[test]
fn a_wrong_url_and_secret_can_be_corrected() {
    let mut world = running_world(FOLLOW);
    let before = job(&world);
    report(&mut world, json!({"phase": "Following", "lagMs": 1}));
    edit(&mut world, |follow| follow.url = "redis://right".to_owned());
    assert_eq!(following(&world).unwrap().url, "redis://right");
    assert_ne!(job(&world)["metadata"]["name"], before["metadata"]["name"]);
    edit(&mut world, |follow| follow.secret_name = "right".to_owned());
    assert_eq!(condition(&world, "CaughtUp"), "False SecretChanging");
    world.settle(600);
    assert_eq!(condition(&world, "CaughtUp"), "True Following");
}

#[test]
fn removing_follow_too_early_changes_nothing() {
    let mut world = running_world(FOLLOW);
    let before = (members(&world), following(&world).cloned());
    world.cluster.spec.follow = None;
    run_turns(&mut world, 60);
    assert_eq!((members(&world), following(&world).cloned()), before);
    assert_eq!((&*condition(&world, "Progressing"), job(&world)), ("False FollowRemoved", json!("FollowRemoved")));
}

#[test]
fn after_the_cut_over_the_bridge_stays_with_its_source_until_follow_is_removed() {
    let mut world = running_world(FOLLOW);
    let before = job(&world);
    cut_over(&mut world);
    edit(&mut world, |it| (it.serve, it.url) = (Serve::Source, "redis://other".to_owned()));
    let conditions = ["Ready", "CaughtUp", "Degraded"].map(|kind| condition(&world, kind));
    assert_eq!(conditions, ["True Serving", "True CutOver", "True AlreadyServing"]);
    assert!(needs_restore_job(&world.observed()) && job(&world) == before);
    world.cluster.spec.follow = None;
    assert_eq!(job(&world), Value::Null);
    world.settle(600);
    assert_eq!((following(&world), &*condition(&world, "CaughtUp")), (None, ""));
}

#[test]
fn a_new_ring_follows_again_only_before_the_cut_over() {
    let mut world = running_world(FOLLOW);
    lose_ring(&mut world);
    assert_eq!(following(&world).unwrap().stage, FollowStage::Forwarding);
    cut_over(&mut world);
    edit(&mut world, |follow| follow.serve = Serve::Source);
    lose_ring(&mut world);
    let ring = world.ring.as_ref().unwrap();
    assert_eq!((ring.generation, ring.settings.restoring, following(&world)), (Generation(3), None, None));
    assert_eq!(status(&world).stage, Stage::Serving);
}

#[test]
fn no_ring_is_formed_if_the_lost_one_may_have_cut_over_unobserved() {
    for loses_status in [false, true] {
        let mut world = running_world(FOLLOW);
        cut_over(&mut world);
        world.cluster.spec.follow.as_mut().unwrap().serve = Serve::Source;
        world.cluster.status.take_if(|_| loses_status);
        lose_ring(&mut world);
        assert_eq!((world.observed().ring, &*condition(&world, "Progressing")), (None, "False CutOverUnknown"));
    }
}

#[test]
fn survivors_that_missed_the_cut_over_do_not_forward_after_a_recovery() {
    let mut world = running_world(FOLLOW);
    for node in ["node1", "node3"] {
        world.members_on(node).into_iter().for_each(|id| world.kill_pod(id));
        world.remove_node(node);
    }
    let mut observed = world.observed();
    observed.statuses.values_mut().for_each(|status| status.generation = Generation(2));
    for (stage, forwards) in [(Stage::Forwarding, true), (Stage::Serving, false)] {
        observed.cluster.status.as_mut().unwrap().follow.as_mut().unwrap().stage = stage;
        let next = |records: &[_]| recover(&observed, records, Some(StaleCopies::Keep), world.now).unwrap().next;
        let RecoveryStep::RecordBootstrap(record) = next(&[]) else { panic!("{:?}", next(&[])) };
        let RecoveryStep::Succeed { succession, .. } = next(&[record]) else { panic!("{:?}", next(&[record])) };
        let settings = succession.former.settings;
        assert_eq!((settings.following.is_some(), settings.restoring.is_some()), (forwards, forwards));
    }
}

#[test]
fn a_wrong_spec_is_refused_without_repeating_a_password() {
    for (fields, field) in [
        ("follow: {url: 'redis://:hunter2@old'}", "spec.follow.url"),
        ("restoreFrom: {url: 'redis://:hunter2@old'}", "spec.restoreFrom.url"),
        ("restoreFrom: {url: 'https://a:hunter2@old'}", "spec.restoreFrom.url"),
        ("follow: {url: 'memcached://old'}", "spec.follow.url"),
        ("follow: {url: 'redis://old', holdSeconds: 0}", "spec.follow.holdSeconds"),
        ("follow: {url: 'redis://old'}, restoreFrom: {url: 's3://b/p'}", "spec.follow"),
        ("sentinel: {name: 'my master'}", "spec.sentinel.name"),
    ] {
        let problems = Spec::of(&new_world(fields).cluster, "image").unwrap_err();
        assert!(problems[0].field == field && !problems[0].why.contains("hunter2"), "{problems:?}");
    }
}

#[test]
fn the_bridge_has_a_spool_and_the_secret_but_no_deadline() {
    let job = job(&running_world(FOLLOW));
    let template = &job["spec"]["template"];
    let end = "--spool-dir=/spool --secret-dir=/etc/ringmaster/source";
    assert!(arguments(&template["spec"]).ends_with(&format!("restore --url=redis://old --skip-keys=$$$$* {end}")));
    assert_eq!(template["spec"]["volumes"][1], json!({"name": "spool", "emptyDir": {}}));
    assert_eq!(template["spec"]["volumes"][2]["secret"]["secretName"], "old");
    assert_eq!(template["metadata"]["annotations"][names::ANNOTATION_SAFE_VOLUMES], "spool");
    assert_eq!(job["spec"]["activeDeadlineSeconds"], Value::Null);
}

#[test]
fn an_import_from_a_server_shows_progress_keeps_its_warnings_and_gets_no_s3_credentials() {
    let mut world = running_world(
        "restoreFrom: {url: 'memcached://old', maxTtlSeconds: 60}, backup: {to: 's3://b', secretName: s3}",
    );
    let pod = &job(&world)["spec"]["template"]["spec"];
    assert!(arguments(pod).contains("--max-ttl-seconds=60") && !pod.to_string().contains("\"s3\""), "{pod}");
    report(&mut world, json!({"keysDone": 1, "keysTotal": 4, "warnings": ["A key was dropped."]}));
    assert!(json!(world.cluster.status).to_string().contains("restoring memcached://old: 25%"));
    report(&mut world, Value::Null);
    assert_eq!(world.cluster.status.unwrap().import_warnings, ["A key was dropped."]);
}

#[test]
fn members_with_data_get_the_secret_and_announce_the_service_to_sentinel_clients() {
    for (cluster_mode, port) in [(true, 6378), (false, 6379)] {
        let world = new_world(&format!("{FOLLOW}, sentinel: {{name: mymaster}}, clusterMode: {cluster_mode}"));
        let spec = Spec::of(&world.cluster, "image").unwrap();
        let set = |shard| json!(build::stateful_set(&spec, &NewMember::anywhere(MemberId(1), shard, Generation(1))));
        let [copy, witness] = [Some(ShardId(0)), None].map(|shard| set(shard)["spec"].to_string());
        let announced = format!("\"sessions.{}.svc:{port}\"", spec.namespace);
        let mounted = r#""mountPath":"/etc/ringmaster/source""#;
        for part in [&announced, mounted, r#""containerPort":26379"#, r#""secretName":"old""#, "SOURCE_SECRET_DIR"] {
            assert!(copy.contains(part) && !witness.contains(part), "{part}");
        }
        let port = &json!(build::services(&spec))[0]["spec"]["ports"][2];
        assert_eq!((&port["port"], &port["targetPort"]), (&json!(26_379), &json!("sentinel")));
    }
}

#[test]
fn scheduled_backups_start_with_the_cut_over() {
    let mut world = running_world(&format!("{FOLLOW}, backup: {{to: 's3://b', schedule: '0 3 * * *'}}"));
    world.cluster.metadata.creation_timestamp = serde_json::from_value(json!("2020-01-01T00:00:00Z")).unwrap();
    let schedule = Schedule::of(&world.cluster, world.now).unwrap().unwrap();
    let at = "2027-01-16T03:00:00Z".parse().unwrap();
    let due = |world: &World| {
        (schedule.due(&world.cluster, &[], at).is_some(), Schedule::completion_due(&world.cluster, None))
    };
    assert_eq!(due(&world), (false, None));
    cut_over(&mut world);
    run_turns(&mut world, 1);
    assert_eq!(due(&world), (true, Some(at.as_second() + 3_600)));
}
