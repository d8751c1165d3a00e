//! Objects that a tool such as Velero has copied or restored, or that `--cascade=orphan` has left behind.

use serde_json::{Value, json};

use super::{CLUSTER, SERVICE, SETS, condition, fixture, reconcile_once};

const FORMER: &str = "0dd00000-0000-4000-8000-000000000009";

fn former_labels() -> Value {
    json!(ringmaster_plan::names::labels("sessions", FORMER))
}

/// Whether the operator tries to disband a pod of a former cluster. Disbanding reads the ring's token, and that read is
/// made to fail here.
async fn is_disbanded(is_deleting: bool) -> bool {
    let (api, context) = fixture().await;
    let mut metadata = json!({"name": "sessions-7-0", "namespace": "shop", "labels": former_labels()});
    if is_deleting {
        metadata["deletionTimestamp"] = json!("2027-01-15T08:00:00Z");
    }
    let pod = json!({"metadata": metadata, "status": {"podIP": "127.0.0.1"}});
    api.put("/api/v1/namespaces/shop/pods/sessions-7-0", pod);
    api.refuse(axum::http::Method::GET, "sessions-ring-0dd00000-1");
    super::super::disband(&context, "shop", "sessions", None).await.is_err()
}

#[tokio::test]
async fn only_terminating_members_are_disbanded() {
    assert!(is_disbanded(true).await);
    assert!(!is_disbanded(false).await, "an orphan still serves its data");
}

#[tokio::test]
async fn objects_of_an_earlier_cluster_are_reported_once_with_their_cause() {
    let (api, context) = fixture().await;
    for (path, name) in [(SERVICE.to_owned(), "sessions"), (format!("{SETS}/sessions-1"), "sessions-1")] {
        api.put(&path, json!({"metadata": {"name": name, "namespace": "shop", "labels": former_labels()}}));
    }
    reconcile_once(&context).await;
    reconcile_once(&context).await;
    let (_, reason, message) = condition(&api, "Degraded");
    assert_eq!(reason, "NameTaken");
    assert_eq!(message.matches("--cascade=orphan").count(), 1, "{message}");
    assert!(message.contains(&format!("-l ringmaster.dev/cluster={FORMER}")), "{message}");
}

#[tokio::test]
async fn everything_that_the_operator_creates_is_excluded_from_velero_backups() {
    let (api, context) = fixture().await;
    api.take_writes();
    reconcile_once(&context).await;
    reconcile_once(&context).await;
    let changes = api.changes(&mut 0).await;
    let created: Vec<_> = changes.iter().filter(|it| it.path != CLUSTER && !it.path.contains("/events")).collect();
    assert!(created.len() >= 7, "{}", created.len());
    for change in created {
        assert_eq!(change.object["metadata"]["labels"]["velero.io/exclude-from-backup"], "true", "{}", change.path);
    }
}

#[tokio::test]
async fn a_deleted_cluster_is_disbanded_with_its_own_secret_but_not_with_a_copy() {
    use crate::reconcile::deletion::{RingKey, read_token};
    let (api, context) = fixture().await;
    reconcile_once(&context).await;
    let uid = api.object(CLUSTER)["metadata"]["uid"].as_str().unwrap().to_owned();
    let generation = ringmaster_ring::Generation(1);
    let origin = RingKey { namespace: "shop".to_owned(), name: "sessions".to_owned(), uid, generation };
    assert!(read_token(&context, &origin).await.unwrap().is_some());
    api.change(CLUSTER, |cluster| cluster["metadata"]["uid"] = json!(FORMER));
    assert!(read_token(&context, &origin).await.unwrap().is_some(), "the cluster was deleted and created again");
    let secret = "/api/v1/namespaces/shop/secrets/sessions-ring-6f1e5a4c-1";
    api.change(secret, |secret| secret["metadata"]["ownerReferences"][0]["uid"] = json!(FORMER));
    assert_eq!(read_token(&context, &origin).await.unwrap(), None, "a tool gave the copy to the new cluster");
    api.change(secret, |secret| secret["metadata"]["ownerReferences"] = Value::Null);
    assert_eq!(read_token(&context, &origin).await.unwrap(), None, "a tool dropped the copy's owner");
}
