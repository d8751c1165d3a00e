//! Tests that passwords are reread from their Secrets when they may have changed, and are never copied elsewhere.

use k8s_openapi::ByteString;
use ringmaster_plan::SpecProblem;
use ringmaster_plan::observed::{PasswordDigests, PasswordProblem};
use serde_json::json;

use super::{CLUSTER, condition, fixture, reconcile_once};
use crate::reconcile::{Passwords, read};

const SECRET: &str = "/api/v1/namespaces/shop/secrets/shop-cache";
const PASSWORD: &str = "open-sesame";
/// The SHA-256 of `PASSWORD`.
const DIGEST: &str = "d7ecdf25eaf3deba0f2628771dbdd22d4138ab6cf38f91ed02a2ca0dec7c8ab7";

fn secret_with(password: &str) -> serde_json::Value {
    let password = ByteString(password.as_bytes().to_vec());
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "shop-cache"}, "data": {"password": password}})
}

fn users(rules: &str) -> serde_json::Value {
    json!([
        {"name": "shop", "rules": rules, "passwordSecret": {"name": "shop-cache"}},
        {"name": "default", "rules": "off"},
    ])
}

#[tokio::test]
async fn a_secret_is_read_again_once_the_resource_changes() {
    let (api, context) = fixture().await;
    api.change(CLUSTER, |cluster| cluster["spec"]["auth"] = json!({"users": users("~shop:* +@read")}));
    let passwords = Passwords::default();
    let found = async || {
        let cluster = read(&context.client, "shop", "sessions").await.unwrap().unwrap();
        passwords.of_users(&context.client, &cluster).await["shop"].clone()
    };
    assert_eq!(found().await, Err(PasswordProblem::SecretMissing));
    api.put(SECRET, secret_with("old"));
    let old = PasswordDigests::of(b"old").unwrap();
    assert_eq!(found().await, Ok(old.clone()), "a missing Secret is not cached");
    api.put(SECRET, secret_with("new"));
    assert_eq!(found().await, Ok(old), "the password stays cached until the resource changes");
    api.change(CLUSTER, |cluster| cluster["metadata"]["annotations"] = json!({"exchanged": "1"}));
    assert_eq!(found().await, Ok(PasswordDigests::of(b"new").unwrap()));
}

#[tokio::test]
async fn no_object_or_event_leaks_a_password_and_invalid_rules_are_reported() {
    let (api, mut context) = fixture().await;
    context.validator = |cluster| {
        let why = match cluster.spec.auth.users[0].rules.as_str() {
            "~shop:* +gte" => "of shop: +gte: Unknown command",
            "on >open-sesame" => "of shop: put passwords into a Secret",
            _ => return Vec::new(),
        };
        vec![SpecProblem { field: "spec.auth.users.rules", why: why.to_owned() }]
    };
    api.put(SECRET, secret_with(PASSWORD));
    api.change(CLUSTER, |cluster| cluster["spec"]["auth"] = json!({"users": users("~shop:* +@read")}));
    for _ in 0..3 {
        reconcile_once(&context).await;
    }
    for (rules, why) in
        [("~shop:* +gte", "of shop: +gte: Unknown command"), ("on >open-sesame", "put passwords into a Secret")]
    {
        api.change(CLUSTER, |cluster| cluster["spec"]["auth"] = json!({"users": users(rules)}));
        reconcile_once(&context).await;
        let (status, reason, message) = condition(&api, "Progressing");
        assert_eq!((status.as_str(), reason.as_str()), ("False", "InvalidSpec"));
        assert!(message.contains(why), "{message}");
    }
    let changes = api.changes(&mut 0).await;
    assert!(changes.iter().any(|change| change.path.contains("/statefulsets/")));
    for change in changes.iter().filter(|change| change.path != SECRET) {
        // Ignore `spec.auth`, which the user wrote.
        let mut content = (*change.object).clone();
        content["spec"]["auth"] = json!(null);
        let content = content.to_string();
        assert!(!content.contains(PASSWORD) && !content.contains(DIGEST), "{}: {content}", change.path);
    }
}

#[tokio::test]
async fn a_wrong_certificate_shows_in_the_metrics() {
    let (api, context) = fixture().await;
    for (tls, wrong) in [(json!({"secretName": "missing"}), 1), (json!(null), 0)] {
        api.change(CLUSTER, |cluster| cluster["spec"]["tls"] = tls.clone());
        reconcile_once(&context).await;
        let series = format!("cachecluster_certificate_wrong{{namespace=\"shop\",cachecluster=\"sessions\"}} {wrong}");
        assert!(context.metrics.text().unwrap().contains(&series), "{series}");
    }
}
