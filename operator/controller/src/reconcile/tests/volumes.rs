//! Tests of PVC handling, against the fake API server.

use axum::http::Method;
use serde_json::{Value, json};

use super::api::FakeApi;
use super::{CLUSTER, SETS, condition, fixture, reconcile_once};
use crate::reconcile::{Context, reconcile};

const PVCS: &str = "/api/v1/namespaces/shop/persistentvolumeclaims";
const NAME: &str = "data-6f1e5a4c-sessions-1-0";

/// A cluster whose first member has a PVC, as a StatefulSet would create it, and a pod that is waiting for the PVC.
async fn with_pvc(storage: Value) -> (FakeApi, Context) {
    let (api, context) = fixture().await;
    api.change(CLUSTER, |cluster| cluster["spec"]["storage"] = storage);
    for _ in 0..3 {
        reconcile_once(&context).await;
    }
    let set = api.object(&format!("{SETS}/sessions-1"));
    let mut pvc = set["spec"]["volumeClaimTemplates"][0].clone();
    (pvc["metadata"]["name"], pvc["metadata"]["uid"]) = (json!(NAME), json!("claim"));
    api.put(&format!("{PVCS}/{NAME}"), pvc);
    let metadata = json!({"name": "sessions-1-0", "uid": "pod", "labels": set["metadata"]["labels"]});
    api.put("/api/v1/namespaces/shop/pods/sessions-1-0", json!({"metadata": metadata, "spec": {"containers": []}}));
    (api, context)
}

#[tokio::test]
async fn a_missing_storage_class_is_reported_from_the_events_of_the_pvc() {
    let (api, context) = with_pvc(json!({"type": "Volume", "className": "sdd"})).await;
    let event = json!({
        "metadata": {"name": "a"}, "involvedObject": {"uid": "claim"},
        "reason": "ProvisioningFailed", "message": "storageclass.storage.k8s.io \"sdd\" not found",
    });
    api.put("/api/v1/namespaces/shop/events/a", event);
    reconcile_once(&context).await;
    let (_, reason, message) = condition(&api, "Progressing");
    assert_eq!(reason, "StorageClassMissing");
    assert!(message.contains("\"sdd\" not found") && message.contains("spec.storage.className"), "{message}");
}

#[tokio::test]
async fn a_new_cluster_waits_until_the_retained_pvc_is_being_deleted() {
    let (api, context) = fixture().await;
    api.change(CLUSTER, |cluster| cluster["spec"]["storage"] = json!({"type": "Volume"}));
    let path = format!("{PVCS}/retained");
    let labels = json!({
        "app.kubernetes.io/component": "cache",
        "app.kubernetes.io/managed-by": "ringmaster",
        "app.kubernetes.io/instance": "sessions",
        "ringmaster.dev/cluster": "another",
    });
    api.put(&path, json!({"metadata": {"name": "retained", "uid": "claim", "labels": labels}}));
    let unbound = json!({"metadata": {"name": "unbound", "labels": labels}, "status": {"phase": "Pending"}});
    api.put(&format!("{PVCS}/unbound"), unbound);
    for is_deleted in [false, true] {
        if is_deleted {
            api.change(&path, |pvc| pvc["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z"));
        }
        for _ in 0..3 {
            reconcile_once(&context).await;
        }
        assert_eq!(api.object(&format!("{SETS}/sessions-1")).is_object(), is_deleted);
    }
}

#[tokio::test]
async fn a_pvc_gets_its_owner_once_and_that_of_an_earlier_cluster_is_left_alone() {
    let (api, context) = with_pvc(json!({"type": "Volume", "onDelete": "Delete"})).await;
    let mut retained = api.object(&format!("{PVCS}/{NAME}"));
    retained["metadata"]["labels"]["ringmaster.dev/cluster"] = json!("another");
    retained["metadata"]["labels"]["ringmaster.dev/member"] = json!("9");
    api.put(&format!("{PVCS}/retained"), retained);
    api.take_writes();
    for _ in 0..3 {
        reconcile_once(&context).await;
    }
    let writes: Vec<String> = api.take_writes().into_iter().filter(|write| write.contains(PVCS)).collect();
    assert_eq!(writes, [format!("PATCH {PVCS}/{NAME}")]);
    let owner = &api.object(&format!("{PVCS}/{NAME}"))["metadata"]["ownerReferences"][0];
    assert_eq!((&owner["kind"], &owner["controller"]), (&json!("CacheCluster"), &Value::Null));
}

#[tokio::test]
async fn only_a_cluster_with_volumes_needs_permission_to_list_pvcs() {
    let (api, context) = fixture().await;
    api.refuse(Method::GET, "persistentvolumeclaims");
    assert!(reconcile_once(&context).await.failed.is_none());
    api.change(CLUSTER, |cluster| cluster["spec"]["storage"] = json!({"type": "Volume"}));
    assert!(reconcile(&context, "shop", "sessions").await.is_err());
    assert_eq!(condition(&api, "Progressing").1, "LookFailed");
}

#[tokio::test]
async fn a_pvc_from_an_earlier_release_is_protected_from_argo_cd_once() {
    let (api, context) = with_pvc(json!({"type": "Volume"})).await;
    let path = format!("{PVCS}/{NAME}");
    api.change(&path, |pvc| pvc["metadata"]["annotations"] = Value::Null);
    api.take_writes();
    for _ in 0..3 {
        reconcile_once(&context).await;
    }
    assert_eq!(api.take_writes().iter().filter(|write| write.contains(PVCS)).count(), 1);
    let annotations = &api.object(&path)["metadata"]["annotations"];
    assert_eq!(annotations["argocd.argoproj.io/sync-options"], "Prune=false,Delete=false");
}

#[tokio::test]
async fn objects_from_an_earlier_release_are_excluded_from_velero_once_and_a_refusal_blocks_nothing() {
    const LABEL: &str = "velero.io/exclude-from-backup";
    let (api, context) = with_pvc(json!({"type": "Volume"})).await;
    let set = format!("{SETS}/sessions-1");
    let pvc = format!("{PVCS}/{NAME}");
    let opted_in = format!("{SETS}/sessions-2");
    reconcile_once(&context).await;
    let spec = api.object(&set)["spec"].clone();
    let degraded = condition(&api, "Degraded");
    for path in [&set, &pvc] {
        api.change(path, |object| drop(object["metadata"]["labels"].as_object_mut().unwrap().remove(LABEL)));
    }
    api.change(&opted_in, |object| object["metadata"]["labels"][LABEL] = json!("false"));
    api.refuse(Method::PATCH, "statefulsets");
    api.refuse(Method::PATCH, "persistentvolumeclaims");
    assert!(reconcile_once(&context).await.failed.is_none());
    assert_eq!(condition(&api, "Degraded"), degraded);
    api.refuse_nothing();
    api.take_writes();
    for _ in 0..3 {
        reconcile_once(&context).await;
    }
    assert_eq!(api.take_writes(), [format!("PATCH {set}"), format!("PATCH {pvc}")]);
    let label = |path: &String| api.object(path)["metadata"]["labels"][LABEL].clone();
    assert_eq!([&set, &pvc, &opted_in].map(label), ["true", "true", "false"]);
    assert_eq!(api.object(&set)["spec"], spec);
}
