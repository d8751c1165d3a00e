//! Tests of the bridge's Job and of migration events. `e2e/migration` uses real members and sources.

use ringmaster_plan::backups::restore_job;
use ringmaster_plan::{Observed, Timestamp};
use ringmaster_ring::{BridgeReport, FollowRequests, FollowSettings, FollowStage, Ring};
use serde_json::json;

use super::super::{Context, backups, observe, read, restore};
use super::{CLUSTER, FakeApi, fixture};

const JOBS: &str = "/apis/batch/v1/namespaces/shop/jobs";

async fn following_cluster() -> (FakeApi, Context) {
    let (api, context) = fixture().await;
    api.change(CLUSTER, |cluster| cluster["spec"]["follow"] = json!({"url": "redis://old", "secretName": "old"}));
    (api, context)
}

async fn reconcile_at(context: &Context, stage: FollowStage) -> Observed {
    let cluster = read(&context.client, "shop", "sessions").await.unwrap().unwrap();
    let Context { client, members, nodes, passwords, defaults, .. } = context;
    let (mut observed, _) = observe(client, members, nodes, passwords, cluster, defaults.clone()).await.unwrap();
    let mut ring: Ring = serde_json::from_str(include_str!("../../../../../ring/tests/golden/ring-0.1.json")).unwrap();
    ring.settings.restoring = (!stage.is_serving()).then_some(1);
    let url = "redis://old".to_owned();
    let wanted = FollowRequests::default();
    ring.settings.following = Some(Box::new(FollowSettings { url, stage, wanted }));
    observed.ring = Some(ring);
    backups::observe(context, &mut observed).await.unwrap();
    observed
}

/// The HTTP methods of the writes that one reconciliation sends.
async fn writes(api: &FakeApi, context: &Context, stage: FollowStage) -> String {
    api.take_writes();
    reconcile_at(context, stage).await;
    api.take_writes().iter().filter_map(|write| write.split(' ').next()).collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn the_bridge_runs_until_follow_is_removed_after_the_cut_over() {
    let (api, context) = following_cluster().await;
    let serving = || FollowStage::Serving { writes: [].into() };
    assert_eq!(writes(&api, &context, FollowStage::Forwarding).await, "POST");
    assert_eq!(writes(&api, &context, serving()).await, "");
    api.change(CLUSTER, |cluster| cluster["spec"]["follow"] = json!(null));
    assert_eq!(writes(&api, &context, FollowStage::Forwarding).await, "");
    assert_eq!(writes(&api, &context, serving()).await, "DELETE");
}

#[tokio::test]
async fn an_evicted_bridge_gets_a_new_job_but_not_in_a_loop() {
    let (api, context) = following_cluster().await;
    let job = restore_job(&reconcile_at(&context, FollowStage::Forwarding).await, &context.jobs).unwrap().unwrap();
    let path = format!("{JOBS}/{}", job.metadata.name.unwrap());
    let old = Timestamp::UNIX_EPOCH.to_string();
    let new = "2999-01-01T00:00:00Z";
    for (created, active, expected) in [(new, 0, ""), (&old, 1, ""), (&old, 0, "DELETE POST")] {
        api.change(&path, |job| {
            job["metadata"]["creationTimestamp"] = json!(created);
            job["status"] = json!({"active": active, "failed": 1});
        });
        assert_eq!(writes(&api, &context, FollowStage::Forwarding).await, expected);
    }
}

#[tokio::test]
async fn an_outdated_bridge_stays_only_while_its_first_copy_makes_progress() {
    let (api, mut context) = following_cluster().await;
    let mut observed = reconcile_at(&context, FollowStage::Forwarding).await;
    context.jobs.image = "ringmaster:2".to_owned();
    for (problem, writes) in [(json!(null), 0), (json!({"reason": "SourceUnreachable", "message": ""}), 2)] {
        let problem = serde_json::from_value(problem).unwrap();
        observed.environment.bridge = Some(BridgeReport { problem, ..BridgeReport::default() });
        api.take_writes();
        restore::reconcile_job(&context, &observed).await;
        assert_eq!(api.take_writes().len(), writes);
    }
}

#[tokio::test]
async fn a_missing_secret_is_reported() {
    let (api, context) = following_cluster().await;
    let problem = async || reconcile_at(&context, FollowStage::Forwarding).await.environment.restore_problem;
    assert_eq!(problem().await.unwrap().reason, "SecretMissing");
    api.put("/api/v1/namespaces/shop/secrets/old", json!({"metadata": {"name": "old"}}));
    assert_ne!(problem().await.map(|problem| problem.reason).as_deref(), Some("SecretMissing"));
}

#[tokio::test]
async fn catching_up_and_cutting_over_are_one_event_each() {
    let (api, context) = following_cluster().await;
    let mut cluster = read(&context.client, "shop", "sessions").await.unwrap().unwrap();
    let steps = [("False", "Copying", 0), ("True", "Following", 1), ("True", "Following", 0), ("True", "CutOver", 1)];
    for (holds, reason, events) in steps {
        let at = "2027-01-15T08:00:00Z";
        let condition =
            json!({"type": "CaughtUp", "status": holds, "reason": reason, "message": "", "lastTransitionTime": at});
        let status = serde_json::from_value(json!({"conditions": [condition]})).unwrap();
        restore::report_milestone(&context, &cluster, &status).await;
        assert_eq!(api.take_writes().len(), events, "{reason}");
        cluster.status = Some(status);
    }
}
