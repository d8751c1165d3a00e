//! A spec that the API server refuses stops only its own change, and a failed observation claims nothing.

use axum::http::Method;
use serde_json::json;

use super::api::UNCHECKABLE;
use super::{CLUSTER, Context, FakeApi, SETS, condition, fixture, reconcile, reconcile_once};

async fn with_members() -> (FakeApi, Context) {
    let (api, context) = fixture().await;
    for _ in 0..3 {
        reconcile_once(&context).await;
    }
    (api, context)
}

#[tokio::test]
async fn members_keep_the_last_accepted_spec_while_a_policy_refuses_the_new_one() {
    let (api, context) = with_members().await;
    api.forbid("agent:1");
    api.change(CLUSTER, |cluster| cluster["spec"]["pod"] = json!({"sidecars": [{"name": "a", "image": "agent:1"}]}));
    api.remove(&format!("{SETS}/sessions-3"));
    reconcile_once(&context).await;
    let (_, reason, message) = condition(&api, "Stalled");
    assert!(reason == "InvalidSpec" && message.contains("a policy forbids agent:1"), "{reason}: {message}");
    assert!((1..=3).all(|member| api.object(&format!("{SETS}/sessions-{member}")).is_object()));

    api.change(CLUSTER, |cluster| cluster["spec"]["pod"]["sidecars"][0]["image"] = json!("agent:2"));
    reconcile_once(&context).await;
    assert!(api.object(CLUSTER)["status"]["acceptedSpec"].as_str().unwrap().contains("agent:2"));
}

#[tokio::test]
async fn a_user_is_removed_although_the_resource_cannot_be_decoded() {
    let (api, context) = with_members().await;
    let has_user = || api.object(CLUSTER)["status"]["acceptedSpec"].as_str().unwrap().contains("former-employee");
    let users = json!([{"name": "former-employee", "rules": "nopass +@read"}]);
    api.change(CLUSTER, |cluster| cluster["spec"]["auth"] = json!({"generatePassword": true, "users": users}));
    reconcile_once(&context).await;
    api.change(CLUSTER, |cluster| cluster["spec"]["shards"] = json!("three"));
    reconcile_once(&context).await;
    assert!(has_user());
    api.change(CLUSTER, |cluster| cluster["spec"]["auth"]["users"] = json!([]));
    reconcile_once(&context).await;
    assert!(!has_user());
}

#[tokio::test]
async fn a_change_is_not_accepted_because_its_check_failed() {
    let (api, context) = with_members().await;
    api.change(CLUSTER, |cluster| cluster["spec"]["pod"] = json!({"labels": {"team": UNCHECKABLE}}));
    reconcile_once(&context).await;
    assert!(condition(&api, "Progressing").2.contains("could not be checked yet"));
    assert!(!api.object(CLUSTER)["status"]["acceptedSpec"].as_str().unwrap().contains(UNCHECKABLE));
}

/// Otherwise the edit that makes room, such as `onNoRoom: ReplaceInPlace`, could be refused with the rest.
#[tokio::test]
async fn a_refusal_that_every_spec_gets_is_not_blamed_on_the_change() {
    let (api, context) = with_members().await;
    api.refuse(Method::POST, "statefulsets");
    api.change(CLUSTER, |cluster| cluster["spec"]["threads"] = json!(2));
    reconcile_once(&context).await;
    assert!(api.object(CLUSTER)["status"]["acceptedSpec"].as_str().unwrap().contains(r#""threads":2"#));
}

#[tokio::test]
async fn a_failed_observation_withdraws_the_conditions_and_the_metrics() {
    let (api, context) = with_members().await;
    let has = |series: &str| context.metrics.text().unwrap().contains(series);
    let copies = "ringmaster_cachecluster_copies{";
    let degraded = r#"type="Degraded""#;
    let observed = |value| format!(r#"observed{{namespace="shop",cachecluster="sessions"}} {value}"#);
    assert!(has(copies) && has(degraded) && has(&observed(1)));
    api.refuse(Method::GET, "pods");
    reconcile(&context, "shop", "sessions").await.unwrap_err();
    assert_eq!(condition(&api, "Degraded").0, "Unknown");
    assert!(!has(copies) && !has(degraded) && has(&observed(0)));
    api.refuse_nothing();
    reconcile_once(&context).await;
    assert!(has(copies) && has(&observed(1)));
    context.metrics.clusters.withdraw("shop", "sessions");
    assert!(!has(copies) && !has(degraded) && has(&observed(0)));
}
