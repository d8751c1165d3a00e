//! Tests the API server's validation of `spec.follow`, `spec.restoreFrom` and `spec.sentinel`.

use anyhow::{Result, ensure};
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::run_with_input;
use serde_json::{Value, json};

use super::guide::Guide;
use super::in_namespace;
use crate::run_test;

#[test]
fn an_invalid_source_is_refused_with_a_reason() {
    run_test("an_invalid_source_is_refused_with_a_reason", |fixture| async move {
        fixture.delete_clusters_except(&[]).await?;
        let follow = |url| json!({ "follow": { "url": url } });
        let restore = |url| json!({ "restoreFrom": { "url": url } });
        let source = json!({ "url": "redis://old" });
        for (spec, message) in [
            (follow("old:6379"), "follow.url must look like"),
            (follow("redis://old/3"), "follow.url must look like"),
            (follow("redis+sentinel://old"), "follow.url must look like"),
            (follow("memcached://old"), "follow.url must look like"),
            (follow("redis://:word@old"), "put credentials into the Secret"),
            (restore("redis://:word@old"), "spec.restoreFrom.url"),
            (json!({ "follow": { "url": "redis://old", "holdSeconds": 0 } }), "between 1 and 30"),
            (json!({ "follow": source, "restoreFrom": source }), "follow cannot be combined with restoreFrom"),
            (json!({ "sentinel": { "name": "my master" } }), "sentinel.name must be"),
        ] {
            ensure_refused(try_create(&manifest(spec)).await, message)?;
        }
        for spec in [follow("valkeys+sentinel://a,[::1]:1/name"), follow("rediss://old/0"), restore("memcached://a,b")]
        {
            try_create(&manifest(spec)).await?;
        }
        try_create(Guide::open(&fixture.settings, "rules")?.manifest("### From a standalone server")?).await?;

        fixture.cache.apply(&json!({ "shards": 1, "copies": 1 })).await?;
        let added = ensure_refused(try_follow(source).await, "follow can be set only when a cluster is created");
        added.and(fixture.cache.delete().await)
    });
}

pub(super) async fn check_before_cut_over() -> Result<()> {
    try_follow(json!({ "url": "redis://corrected" })).await?;
    ensure_refused(try_follow(Value::Null).await, "follow can be removed only after the cut-over")
}

pub(super) async fn check_after_cut_over() -> Result<()> {
    ensure_refused(try_follow(json!({ "serve": "Source" })).await, "follow.serve must stay Here")
}

fn manifest(mut spec: Value) -> String {
    (spec["shards"], spec["copies"]) = (json!(1), json!(2));
    let version = "cache.ringmaster.dev/v1alpha1";
    json!({ "apiVersion": version, "kind": "CacheCluster", "metadata": { "name": "w" }, "spec": spec }).to_string()
}

async fn try_create(manifest: &str) -> Result<String> {
    run_with_input("kubectl", &["-n", NAMESPACE, "create", "--dry-run=server", "-f", "-"], manifest).await
}

async fn try_follow(follow: Value) -> Result<String> {
    let patch = json!({ "spec": { "follow": follow } }).to_string();
    in_namespace(&["patch", "cachecluster/sessions", "--dry-run=server", "--type=merge", "-p", &patch]).await
}

fn ensure_refused(outcome: Result<String>, message: &str) -> Result<()> {
    let is_refused = outcome.as_ref().is_err_and(|error| error.to_string().contains(message));
    ensure!(is_refused, "expected a refusal with '{message}', but got {outcome:?}");
    Ok(())
}
