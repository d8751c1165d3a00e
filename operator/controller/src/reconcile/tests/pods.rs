//! Tests that the NetworkPolicy follows the spec, and that invalid pod settings cannot stop the operator.

use super::*;

const POLICY: &str = "/apis/networking.k8s.io/v1/namespaces/shop/networkpolicies/sessions-members";

async fn set(api: &FakeApi, context: &Context, field: &str, value: Value) -> ActOutcome {
    api.change(CLUSTER, |cluster| cluster["spec"][field] = value);
    reconcile_once(context).await
}

#[tokio::test]
async fn a_removed_peer_loses_its_access_and_a_removed_policy_is_deleted() {
    let (api, context) = fixture().await;
    let [shop, blog] = ["shop", "blog"].map(|app| json!({"podSelector": {"matchLabels": {"app": app}}}));
    for clients in [json!([shop, blog]), json!([shop])] {
        set(&api, &context, "networkPolicy", json!({"clients": clients})).await;
        assert_eq!(api.object(POLICY)["spec"]["ingress"][3]["from"], clients);
    }
    api.take_writes();
    reconcile_once(&context).await;
    assert!(api.take_writes().iter().all(|write| !write.contains(POLICY)));
    set(&api, &context, "networkPolicy", Value::Null).await;
    assert_eq!(api.object(POLICY), Value::Null);
}

#[tokio::test]
async fn a_foreign_policy_stays_and_a_cluster_without_one_needs_no_permission() {
    let (api, context) = fixture().await;
    api.put(POLICY, json!({"metadata": {"name": "sessions-members", "namespace": "shop"}}));
    let foreign = api.object(POLICY);
    assert_eq!(set(&api, &context, "networkPolicy", json!({})).await.failed, Some("name_taken"));
    set(&api, &context, "networkPolicy", Value::Null).await;
    assert_eq!(api.object(POLICY), foreign);
    api.refuse(Method::GET, "networkpolicies");
    assert_eq!(reconcile_once(&context).await.failed, None);
}

#[tokio::test]
async fn a_deeply_nested_sidecar_is_an_invalid_spec() {
    let (api, context) = fixture().await;
    let deep = (0..150).fold(json!(1), |inner, _| Value::Array(vec![inner]));
    set(&api, &context, "pod", json!({"sidecars": [{"name": "a", "image": "a", "args": deep}]})).await;
    let (_, reason, message) = condition(&api, "Progressing");
    assert_eq!((&*reason, &*message), ("InvalidSpec", "spec.pod.sidecars: is nested more than 16 levels deep"));
}
