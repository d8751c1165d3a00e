//! Tests of backup Jobs and statuses. The ring is a JSON fixture here; `operator/tests/playground/backups.rs` uses real
//! members and a real S3 server.

use axum::http::Method;
use ringmaster_plan::backups::job_name;
use ringmaster_plan::{Observed, Timestamp, plan};
use ringmaster_ring::{FeatureLevel, Ring};
use serde_json::{Value, json};

use super::super::{ActOutcome, Context, backups, observe, read, reconcile};
use super::{CLUSTER, FakeApi, fixture, reconcile_once};

const BACKUPS: &str = "/apis/cache.ringmaster.dev/v1alpha1/namespaces/shop/cachebackups";
const JOBS: &str = "/apis/batch/v1/namespaces/shop/jobs";

/// Creates a `CacheBackup`, and returns the path of its Job.
fn apply_backup(api: &FakeApi, context: &Context, cluster: &str) -> String {
    let created = Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
    let metadata = json!({"name": "now", "namespace": "shop", "uid": "uid-now", "creationTimestamp": created});
    let backup = json!({"apiVersion": "cache.ringmaster.dev/v1alpha1", "kind": "CacheBackup", "metadata": metadata, "spec": {"cluster": cluster, "to": "s3://b"}});
    api.put(&format!("{BACKUPS}/now"), backup.clone());
    context.backups.record("shop", cluster);
    format!("{JOBS}/{}", job_name(&serde_json::from_value(backup).unwrap()))
}

fn status(api: &FakeApi) -> Value {
    api.object(&format!("{BACKUPS}/now"))["status"].clone()
}

/// Reconciles the backups once, for a cluster that has a ring.
async fn reconcile_backups(context: &Context, restoring: Option<u32>) -> (Observed, ActOutcome) {
    let cluster = read(&context.client, "shop", "sessions").await.unwrap().unwrap();
    let Context { client, members, nodes, passwords, defaults, .. } = context;
    let (mut observed, _) = observe(client, members, nodes, passwords, cluster, defaults.clone()).await.unwrap();
    let mut ring: Ring = serde_json::from_str(include_str!("../../../../../ring/tests/golden/ring-0.1.json")).unwrap();
    (ring.feature_level, ring.settings.restoring) = (FeatureLevel::SUPPORTED, restoring);
    observed.ring = Some(ring);
    let present = backups::observe(context, &mut observed).await;
    let mut outcome = ActOutcome::default();
    backups::reconcile(context, (&observed, &plan(&observed, Timestamp::now())), present, &mut outcome).await;
    (observed, outcome)
}

fn finish_job_pod(api: &FakeApi, job: &str, report: &Value) {
    let labels = json!({"batch.kubernetes.io/controller-uid": api.object(job)["metadata"]["uid"]});
    let state = json!({"terminated": {"exitCode": 0, "message": report.to_string()}});
    let container =
        json!({"name": "backup", "image": "i", "imageID": "i", "ready": false, "restartCount": 0, "state": state});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "job", "labels": labels}, "status": {"containerStatuses": [container]}});
    api.put("/api/v1/namespaces/shop/pods/job", pod);
}

#[tokio::test]
async fn a_cluster_without_backups_does_not_list_them() {
    let (api, context) = fixture().await;
    ["cachebackups", "jobs"].iter().for_each(|kind| api.refuse(Method::GET, kind));
    let outcome = reconcile_once(&context).await;
    assert_eq!((outcome.failed, outcome.due_in), (None, None));
}

#[tokio::test]
async fn a_backup_gets_one_job_and_its_result_reaches_the_status_and_metrics() {
    let (api, context) = fixture().await;
    let job = apply_backup(&api, &context, "sessions");
    api.refuse(Method::POST, "jobs");
    reconcile_backups(&context, None).await;
    assert!(status(&api)["phase"] == "Pending" && status(&api)["message"].as_str().unwrap().contains("exceeded quota"));
    api.refuse_nothing();
    reconcile_backups(&context, None).await;
    api.take_writes();
    let (observed, outcome) = reconcile_backups(&context, None).await;
    assert_eq!(api.take_writes(), Vec::<String>::new());
    assert!(observed.environment.running_backup.is_some() && outcome.due_in.is_some());

    finish_job_pod(&api, &job, &json!({"done": {"bytes": 2_048, "keys": 3}}));
    assert_eq!(reconcile_backups(&context, None).await.1.due_in, None);
    assert_eq!(
        ["phase", "url", "size"].map(|field| status(&api)[field].clone()),
        ["Completed", "s3://b/sessions/now", "2.0Ki"]
    );
    let metrics = context.metrics.text().unwrap();
    for (name, value) in [("bytes", 2_048), ("failed", 0)] {
        let line =
            format!("ringmaster_cachecluster_backup_{name}{{namespace=\"shop\",cachecluster=\"sessions\"}} {value}\n");
        assert!(metrics.contains(&line), "{metrics}");
    }
}

#[tokio::test]
async fn a_backup_reports_missing_job_permissions_and_fails_at_its_deadline() {
    let (api, context) = fixture().await;
    apply_backup(&api, &context, "sessions");
    api.refuse(Method::GET, "jobs");
    reconcile_backups(&context, None).await;
    assert_eq!(["phase", "reason"].map(|field| status(&api)[field].clone()), ["Pending", "Forbidden"]);
    api.change(&format!("{BACKUPS}/now"), |it| it["metadata"]["creationTimestamp"] = json!("2020-01-01T00:00:00Z"));
    reconcile_backups(&context, None).await;
    assert!(status(&api)["phase"] == "Failed" && status(&api)["message"].as_str().unwrap().contains("rejected"));
}

#[tokio::test]
async fn a_refused_list_of_pods_fails_no_backup_whose_job_has_succeeded() {
    let (api, context) = fixture().await;
    let job = apply_backup(&api, &context, "sessions");
    let (mut observed, mut outcome) = reconcile_backups(&context, None).await;
    finish_job_pod(&api, &job, &json!({"done": {}}));
    api.change(&format!("{BACKUPS}/now"), |it| it["metadata"]["creationTimestamp"] = json!("2020-01-01T00:00:00Z"));
    api.refuse(Method::GET, "pods");
    let present = backups::observe(&context, &mut observed).await;
    backups::reconcile(&context, (&observed, &plan(&observed, Timestamp::now())), present, &mut outcome).await;
    assert_eq!((outcome.failed, &status(&api)["phase"]), (Some("api"), &json!("Running")));
    api.refuse_nothing();
    reconcile_backups(&context, None).await;
    assert_eq!(status(&api)["phase"], "Completed");
}

#[tokio::test]
async fn a_rejected_scheduled_backup_is_reported_and_does_not_block_others() {
    let (api, context) = fixture().await;
    let job = apply_backup(&api, &context, "sessions");
    reconcile_backups(&context, None).await;
    finish_job_pod(&api, &job, &json!({"done": {}}));
    api.change(CLUSTER, |cluster| {
        cluster["metadata"]["creationTimestamp"] = json!("2020-01-01T00:00:00Z");
        cluster["spec"]["backup"] =
            json!({"to": "s3://b", "schedule": Timestamp::now().strftime("%M * * * *").to_string()});
    });
    api.refuse(Method::POST, "cachebackups");
    api.take_writes();
    assert_eq!(reconcile_backups(&context, None).await.1.failed, Some("api"));
    assert_eq!(status(&api)["phase"], "Completed");
    // One event is the backup's, and the other one the cluster's.
    assert_eq!(api.take_writes().iter().filter(|write| write.ends_with("/events")).count(), 2);
}

#[tokio::test]
async fn a_backup_reports_that_its_cluster_is_missing() {
    let (api, context) = fixture().await;
    apply_backup(&api, &context, "other");
    reconcile(&context, "shop", "other").await.unwrap();
    assert_eq!(status(&api)["reason"], "ClusterMissing");
}

#[tokio::test]
async fn a_restore_has_one_job_that_follows_the_spec_and_whose_failure_reaches_the_plan() {
    let (api, context) = fixture().await;
    let jobs = || api.take_writes().into_iter().filter(|write| write.contains("/jobs")).collect::<Vec<_>>();
    api.change(CLUSTER, |cluster| cluster["spec"]["restoreFrom"] = json!({"url": "s3://b/wrong"}));
    reconcile_backups(&context, None).await;
    assert!(jobs().is_empty());
    let (observed, _) = reconcile_backups(&context, Some(0)).await;
    assert_eq!(jobs(), [format!("POST {JOBS}")]);
    let name = ringmaster_plan::backups::restore_job(&observed, &context.jobs).unwrap().unwrap().metadata.name.unwrap();
    finish_job_pod(&api, &format!("{JOBS}/{name}"), &json!({"failed": {"reason": "BackupMissing", "message": ""}}));
    assert_eq!(
        reconcile_backups(&context, Some(0)).await.0.environment.restore_problem.unwrap().reason,
        "BackupMissing"
    );
    api.change(CLUSTER, |cluster| cluster["spec"]["restoreFrom"] = json!({"url": "s3://b/right"}));
    assert_eq!(reconcile_backups(&context, Some(0)).await.0.environment.restore_problem, None);
    assert_eq!(jobs(), [format!("DELETE {JOBS}/{name}"), format!("POST {JOBS}")]);
}

#[tokio::test]
async fn a_backup_whose_node_is_lost_fails_and_releases_the_slots() {
    let (api, mut context) = fixture().await;
    let job = apply_backup(&api, &context, "sessions");
    reconcile_backups(&context, None).await;
    let labels = json!({"batch.kubernetes.io/controller-uid": api.object(&job)["metadata"]["uid"]});
    let metadata = json!({"name": "job", "labels": labels, "deletionTimestamp": "2020-01-01T00:00:00Z"});
    let pod =
        json!({"metadata": metadata, "spec": {"nodeName": "n", "containers": []}, "status": {"phase": "Running"}});
    api.put("/api/v1/namespaces/shop/pods/job", pod);
    for (ready, phase) in [("True", "Running"), ("Unknown", "Failed")] {
        let conditions = json!([{"type": "Ready", "status": ready}]);
        api.put("/api/v1/nodes/n", json!({"metadata": {"name": "n"}, "status": {"conditions": conditions}}));
        context.nodes = super::list_nodes(&context.client).await.unwrap();
        reconcile_backups(&context, None).await;
        assert_eq!(status(&api)["phase"], phase);
    }
    assert_eq!(status(&api)["reason"], "NodeLost");
    assert_eq!(reconcile_backups(&context, None).await.0.environment.running_backup, None);
}

#[tokio::test]
async fn a_restored_backup_resource_is_not_run_again_and_raises_no_alert() {
    let (api, context) = fixture().await;
    let job = apply_backup(&api, &context, "sessions");
    api.change(&format!("{BACKUPS}/now"), |it| it["metadata"]["labels"] = json!({"velero.io/restore-name": "r"}));
    reconcile_backups(&context, None).await;
    assert_eq!((api.object(&job), &status(&api)["reason"]), (Value::Null, &json!("ResourceRestored")));
    assert!(!context.metrics.text().unwrap().contains("backup_failed{"));
}

#[tokio::test]
async fn the_metrics_show_when_a_scheduled_backup_is_overdue() {
    for (schedule, due) in [("0 3 1 1 *", "2020-01-01T04:00:00Z"), ("daily", "2020-01-01T00:00:00Z")] {
        let (api, context) = fixture().await;
        api.change(CLUSTER, |cluster| {
            cluster["metadata"]["creationTimestamp"] = json!("2020-01-01T00:00:00Z");
            cluster["spec"]["backup"] = json!({"to": "s3://b", "schedule": schedule});
        });
        api.refuse(Method::GET, "cachebackups");
        reconcile_once(&context).await;
        let metrics = context.metrics.text().unwrap();
        let due = due.parse::<Timestamp>().unwrap().as_second();
        let line = format!("backup_due_timestamp_seconds{{namespace=\"shop\",cachecluster=\"sessions\"}} {due}\n");
        assert!(metrics.contains(&line), "{metrics}");
    }
}

#[tokio::test]
async fn an_upgrade_of_the_operator_replaces_a_restore_job_only_if_it_fails() {
    let (api, mut context) = fixture().await;
    api.change(CLUSTER, |cluster| cluster["spec"]["restoreFrom"] = json!({"url": "s3://b/backup"}));
    let (observed, _) = reconcile_backups(&context, Some(0)).await;
    let name = ringmaster_plan::backups::restore_job(&observed, &context.jobs).unwrap().unwrap().metadata.name.unwrap();
    (context.jobs.image, context.jobs.logs_json) = ("ringmaster:2".to_owned(), false);
    api.change(CLUSTER, |cluster| cluster["spec"]["pod"] = json!({"labels": {"team": "shop"}}));
    api.take_writes();
    reconcile_backups(&context, Some(0)).await;
    assert_eq!(api.take_writes(), Vec::<String>::new());
    finish_job_pod(&api, &format!("{JOBS}/{name}"), &json!({"failed": {"reason": "Bug", "message": ""}}));
    reconcile_backups(&context, Some(0)).await;
    assert_eq!(api.take_writes(), [format!("DELETE {JOBS}/{name}"), format!("POST {JOBS}")]);
}
