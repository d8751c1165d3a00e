//! Tests that repeatedly reconcile a cluster against a fake API server, which can reject requests, preserves others'
//! fields, and counts writes.

#![allow(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing, reason = "a test")]

mod acceptance;
mod addresses;
mod api;
mod backups;
mod buckets;
mod connection;
mod copies;
mod flushes;
mod following;
mod mistakes;
mod pods;
mod recovery;
mod users;
mod volumes;

use std::sync::Arc;

use axum::http::Method;
use kube::runtime::events::{Recorder, Reporter};
use ringmaster_client::members::Members;
use ringmaster_plan::backups::JobSettings;
use ringmaster_plan::crd::CacheClusterStatus;
use ringmaster_plan::observed::Defaults;
use ringmaster_ring::MemberId;
use serde_json::{Value, json};

use super::{
    ActOutcome, BucketCache, Clocks, Context, Passwords, Tokens, TtlCache, list_nodes, query_members, read, reconcile,
};
use crate::metrics::Metrics;
use api::FakeApi;

const CLUSTER: &str = "/apis/cache.ringmaster.dev/v1alpha1/namespaces/shop/cacheclusters/sessions";
const SERVICE: &str = "/api/v1/namespaces/shop/services/sessions";
const SETS: &str = "/apis/apps/v1/namespaces/shop/statefulsets";

async fn fixture() -> (FakeApi, Context) {
    let api = FakeApi::default();
    let metadata = json!({
        "name": "sessions", "namespace": "shop", "uid": "6f1e5a4c-0000-4000-8000-000000000001", "generation": 1,
    });
    api.put(
        CLUSTER,
        json!({
            "apiVersion": "cache.ringmaster.dev/v1alpha1", "kind": "CacheCluster",
            "metadata": metadata, "spec": {"shards": 1, "copies": 2},
        }),
    );
    let client = api.client().await;
    let context = Context {
        client: client.clone(),
        nodes: list_nodes(&client).await.unwrap(),
        rings: Default::default(),
        wakeups: Default::default(),
        failures: Default::default(),
        members: Members::default(),
        recorder: Recorder::new(client, Reporter { controller: "ringmaster".to_owned(), instance: None }),
        metrics: Arc::new(Metrics::default()),
        defaults: Defaults { image: "ringmaster-node:1".to_owned() },
        validator: |_| Vec::new(),
        endpoints: TtlCache::default(),
        connection_secrets: TtlCache::default(),
        reported_pods: TtlCache::default(),
        reported_flushes: TtlCache::default(),
        rendered: TtlCache::default(),
        tokens: Tokens::default(),
        clocks: Clocks::default(),
        passwords: Passwords::default(),
        buckets: BucketCache::default(),
        backups: super::ReferencedClusters::default(),
        jobs: JobSettings { image: "ringmaster:1".to_owned(), logs_json: true },
        turns: Arc::new(crate::controller::Turns::new()),
    };
    (api, context)
}

async fn reconcile_once(context: &Context) -> ActOutcome {
    reconcile(context, "shop", "sessions").await.unwrap()
}

fn condition(api: &FakeApi, kind: &str) -> (String, String, String) {
    let cluster = api.object(CLUSTER);
    let found = cluster["status"]["conditions"].as_array().unwrap().iter().find(|found| found["type"] == kind).cloned();
    let text = |key: &str| found.as_ref().unwrap()[key].as_str().unwrap().to_owned();
    (text("status"), text("reason"), text("message"))
}

#[tokio::test]
async fn a_reconciliation_that_finds_nothing_new_writes_nothing() {
    let (api, context) = fixture().await;
    for _ in 0..3 {
        reconcile_once(&context).await;
    }
    // Two copies and a witness were created; none of them is running yet.
    assert!((1..=3).all(|member| api.object(&format!("{SETS}/sessions-{member}")).is_object()));
    api.take_writes();
    let outcome = reconcile_once(&context).await;
    assert_eq!(api.take_writes(), Vec::<String>::new());
    assert!(!outcome.changed && outcome.failed.is_none());
}

/// `kubectl ringmaster` works this way, since it cannot reach pod IPs.
#[tokio::test]
async fn members_can_be_queried_through_the_api_server() {
    let (api, context) = fixture().await;
    let pod = "/api/v1/namespaces/shop/pods/sessions-1-0";
    let labels = json!({
        "app.kubernetes.io/component": "cache", "ringmaster.dev/cluster": "6f1e5a4c-0000-4000-8000-000000000001",
        "ringmaster.dev/member": "1",
    });
    let metadata = json!({"name": "sessions-1-0", "namespace": "shop", "labels": labels});
    // No member listens at this IP.
    let status = json!({"podIP": "127.0.0.1"});
    api.put(pod, json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "status": status}));
    let reply = include_str!("../../../../ring/tests/golden/status-0.1.json");
    let mut reply: Value = serde_json::from_str(reply).unwrap();
    reply["cluster"] = json!("6f1e5a4c000040008000000000000001");
    api.put(&format!("{pod}:8379/proxy/v1/status"), reply);
    let cluster = read(&context.client, "shop", "sessions").await.unwrap().unwrap();
    let members = Members::through_api_server(context.client.clone(), None);
    let (_, statuses) = query_members(&context.client, &members, &cluster).await.unwrap();
    assert_eq!(statuses.into_keys().collect::<Vec<_>>(), [MemberId(1)]);
}

#[tokio::test]
async fn pods_are_listed_once_unless_an_address_has_changed() {
    let (api, mut context) = fixture().await;
    context.members = Members::through_api_server(context.client.clone(), None);
    let pods = "/api/v1/namespaces/shop/pods";
    // Returns how often the pods were listed, and how often the member was queried.
    let observe_at = async |recent| {
        let cluster = read(&context.client, "shop", "sessions").await.unwrap().unwrap();
        let Context { client, members, nodes, passwords, defaults, .. } = &context;
        let known = super::observe::Known { endpoints: recent, spec_refusal: None };
        let observed = super::observe::observe_at(known, client, members, nodes, passwords, cluster, defaults.clone());
        let (_, handles) = observed.await.unwrap();
        (
            [pods, &format!("{pods}/sessions-1-0:8379/proxy/v1/status")].map(|path| api.take_reads(path)),
            handles.endpoints,
        )
    };
    let (reads, endpoints) = observe_at(None).await;
    assert_eq!(reads, [2, 0]);
    let mut labels = ringmaster_plan::names::selector("6f1e5a4c-0000-4000-8000-000000000001");
    labels.insert("ringmaster.dev/member".to_owned(), "1".to_owned());
    let metadata = json!({"name": "sessions-1-0", "namespace": "shop", "labels": labels});
    api.put(&format!("{pods}/sessions-1-0"), json!({"metadata": metadata, "status": {"podIP": "127.0.0.1"}}));
    let (reads, endpoints) = observe_at(Some(endpoints)).await;
    assert_eq!(reads, [2, 1]);
    assert_eq!(observe_at(Some(endpoints)).await.0, [1, 1]);
}

#[tokio::test]
async fn members_log_as_the_operator_does() {
    let (api, context) = fixture().await;
    for _ in 0..3 {
        reconcile_once(&context).await;
    }
    let set = api.object(&format!("{SETS}/sessions-1"));
    let environment = set["spec"]["template"]["spec"]["containers"][0]["env"].as_array().unwrap();
    assert!(environment.contains(&json!({"name": "RINGMASTER_LOG_FORMAT", "value": "json"})), "{environment:?}");
}

/// An autoscaler has just added the node, and the node watch lags behind the pod list.
#[tokio::test]
async fn a_node_that_the_watch_does_not_know_yet_is_not_lost() {
    let (api, context) = fixture().await;
    for _ in 0..3 {
        reconcile_once(&context).await;
    }
    let ready = json!([{"type": "Ready", "status": "True"}]);
    api.put("/api/v1/nodes/new", json!({"metadata": {"name": "new"}, "status": {"conditions": ready}}));
    let labels = api.object(&format!("{SETS}/sessions-1"))["metadata"]["labels"].clone();
    let metadata = json!({"name": "sessions-1-0", "namespace": "shop", "uid": "a", "labels": labels});
    api.put(
        "/api/v1/namespaces/shop/pods/sessions-1-0",
        json!({"metadata": metadata, "spec": {"nodeName": "new", "containers": []}}),
    );
    api.take_writes();
    reconcile_once(&context).await;
    let deletions: Vec<String> = api.take_writes().into_iter().filter(|write| write.starts_with("DELETE")).collect();
    assert_eq!(deletions, Vec::<String>::new());
}

#[tokio::test]
async fn a_cluster_that_cannot_be_decoded_does_not_block_others() {
    let (api, context) = fixture().await;
    let mut broken = api.object(CLUSTER);
    broken["metadata"]["name"] = json!("broken");
    broken["spec"]["shards"] = json!("three");
    api.put("/apis/cache.ringmaster.dev/v1alpha1/namespaces/shop/cacheclusters/broken", broken);
    let error = reconcile(&context, "shop", "broken").await.unwrap_err();
    assert_eq!(error.kind(), "undecodable");
    assert!(error.to_string().contains("broken") && error.to_string().contains("three"), "{error}");
    reconcile_once(&context).await;
    reconcile_once(&context).await;
    assert!(api.object(&format!("{SETS}/sessions-1")).is_object());
}

#[tokio::test]
async fn a_rejected_step_blocks_no_other_and_is_reported_once() {
    let (api, context) = fixture().await;
    reconcile_once(&context).await;
    api.refuse(Method::POST, "statefulsets");
    let outcome = reconcile_once(&context).await;
    assert_eq!(outcome.failed, Some("api"));
    for (kind, status) in [("Progressing", "False"), ("Degraded", "True")] {
        let (actual, reason, message) = condition(&api, kind);
        assert_eq!((actual.as_str(), reason.as_str()), (status, "Forbidden"));
        assert!(message.contains("Creating sessions-1") && message.contains("exceeded quota: small"), "{message}");
    }
    api.take_writes();
    reconcile_once(&context).await;
    assert_eq!(api.take_writes(), Vec::<String>::new(), "the same failure was reported twice");
    api.refuse_nothing();
    reconcile_once(&context).await;
    assert!(api.object(&format!("{SETS}/sessions-1")).is_object());
    assert_eq!(condition(&api, "Progressing").0, "True");
}

#[tokio::test]
async fn a_rejected_pdb_does_not_block_member_creation() {
    let (api, context) = fixture().await;
    api.refuse(Method::PATCH, "poddisruptionbudgets");
    reconcile_once(&context).await;
    reconcile_once(&context).await;
    assert!(api.object(&format!("{SETS}/sessions-1")).is_object());
    assert_eq!(condition(&api, "Degraded").1, "Forbidden");
}

#[tokio::test]
async fn a_service_of_somebody_else_is_left_alone() {
    let (api, context) = fixture().await;
    let theirs = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "sessions", "namespace": "shop"},
        "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]},
    });
    api.put(SERVICE, theirs);
    let before = api.object(SERVICE);
    reconcile_once(&context).await;
    reconcile_once(&context).await;
    assert_eq!(api.object(SERVICE), before);
    let (_, reason, message) = condition(&api, "Degraded");
    assert_eq!(reason, "NameTaken");
    assert!(message.contains("Service sessions"), "{message}");
    // The other steps still run.
    assert!(api.object(&format!("{SETS}/sessions-1")).is_object());
}

#[tokio::test]
async fn a_stateful_set_of_somebody_else_is_no_member() {
    let (api, context) = fixture().await;
    let owner = json!([{"apiVersion": "v1", "kind": "X", "name": "x", "uid": "another", "controller": true}]);
    let metadata = json!({"name": "sessions-2", "namespace": "shop", "ownerReferences": owner});
    api.put(&format!("{SETS}/sessions-2"), json!({"metadata": metadata}));
    reconcile_once(&context).await;
    reconcile_once(&context).await;
    assert_eq!(condition(&api, "Progressing").1, "NameTaken");
    assert!(api.object(&format!("{SETS}/sessions-3")).is_object());
}

#[tokio::test]
async fn an_unwanted_proxy_service_is_deleted_only_if_it_is_ours() {
    let (api, context) = fixture().await;
    reconcile_once(&context).await;
    let mut service = api.object(SERVICE);
    service["metadata"]["name"] = json!("sessions-outside");
    for is_ours in [true, false] {
        if !is_ours {
            service["metadata"]["ownerReferences"] = Value::Null;
        }
        api.put(&format!("{SERVICE}-outside"), service.clone());
        api.take_writes();
        reconcile_once(&context).await;
        let writes = api.take_writes();
        let is_deleted = |write: &String| write.starts_with("DELETE") && write.contains("sessions-outside");
        assert_eq!(writes.iter().any(is_deleted), is_ours, "{writes:?}");
    }
}

#[tokio::test]
async fn an_edited_service_of_ours_is_restored() {
    let (api, context) = fixture().await;
    reconcile_once(&context).await;
    api.change(SERVICE, |service| {
        service["spec"]["selector"]["track"] = json!("stable");
        service["metadata"]["labels"] = Value::Null;
    });
    assert!(reconcile_once(&context).await.changed);
    let service = api.object(SERVICE);
    assert_eq!(service["spec"]["selector"]["track"], Value::Null);
    assert!(service["metadata"]["labels"].is_object());
}

/// Adds a pod for the first member that is scheduled but has no container yet.
fn start_first_member(api: &FakeApi) {
    let labels = api.object(&format!("{SETS}/sessions-1"))["metadata"]["labels"].clone();
    let metadata = json!({"name": "sessions-1-0", "namespace": "shop", "uid": "a", "labels": labels});
    let scheduled = json!([{"type": "PodScheduled", "status": "True", "lastTransitionTime": "2027-01-15T08:00:00Z"}]);
    api.put(
        "/api/v1/namespaces/shop/pods/sessions-1-0",
        json!({"metadata": metadata, "spec": {"containers": []}, "status": {"conditions": scheduled}}),
    );
}

#[tokio::test]
async fn a_foreign_pdb_that_selects_members_is_reported() {
    let (api, context) = fixture().await;
    let put_pdb = |name: &str, selector: Value| {
        let path = format!("/apis/policy/v1/namespaces/shop/poddisruptionbudgets/{name}");
        api.put(&path, json!({"metadata": {"name": name, "namespace": "shop"}, "spec": {"selector": selector}}));
    };
    put_pdb("everything", json!({}));
    put_pdb("nothing", Value::Null);
    put_pdb("web", json!({"matchExpressions": [{"key": "app", "operator": "In", "values": ["web"]}]}));
    reconcile_once(&context).await;
    reconcile_once(&context).await;
    start_first_member(&api);
    reconcile_once(&context).await;
    let (_, reason, message) = condition(&api, "Degraded");
    assert_eq!(reason, "SeveralBudgets", "{message}");
    assert!(message.contains("delete everything, or"), "{message}");
}

#[tokio::test]
async fn a_missing_password_is_reported_at_once() {
    let (api, context) = fixture().await;
    api.change(CLUSTER, |cluster| cluster["spec"]["auth"] = json!({"passwordSecret": {"name": "cache-password"}}));
    reconcile_once(&context).await;
    reconcile_once(&context).await;
    start_first_member(&api);
    api.take_writes();
    reconcile_once(&context).await;
    let (status, reason, message) = condition(&api, "Progressing");
    assert_eq!((status.as_str(), reason.as_str()), ("False", "PasswordMissing"));
    assert!(message.contains("kubectl create secret generic cache-password -n shop"), "{message}");
    api.put("/api/v1/namespaces/shop/secrets/cache-password", json!({"metadata": {}, "data": {"pasword": "eA=="}}));
    reconcile_once(&context).await;
    assert!(condition(&api, "Progressing").2.contains("has no key password (its keys: pasword)"));
}

#[tokio::test]
async fn a_pod_rejection_is_quoted_once_with_a_hint() {
    let (api, context) = fixture().await;
    reconcile_once(&context).await;
    reconcile_once(&context).await;
    for member in 1..=3 {
        let set = api.object(&format!("{SETS}/sessions-{member}"))["metadata"]["uid"].clone();
        let message = format!(
            "create Pod sessions-{member}-0 in StatefulSet sessions-{member} failed error: pods \"sessions-{member}-0\" is forbidden: exceeded quota: small, used: pods=2"
        );
        api.put(
            &format!("/api/v1/namespaces/shop/events/{member}"),
            json!({"metadata": {}, "involvedObject": {"uid": set}, "reason": "FailedCreate", "message": message}),
        );
    }
    api.take_writes();
    reconcile_once(&context).await;
    let (_, reason, message) = condition(&api, "Degraded");
    assert_eq!(reason, "PodNotCreated");
    assert_eq!(message.matches("exceeded quota: small, used: pods=2").count(), 1, "{message}");
    assert!(message.contains("`kubectl describe quota -n shop`"), "{message}");
    let events = || api.take_writes().into_iter().filter(|write| write.ends_with("/events")).count();
    assert_eq!(events(), 1);
    reconcile_once(&context).await;
    assert_eq!(events(), 0, "the same rejection was reported twice");
}

#[tokio::test]
async fn each_loss_has_an_event_of_its_own() {
    let (api, context) = fixture().await;
    let cluster = super::read(&context.client, "shop", "sessions").await.unwrap().unwrap();
    for times in 1..=2 {
        let lost = json!({
            "type": "DataLost", "status": "True", "reason": "NoCopyLeft", "message": format!("shard 0: {times} times"),
            "lastTransitionTime": "2027-01-15T08:00:00Z",
        });
        let conditions = vec![serde_json::from_value(lost).unwrap()];
        super::act::report_problems(&context, &cluster, &CacheClusterStatus { conditions, ..Default::default() }).await;
    }
    let writes = api.take_writes();
    assert!(writes.len() == 2 && writes.iter().all(|write| write.starts_with("POST")), "{writes:?}");
}

#[tokio::test]
async fn a_port_that_somebody_added_to_our_service_stays_and_costs_no_request() {
    let (api, context) = fixture().await;
    for _ in 0..3 {
        reconcile_once(&context).await;
    }
    let ports = || api.object(SERVICE)["spec"]["ports"].as_array().unwrap().len();
    let own = ports();
    api.change(SERVICE, |service| {
        let ports = service["spec"]["ports"].as_array_mut().unwrap();
        ports.insert(0, json!({"name": "metrics", "port": 9121}));
    });
    api.take_writes();
    let outcome = reconcile_once(&context).await;
    assert_eq!((outcome.changed, api.take_writes()), (false, Vec::new()));
    assert_eq!(ports(), own + 1);
}

#[test]
fn abandoned_and_completed_replacements_have_different_events() {
    use ringmaster_ring::{Command, ReplaceReason, ReserveMember, Ring};
    let ring: Ring = serde_json::from_str(include_str!("../../../../ring/tests/golden/ring-0.1.json")).unwrap();
    let member = MemberId(2);
    let spare = ring.next_serial;
    let wanted = ReserveMember {
        if_next_serial: spare,
        shard: ring.members[&member].shard,
        template: String::new(),
        replaces: Some(member),
        reason: Some(ReplaceReason::NodeCordoned),
    };
    let ring = ring.apply(&Command::ReserveMember(wanted)).unwrap();
    let reason = |member: MemberId| {
        let retire = Command::Retire { member, if_version: ring.members[&member].version };
        super::act::reason(&ringmaster_plan::Step::Propose(retire), Some(&ring))
    };
    assert_eq!((reason(member), reason(spare)), ("MemberRetired", "ReplacementGivenUp"));
}

#[tokio::test]
async fn a_cluster_that_cannot_be_decoded_names_the_field_in_its_status() {
    let deep = (0..140).fold(json!(1), |inner, _| json!({"a": inner}));
    let deep = json!({"limits": {"cpu": deep}});
    for (field, value, named) in
        [("resources", deep, "spec.resources.limits.cpu"), ("shards", json!("three"), "spec.shards")]
    {
        let (api, context) = fixture().await;
        reconcile_once(&context).await;
        api.change(CLUSTER, |cluster| cluster["spec"][field] = value);
        reconcile_once(&context).await;
        let (status, reason, message) = condition(&api, "Stalled");
        assert_eq!((&*status, &*reason), ("True", "InvalidSpec"));
        assert!(message.contains(named), "{message}");
        assert!(api.object(&format!("{SETS}/sessions-3")).is_object(), "the last accepted spec is still in effect");

        api.change(CLUSTER, |cluster| {
            (cluster["spec"]["copies"], cluster["status"]["acceptedSpec"]) = (json!(""), json!(""))
        });
        for writes in [1, 0] {
            api.take_writes();
            assert_eq!(reconcile(&context, "shop", "sessions").await.unwrap_err().kind(), "undecodable");
            assert_eq!(api.take_writes().len(), writes);
        }
        assert!(condition(&api, "Stalled").2.contains("spec.copies") && condition(&api, "Degraded").0 == "Unknown");
    }
}

#[tokio::test]
async fn each_oom_kill_is_in_the_status_and_has_one_event() {
    let (api, context) = fixture().await;
    reconcile_once(&context).await;
    reconcile_once(&context).await;
    start_first_member(&api);
    let events_after_kill = async |ago_s: i64| {
        let at =
            ringmaster_plan::Timestamp::from_second(ringmaster_plan::Timestamp::now().as_second() - ago_s).unwrap();
        let killed = json!({"terminated": {"exitCode": 137, "reason": "OOMKilled", "finishedAt": at.to_string()}});
        let container = json!({
            "name": "node", "image": "", "imageID": "", "ready": true, "restartCount": 1,
            "state": {"running": {}}, "lastState": killed,
        });
        api.change("/api/v1/namespaces/shop/pods/sessions-1-0", |pod| {
            pod["status"]["containerStatuses"] = json!([container]);
        });
        reconcile_once(&context).await;
        reconcile_once(&context).await;
        api.changes(&mut 0).await.iter().filter(|change| change.object["reason"] == "OOMKilled").count()
    };
    assert_eq!(events_after_kill(3_600).await, 0);
    assert_eq!(events_after_kill(60).await, 1);
    let (_, reason, message) = condition(&api, "Degraded");
    assert!(reason == "OOMKilled" && message.contains("sessions-1"), "{reason}: {message}");
    assert_eq!(events_after_kill(5).await, 2);
}
