//! Tests of PVC handling, against the fake API server.

use axum::http::Method;
use serde_json::{Value, json};

use super::api::FakeApi;
use super::{CLUSTER, SETS, bed, condition, look};
use crate::cluster::{Context, reconcile};

const CLAIMS: &str = "/api/v1/namespaces/shop/persistentvolumeclaims";
const NAME: &str = "data-6f1e5a4c-sessions-1-0";

/// A cluster whose first member has a PVC, as a StatefulSet would create it, and a pod that is waiting for the PVC.
async fn with_claim(storage: Value) -> (FakeApi, Context) {
    let (api, context) = bed().await;
    api.change(CLUSTER, |cluster| cluster["spec"]["storage"] = storage);
    for _ in 0..3 {
        look(&context).await;
    }
    let set = api.object(&format!("{SETS}/sessions-1"));
    let mut claim = set["spec"]["volumeClaimTemplates"][0].clone();
    (claim["metadata"]["name"], claim["metadata"]["uid"]) = (json!(NAME), json!("claim"));
    api.put(&format!("{CLAIMS}/{NAME}"), claim);
    let metadata = json!({"name": "sessions-1-0", "uid": "pod", "labels": set["metadata"]["labels"]});
    api.put("/api/v1/namespaces/shop/pods/sessions-1-0", json!({"metadata": metadata, "spec": {"containers": []}}));
    (api, context)
}

#[tokio::test]
async fn a_class_that_is_missing_is_named_by_the_events_of_the_claim() {
    let (api, context) = with_claim(json!({"type": "Volume", "className": "sdd"})).await;
    let event = json!({
        "metadata": {"name": "a"}, "involvedObject": {"uid": "claim"},
        "reason": "ProvisioningFailed", "message": "storageclass.storage.k8s.io \"sdd\" not found",
    });
    api.put("/api/v1/namespaces/shop/events/a", event);
    look(&context).await;
    let (_, reason, message) = condition(&api, "Progressing");
    assert_eq!(reason, "StorageClassMissing");
    assert!(message.contains("\"sdd\" not found") && message.contains("spec.storage.className"), "{message}");
}

#[tokio::test]
async fn a_claim_is_tied_to_its_cluster_once_and_that_of_a_namesake_is_left_alone() {
    let (api, context) = with_claim(json!({"type": "Volume", "onDelete": "Delete"})).await;
    let mut retained = api.object(&format!("{CLAIMS}/{NAME}"));
    retained["metadata"]["labels"]["ringmaster.dev/cluster"] = json!("another");
    retained["metadata"]["labels"]["ringmaster.dev/member"] = json!("9");
    api.put(&format!("{CLAIMS}/retained"), retained);
    api.take_writes();
    for _ in 0..3 {
        look(&context).await;
    }
    let writes: Vec<String> = api.take_writes().into_iter().filter(|write| write.contains(CLAIMS)).collect();
    assert_eq!(writes, [format!("PATCH {CLAIMS}/{NAME}")]);
    let owner = &api.object(&format!("{CLAIMS}/{NAME}"))["metadata"]["ownerReferences"][0];
    assert_eq!((&owner["kind"], &owner["controller"]), (&json!("CacheCluster"), &Value::Null));
}

#[tokio::test]
async fn only_a_cluster_with_volumes_needs_the_right_to_list_claims() {
    let (api, context) = bed().await;
    api.refuse(Method::GET, "persistentvolumeclaims");
    assert!(look(&context).await.failed.is_none());
    api.change(CLUSTER, |cluster| cluster["spec"]["storage"] = json!({"type": "Volume"}));
    assert!(reconcile(&context, "shop", "sessions").await.is_err());
    assert_eq!(condition(&api, "Progressing").1, "LookFailed");
}

#[tokio::test]
async fn a_claim_from_an_earlier_release_is_protected_from_argo_cd_once() {
    let (api, context) = with_claim(json!({"type": "Volume"})).await;
    let path = format!("{CLAIMS}/{NAME}");
    api.change(&path, |claim| claim["metadata"]["annotations"] = Value::Null);
    api.take_writes();
    for _ in 0..3 {
        look(&context).await;
    }
    assert_eq!(api.take_writes().iter().filter(|write| write.contains(CLAIMS)).count(), 1);
    let annotations = &api.object(&path)["metadata"]["annotations"];
    assert_eq!(annotations["argocd.argoproj.io/sync-options"], "Prune=false,Delete=false");
}

#[tokio::test]
async fn objects_from_an_earlier_release_are_excluded_from_velero_once_and_a_refusal_blocks_nothing() {
    const LABEL: &str = "velero.io/exclude-from-backup";
    let (api, context) = with_claim(json!({"type": "Volume"})).await;
    let (set, claim, opted_in) =
        (format!("{SETS}/sessions-1"), format!("{CLAIMS}/{NAME}"), format!("{SETS}/sessions-2"));
    look(&context).await;
    let (spec, degraded) = (api.object(&set)["spec"].clone(), condition(&api, "Degraded"));
    for path in [&set, &claim] {
        api.change(path, |object| drop(object["metadata"]["labels"].as_object_mut().unwrap().remove(LABEL)));
    }
    api.change(&opted_in, |object| object["metadata"]["labels"][LABEL] = json!("false"));
    api.refuse(Method::PATCH, "statefulsets");
    api.refuse(Method::PATCH, "persistentvolumeclaims");
    assert!(look(&context).await.failed.is_none());
    assert_eq!(condition(&api, "Degraded"), degraded);
    api.refuse_nothing();
    api.take_writes();
    for _ in 0..3 {
        look(&context).await;
    }
    assert_eq!(api.take_writes(), [format!("PATCH {set}"), format!("PATCH {claim}")]);
    let label = |path: &String| api.object(path)["metadata"]["labels"][LABEL].clone();
    assert_eq!([&set, &claim, &opted_in].map(label), ["true", "true", "false"]);
    assert_eq!(api.object(&set)["spec"], spec);
}
