//! Objects that somebody has deleted, edited or scaled.

use ringmaster_plan::names;
use ringmaster_ring::Generation;
use serde_json::json;

use super::{CLUSTER, SERVICE, SETS, fixture, reconcile_once};

#[tokio::test]
async fn the_deleted_secret_of_the_ring_is_restored_with_the_same_token() {
    let (api, context) = fixture().await;
    for _ in 0..3 {
        reconcile_once(&context).await;
    }
    let name =
        names::identity_secret("sessions", api.object(CLUSTER)["metadata"]["uid"].as_str().unwrap(), Generation(1));
    let path = format!("/api/v1/namespaces/shop/secrets/{name}");
    let deleted = api.remove(&path);
    reconcile_once(&context).await;
    assert_eq!(api.object(&path)["data"], deleted["data"]);
}

#[tokio::test]
async fn a_deleted_service_and_a_scaled_stateful_set_are_restored_with_an_event_each() {
    let (api, context) = fixture().await;
    for _ in 0..4 {
        reconcile_once(&context).await;
    }
    let set = format!("{SETS}/sessions-1");
    api.remove(SERVICE);
    api.change(&set, |set| set["spec"]["replicas"] = json!(2));
    api.take_writes();
    reconcile_once(&context).await;
    assert!(api.object(SERVICE).is_object() && api.object(&set)["spec"]["replicas"] == 1);
    let writes = api.take_writes();
    assert_eq!(writes.iter().filter(|write| write.contains("/events")).count(), 2, "{writes:?}");
}
