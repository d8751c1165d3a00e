//! Tests of a bucket's objects and status. The ring is a JSON fixture here; `operator/tests/playground.rs` uses real
//! members.

use axum::http::Method;
use ringmaster_plan::Observed;
use ringmaster_plan::buckets::password_of;
use ringmaster_ring::{FeatureLevel, Ring};
use serde_json::{Value, json};

use super::super::observe::Handles;
use super::super::{ActOutcome, Context, buckets, observe, read, reconcile};
use super::{CLUSTER, FakeApi, fixture, reconcile_once};

const BUCKET: &str = "/apis/cache.ringmaster.dev/v1alpha1/namespaces/shop/cachebuckets/cart";
const SECRET: &str = "/api/v1/namespaces/shop/secrets/cart";
const SERVICE: &str = "/api/v1/namespaces/shop/services/cart";

fn apply_bucket(api: &FakeApi, context: &Context, cluster: &str) {
    let metadata = json!({"name": "cart", "namespace": "shop", "uid": "uid-cart", "generation": 1});
    let spec = json!({"cluster": cluster});
    api.put(BUCKET, json!({"apiVersion": "cache.ringmaster.dev/v1alpha1", "kind": "CacheBucket", "metadata": metadata, "spec": spec}));
    context.buckets.named.record("shop", cluster);
}

fn password(api: &FakeApi) -> Vec<u8> {
    let secret: k8s_openapi::api::core::v1::Secret = serde_json::from_value(api.object(SECRET)).unwrap();
    secret.data.unwrap()["password"].0.clone()
}

/// A cluster whose ring has the bucket, and no shard that could be down.
async fn with_bucket_in_ring(api: &FakeApi, context: &Context) -> (Observed, Handles) {
    api.change(CLUSTER, |cluster| cluster["spec"]["auth"] = json!({"passwordSecret": {"name": "admin"}}));
    apply_bucket(api, context, "sessions");
    reconcile_once(context).await;
    let cluster = read(&context.client, "shop", "sessions").await.unwrap().unwrap();
    let Context { client, members, nodes, passwords, defaults, .. } = context;
    let (mut observed, handles) = observe(client, members, nodes, passwords, cluster, defaults.clone()).await.unwrap();
    let mut ring: Value = serde_json::from_str(include_str!("../../../../../ring/tests/golden/ring-0.1.json")).unwrap();
    let cart = json!({"uid": "uid-cart", "db": 16, "password": password_of(&password(api)), "memoryBytes": 64 << 20});
    ring["buckets"] = json!({"version": 1, "buckets": {"cart": cart}, "released": []});
    let ring: Ring = serde_json::from_value(ring).unwrap();
    observed.ring = Some(Ring { feature_level: FeatureLevel::SUPPORTED, shards: [].into(), ..ring });
    (observed, handles)
}

async fn reconcile_buckets(context: &Context, (observed, handles): &(Observed, Handles)) {
    let mut outcome = ActOutcome::default();
    buckets::reconcile(context, observed, handles, &mut outcome).await;
    assert_eq!(outcome.failed, None);
}

#[tokio::test]
async fn a_cluster_without_buckets_does_not_list_them() {
    let (api, context) = fixture().await;
    api.refuse(Method::GET, "cachebuckets");
    assert_eq!(reconcile_once(&context).await.failed, None);
}

#[tokio::test]
async fn a_list_of_buckets_that_fails_does_not_count_as_empty() {
    let (api, context) = fixture().await;
    let (observed, handles) = with_bucket_in_ring(&api, &context).await;
    api.refuse(Method::GET, "cachebuckets");
    let mut outcome = ActOutcome::default();
    buckets::reconcile(&context, &observed, &handles, &mut outcome).await;
    assert!(outcome.failed.is_some() && !outcome.changed && !outcome.busy);
}

#[tokio::test]
async fn a_bucket_reports_that_its_cluster_is_missing() {
    let (api, context) = fixture().await;
    apply_bucket(&api, &context, "sesions");
    reconcile(&context, "shop", "sesions").await.unwrap();
    assert_eq!(api.object(BUCKET)["status"]["message"], "there is no CacheCluster sesions in this namespace");
    assert!(api.object(SECRET).is_null());
}

#[tokio::test]
async fn a_bucket_gets_its_objects_once_and_a_new_password_when_its_secret_is_deleted() {
    let (api, context) = fixture().await;
    let seen = with_bucket_in_ring(&api, &context).await;
    assert_eq!(api.object(BUCKET)["status"]["state"], "ClusterNotReady");
    reconcile_buckets(&context, &seen).await;
    let status = api.object(BUCKET)["status"].clone();
    assert_eq!(
        [&status["state"], &status["endpoint"], &status["binding"]["name"]],
        ["Served", "cart.shop.svc", "cart"]
    );
    assert!(
        [SECRET, SERVICE].iter().all(|path| api.object(path)["metadata"]["ownerReferences"][0]["uid"] == "uid-cart")
    );
    api.take_writes();
    reconcile_buckets(&context, &seen).await;
    assert_eq!(api.take_writes(), Vec::<String>::new());

    let first = password(&api);
    let secrets = kube::Api::<k8s_openapi::api::core::v1::Secret>::namespaced(context.client.clone(), "shop");
    secrets.delete("cart", &Default::default()).await.unwrap();
    api.change(BUCKET, |bucket| bucket["metadata"]["annotations"] = json!({"exchanged": "1"}));
    reconcile_buckets(&context, &seen).await;
    assert!(password(&api).len() == 32 && password(&api) != first);
    assert_eq!(api.object(BUCKET)["status"]["state"], "Pending");
}

#[tokio::test]
async fn objects_of_others_that_have_the_name_of_a_bucket_are_left_alone() {
    for (path, kind) in [(SECRET, "Secret"), (SERVICE, "Service")] {
        let (api, context) = fixture().await;
        let seen = with_bucket_in_ring(&api, &context).await;
        api.put(path, json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": "cart", "namespace": "shop"}}));
        api.change(BUCKET, |bucket| bucket["metadata"]["generation"] = json!(2));
        let theirs = api.object(path);
        reconcile_buckets(&context, &seen).await;
        let message = format!(
            "the {kind} cart already exists and does not belong to this bucket: delete it, or rename the bucket"
        );
        assert_eq!((api.object(path), &api.object(BUCKET)["status"]["message"]), (theirs, &json!(message)));
    }
}

#[tokio::test]
async fn no_database_is_assigned_while_services_cannot_be_listed() {
    let (api, context) = fixture().await;
    let (mut observed, handles) = with_bucket_in_ring(&api, &context).await;
    observed.ring.as_mut().unwrap().buckets = Default::default();
    api.refuse(Method::GET, "services");
    let mut outcome = ActOutcome::default();
    buckets::reconcile(&context, &observed, &handles, &mut outcome).await;
    assert!(outcome.failed.is_some() && !outcome.changed);
}

#[tokio::test]
async fn a_deleted_secret_is_recreated_while_paused() {
    let (api, context) = fixture().await;
    let mut seen = with_bucket_in_ring(&api, &context).await;
    reconcile_buckets(&context, &seen).await;
    let first = password(&api);
    seen.0.cluster.spec.maintenance.paused = true;
    let secrets = kube::Api::<k8s_openapi::api::core::v1::Secret>::namespaced(context.client.clone(), "shop");
    secrets.delete("cart", &Default::default()).await.unwrap();
    api.change(BUCKET, |bucket| bucket["metadata"]["annotations"] = json!({"exchanged": "1"}));
    reconcile_buckets(&context, &seen).await;
    assert_ne!(password(&api), first);
}
