//! Tests of how backups and restores are planned: their Jobs, their statuses, and the operations that they block.

use crate::world::World;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use ringmaster_plan::backups::{
    BackupPlan, ClusterContext, JobSettings, JobState, Schedule, obsolete, plan_backup, restore_job,
};
use ringmaster_plan::crd::{BackupPhase, CacheBackup};
use ringmaster_plan::{Blocker, Timestamp, plan};
use ringmaster_ring::{Command, Generation, Settings};
use serde_json::{Value, json};

const NODES: [(&str, &str); 3] = [("node1", "zone-1"), ("node2", "zone-2"), ("node3", "zone-3")];
const WITH_BACKUP: &str = "{shards: 2, copies: 2, pod: {labels: {team: shop}}, backup: {to: 's3://b/p', secretName: s3, schedule: '0 3 * * *', keep: 2}}";
const RESTORED: &str =
    "{shards: 2, copies: 2, restoreFrom: {url: 's3://b/p/old/1', secretName: s3, buckets: {shop: copy}}}";

fn running_world(spec: &str) -> World {
    let mut world = World::new(serde_yaml::from_str(spec).unwrap(), &NODES);
    world.cluster.metadata.creation_timestamp = Some(Time(world.now));
    run_turns(&mut world, 40);
    world
}

fn run_turns(world: &mut World, count: u32) {
    (0..count).for_each(|_| drop(world.turn(|| true)));
}

fn settings() -> JobSettings {
    JobSettings { image: "ringmaster:1".to_owned(), logs_json: false }
}

fn manual_backup(world: &World) -> CacheBackup {
    let metadata = json!({"name": "now", "namespace": "default", "uid": "u", "creationTimestamp": Time(world.now)});
    serde_json::from_value(json!({"metadata": metadata, "spec": {"cluster": "sessions"}})).unwrap()
}

fn backup_plan(world: &World, backup: &CacheBackup, job: Option<JobState>) -> BackupPlan {
    let observed = world.observed();
    let context = ClusterContext { observed: &observed, plan: &plan(&observed, world.now), jobs: &settings() };
    plan_backup(backup, Some(context), job, world.now)
}

fn arguments(job: &Job) -> String {
    job.spec.as_ref().unwrap().template.spec.as_ref().unwrap().containers[0].args.as_ref().unwrap().join(" ")
}

fn condition(world: &World, kind: &str) -> (String, String) {
    let conditions = &world.cluster.status.as_ref().unwrap().conditions;
    conditions.iter().find(|it| it.type_ == kind).map(|it| (it.status.clone(), it.reason.clone())).unwrap()
}

fn set_restoring(world: &mut World, restoring: Option<u32>) -> Result<(), String> {
    let ring = world.ring.as_ref().unwrap();
    let settings = Settings { restoring, ..ring.settings.clone() };
    world.execute(&ringmaster_plan::Step::Propose(Command::Configure { if_version: ring.settings_version, settings }))
}

#[test]
fn a_backup_job_is_restricted_has_the_users_labels_and_is_not_labelled_as_a_member() {
    let world = running_world(WITH_BACKUP);
    let BackupPlan { job, status } = backup_plan(&world, &manual_backup(&world), None);
    assert_eq!((status.phase, &*status.url), (BackupPhase::Running, "s3://b/p/sessions/now"));
    assert!(
        arguments(job.as_ref().unwrap())
            .ends_with("backup --url=s3://b/p/sessions/now --deadline-seconds=3600 --run=u")
    );
    let template = &json!(job)["spec"]["template"];
    let labels = &template["metadata"]["labels"];
    let pod = &template["spec"];
    assert_eq!((&labels["team"], &labels["app.kubernetes.io/component"]), (&json!("shop"), &json!("backup")));
    assert_eq!(pod["securityContext"], json!({"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}}));
    assert_eq!(pod["containers"][0]["securityContext"]["capabilities"], json!({"drop": ["ALL"]}));
    assert_eq!(pod["containers"][0]["envFrom"], json!([{"secretRef": {"name": "s3"}}]));
}

#[test]
fn jobs_may_have_their_own_service_account_without_new_members() {
    let mut world = running_world(WITH_BACKUP);
    let account = |world: &World| {
        json!(backup_plan(world, &manual_backup(world), None).job)["spec"]["template"]["spec"]["serviceAccountName"]
            .clone()
    };
    let members: Vec<_> = world.observed().workloads.into_keys().collect();
    world.cluster.spec.pod.job_service_account_name = "uploader".to_owned();
    run_turns(&mut world, 10);
    assert_eq!((account(&world), world.observed().workloads.into_keys().collect()), (json!("uploader"), members));
    world.cluster.spec.pod.job_service_account_name.clear();
    world.cluster.spec.pod.service_account_name = "cache".to_owned();
    assert_eq!(account(&world), "cache");
}

#[test]
fn slot_migrations_and_backups_wait_for_each_other() {
    let mut world = running_world(WITH_BACKUP);
    world.environment.running_backup = Some("now".to_owned());
    world.cluster.spec.shards = 3;
    run_turns(&mut world, 40);
    assert!(world.log.iter().all(|line| !line.starts_with("Migrating slots")), "{:?}", world.log);
    assert!(world.cluster.status.as_ref().unwrap().message.contains("waiting for the backup now"));
    world.environment.running_backup = None;
    for _ in 0..2 {
        let BackupPlan { job, status } = backup_plan(&world, &manual_backup(&world), None);
        assert_eq!((job, status.phase, &*status.reason), (None, BackupPhase::Pending, "SlotsMove"));
        run_turns(&mut world, 1);
    }
    world.settle(200);
    assert!(backup_plan(&world, &manual_backup(&world), None).job.is_some());
}

#[test]
fn a_backup_that_cannot_start_reports_why_even_after_its_deadline() {
    let mut world = running_world(WITH_BACKUP);
    world.ring.as_mut().unwrap().settings.restoring = Some(1);
    let mut backup = manual_backup(&world);
    backup.spec.deadline_seconds = Some(10);
    backup.status = Some(backup_plan(&world, &backup, None).status);
    assert_eq!(backup.status.as_ref().unwrap().reason, "ClusterNotReady");
    run_turns(&mut world, 10);
    let status = backup_plan(&world, &backup, None).status;
    assert_eq!((status.phase, &*status.reason), (BackupPhase::Failed, "DeadlineExceeded"));
    assert!(status.message.contains("is being restored"), "{}", status.message);
}

#[test]
fn a_backup_whose_job_cannot_be_read_reports_that_and_fails_at_its_deadline() {
    let forbidden =
        || Some(JobState::Forbidden(Blocker { reason: "Forbidden".into(), message: "no right on jobs".into() }));
    for phase in [BackupPhase::Pending, BackupPhase::Running] {
        let world = running_world(WITH_BACKUP);
        let mut backup = manual_backup(&world);
        backup.status = (phase == BackupPhase::Running).then(|| backup_plan(&world, &backup, None).status);
        let BackupPlan { job, status } = backup_plan(&world, &backup, forbidden());
        assert_eq!((job, status.phase, &*status.reason), (None, phase, "Forbidden"));
        assert_eq!(status.url.is_empty(), phase == BackupPhase::Pending);
        backup.status = Some(status);
        backup.metadata.creation_timestamp = Some(Time(Timestamp::from_second(world.now.as_second() - 3_700).unwrap()));
        let status = backup_plan(&world, &backup, forbidden()).status;
        assert_eq!((status.phase, &*status.reason), (BackupPhase::Failed, "DeadlineExceeded"));
        assert!(status.message.contains("no right on jobs"), "{}", status.message);
    }
}

#[test]
fn the_exit_of_a_sidecar_does_not_affect_the_job_state() {
    let container = |name: &str, state: Value| json!({"name": name, "image": "i", "imageID": "i", "ready": false, "restartCount": 0, "state": state});
    let exited_with = |report: Value| json!({"terminated": {"exitCode": 0, "message": report.to_string()}});
    let sidecar = container("a-proxy", exited_with(json!({"failed": {"reason": "A", "message": "b"}})));
    let state = |own: Value| {
        let pod = json!({"status": {"containerStatuses": [sidecar, container("backup", own)]}});
        JobState::of(&Job::default(), &[serde_json::from_value(pod).unwrap()], None, Timestamp::UNIX_EPOCH)
    };
    assert_eq!(state(json!({"running": {}})), JobState::Running);
    assert!(matches!(state(exited_with(json!({"done": {}}))), JobState::Done(Some(_))));
}

#[test]
fn a_copy_of_a_scheduled_resource_is_a_manual_backup() {
    let world = running_world(WITH_BACKUP);
    let schedule = Schedule::of(&world.cluster, world.now).unwrap().unwrap();
    let scheduled = schedule.due(&world.cluster, &[], "2027-01-16T03:00:02Z".parse().unwrap()).unwrap();
    for name in ["urgent", "sessions-20270116-0300-copy", "sessions-20270117-0300"] {
        let mut copy = scheduled.clone();
        copy.metadata.name = Some(name.to_owned());
        (copy.metadata.uid, copy.metadata.creation_timestamp) = (Some("u".to_owned()), Some(Time(world.now)));
        let arguments = arguments(&backup_plan(&world, &copy, None).job.unwrap());
        assert!(arguments.ends_with(&format!("/sessions/{name} --deadline-seconds=3600 --run=u")), "{arguments}");
        copy.status = serde_json::from_value(json!({"phase": "Failed"})).unwrap();
        assert!(obsolete(&world.cluster, &vec![copy; 5]).is_empty());
    }
}

#[test]
fn the_job_state_comes_from_the_termination_message_of_its_last_pod() {
    let now = Timestamp::from_second(1_800_000_000).unwrap();
    let state = |condition: &str, states: &[Value]| {
        let job = json!({"metadata": {"name": "j"}, "status": {"conditions": [{"type": condition, "status": "True"}]}});
        let pod = |state: &Value| {
            let container = json!({"name": "backup", "image": "i", "imageID": "i", "ready": false, "restartCount": 0, "state": state});
            serde_json::from_value(json!({"status": {"containerStatuses": [container]}})).unwrap()
        };
        JobState::of(&serde_json::from_value(job).unwrap(), &states.iter().map(pod).collect::<Vec<_>>(), None, now)
    };
    let killed = json!({"terminated": {"exitCode": 137, "reason": "OOMKilled", "finishedAt": "2027-01-15T07:00:00Z"}});
    let exited_with = |report: Value| json!({"terminated": {"exitCode": 0, "message": report.to_string(), "finishedAt": "2027-01-15T07:01:00Z"}});
    let failed =
        |reason: &str, message: &str| JobState::Failed(Blocker { reason: reason.into(), message: message.into() });
    assert_eq!(state("Other", &[killed.clone(), json!({"running": {}})]), JobState::Running);
    assert_eq!(
        state("Failed", std::slice::from_ref(&killed)),
        failed("JobFailed", "the Job's container exited with code 137 (OOMKilled)")
    );
    assert_eq!(state("Other", &[exited_with(json!({"failed": {"reason": "A", "message": "b"}}))]), failed("A", "b"));
    assert_eq!(state("Complete", &[]), JobState::Done(None));
    let world = running_world(WITH_BACKUP);
    let done = state("Other", &[exited_with(json!({"done": {"bytes": 3 << 19, "keys": 5}})), killed]);
    let status = backup_plan(&world, &manual_backup(&world), Some(done)).status;
    assert_eq!(
        (status.phase, &*status.size, status.keys, status.verified),
        (BackupPhase::Completed, "1.5Mi", Some(5), true)
    );
}

#[test]
fn a_schedule_creates_each_backup_once_and_deletes_the_resources_of_pruned_backups() {
    let mut world = running_world(WITH_BACKUP);
    let cluster = world.cluster.clone();
    let schedule = Schedule::of(&world.cluster, world.now).unwrap().unwrap();
    let due = |time: &str, present: &[CacheBackup]| schedule.due(&cluster, present, time.parse().unwrap());
    // The cluster was created on 15 January at 08:00.
    assert_eq!(
        ["2027-01-15T03:00:01Z", "2027-01-16T02:59:59Z", "2027-01-16T04:00:01Z"].map(|time| due(time, &[])),
        [None, None, None]
    );
    let mut created: Vec<CacheBackup> =
        (16..24).map(|day| due(&format!("2027-01-{day}T03:00:02Z"), &[]).unwrap()).collect();
    assert_eq!(due("2027-01-16T03:10:00Z", &created), None);
    created[0].metadata.creation_timestamp = Some(Time(world.now));
    let job = backup_plan(&world, &created[0], None).job.unwrap();
    assert!(arguments(&job).ends_with("--url=s3://b/p/sessions/20270116-0300 --deadline-seconds=3600 --keep=2"));

    created.push(manual_backup(&world));
    for (backup, day) in created.iter_mut().zip([16, 17, 18, 19, 20, 21, 22, 23, 10]) {
        let url = |day| format!("s3://b/p/sessions/202701{day}-0300");
        let (phase, oldest_kept) =
            if (18..22).contains(&day) { ("Failed", String::new()) } else { ("Completed", url(day.min(17))) };
        backup.status =
            serde_json::from_value(json!({"phase": phase, "url": url(day), "oldestKept": oldest_kept})).unwrap();
    }
    let names: Vec<_> =
        obsolete(&cluster, &created).into_iter().map(|backup| backup.metadata.name.clone().unwrap()).collect();
    assert_eq!(names, ["sessions-20270116-0300", "sessions-20270118-0300"]);
    for status in created.iter_mut().filter_map(|backup| backup.status.as_mut()) {
        status.kept_before_drop.push("20270116-0300".to_owned());
    }
    assert_eq!(obsolete(&cluster, &created), [&created[2]]);

    for wrong in ["daily", "* * * * * *", "0 0 30 2 *"] {
        world.cluster.spec.backup.as_mut().unwrap().schedule = wrong.to_owned();
        run_turns(&mut world, 1);
        assert_eq!(
            (condition(&world, "Ready").0, condition(&world, "Degraded").1),
            ("True".into(), "InvalidSpec".into()),
            "{wrong}"
        );
    }
}

#[test]
fn a_cluster_is_restored_when_it_is_created_and_never_after_a_loss() {
    let mut world = running_world(RESTORED);
    assert_eq!(condition(&world, "Ready"), ("False".into(), "Restoring".into()));
    let job = restore_job(&world.observed(), &settings()).unwrap().unwrap();
    assert!(arguments(&job).ends_with("restore --url=s3://b/p/old/1 --bucket=shop=copy"));
    world.environment.restore_problem = Some(Blocker { reason: "BackupDamaged".into(), message: String::new() });
    run_turns(&mut world, 1);
    assert_eq!(condition(&world, "Degraded").1, "BackupDamaged");
    set_restoring(&mut world, None).unwrap();
    world.settle(60);
    assert_eq!(condition(&world, "Ready").0, "True");
    assert!(set_restoring(&mut world, Some(5)).is_err());

    assert_eq!(lose_ring(&mut world), (Generation(2), None));
}

/// Kills every pod. Returns the generation and the `restoring` setting of the ring that is formed next.
fn lose_ring(world: &mut World) -> (Generation, Option<u32>) {
    world.workloads.keys().copied().collect::<Vec<_>>().into_iter().for_each(|id| world.kill_pod(id));
    run_turns(world, 200);
    world.ring.as_ref().map(|ring| (ring.generation, ring.settings.restoring)).unwrap()
}

#[test]
fn a_ring_that_is_lost_during_a_restore_is_followed_by_one_that_restores_again() {
    let mut world = running_world(RESTORED);
    let job = |world: &World| restore_job(&world.observed(), &settings()).unwrap().unwrap().metadata.name;
    for generation in [2, 3] {
        let former = job(&world);
        set_restoring(&mut world, Some(1)).unwrap();
        assert_eq!(lose_ring(&mut world), (Generation(generation), Some(0)));
        for kind in ["Ready", "Restored"] {
            assert_eq!(condition(&world, kind), ("False".into(), "Restoring".into()));
        }
        assert_ne!(job(&world), former, "the Job of the lost ring has its token");
    }
    set_restoring(&mut world, None).unwrap();
    world.settle(60);
    assert_eq!(["Ready", "Restored"].map(|kind| condition(&world, kind).0), ["True", "True"]);
    assert_eq!(lose_ring(&mut world), (Generation(4), None));
}

#[test]
fn losing_the_status_while_the_next_ring_forms_does_not_restore_the_old_backup_again() {
    let mut world = running_world(RESTORED);
    set_restoring(&mut world, None).unwrap();
    world.settle(60);
    world.workloads.keys().copied().collect::<Vec<_>>().into_iter().for_each(|id| world.kill_pod(id));
    assert!((0..200).any(|_| {
        run_turns(&mut world, 1);
        world.identity.as_ref().unwrap().generation == Generation(2)
    }));
    world.cluster.status = None;
    run_turns(&mut world, 200);
    assert_eq!(world.ring.map(|ring| (ring.generation, ring.settings.restoring)), Some((Generation(2), None)));
}

#[test]
fn a_cluster_that_loses_its_status_with_its_ring_does_not_claim_to_be_restored() {
    let mut world = running_world(RESTORED);
    world.cluster.status = None;
    assert_eq!(lose_ring(&mut world), (Generation(2), None));
    assert_eq!(condition(&world, "DataLost").0, "True");
    assert!(world.cluster.status.unwrap().conditions.iter().all(|condition| condition.type_ != "Restored"));
}
