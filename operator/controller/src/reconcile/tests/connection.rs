//! The connection Secret follows the spec and the password, and Secrets of others are never changed.

use axum::http::Method;
use k8s_openapi::ByteString;
use ringmaster_client::members::Members;
use serde_json::{Value, json};

use super::{CLUSTER, Context, FakeApi, SETS, condition, fixture, reconcile_once};

const CONNECTION: &str = "/api/v1/namespaces/shop/secrets/sessions-connection";
const PASSWORD: &str = "/api/v1/namespaces/shop/secrets/sessions-password";

fn entry(api: &FakeApi, secret: &str, key: &str) -> Option<String> {
    let value: ByteString = serde_json::from_value(api.object(secret)["data"].get(key)?.clone()).ok()?;
    String::from_utf8(value.0).ok()
}

fn put_foreign(api: &FakeApi, path: &str, password: &str) -> Value {
    let name = path.rsplit('/').next();
    api.put(path, json!({"metadata": {"name": name}, "data": {"password": ByteString(password.into())}}));
    api.object(path)
}

/// Starts a new generation with this `auth`, and reconciles until there are members.
async fn set_auth(api: &FakeApi, context: &Context, auth: Value) {
    api.change(CLUSTER, |cluster| {
        cluster["spec"]["auth"] = auth;
        cluster["metadata"]["generation"] = json!(cluster["metadata"]["generation"].as_i64().unwrap() + 1);
    });
    reconcile_once(context).await;
    reconcile_once(context).await;
}

#[tokio::test]
async fn a_password_is_generated_once_and_reaches_members_and_applications() {
    let (api, context) = fixture().await;
    set_auth(&api, &context, json!({"generatePassword": true})).await;
    let password = entry(&api, PASSWORD, "password").unwrap();
    assert_eq!(password.len(), 32);
    assert_eq!(entry(&api, CONNECTION, "uri").unwrap(), format!("redis://default:{password}@sessions.shop.svc:6379"));
    assert!(api.object(&format!("{SETS}/sessions-1"))["spec"].to_string().contains("sessions-password"));
    assert_eq!(api.object(CLUSTER)["status"]["binding"]["name"], "sessions-connection");
    assert_eq!(condition(&api, "Degraded").0, "False");
    api.take_writes();
    set_auth(&api, &context, json!({"generatePassword": true})).await;
    assert!(api.take_writes().iter().all(|write| !write.contains("secrets")));
}

#[tokio::test]
async fn the_secret_follows_the_password_and_tls_and_keeps_what_others_added() {
    let (api, context) = fixture().await;
    set_auth(&api, &context, json!({"generatePassword": false})).await;
    assert_eq!(entry(&api, CONNECTION, "uri").unwrap(), "redis://sessions.shop.svc:6379");
    assert_eq!(entry(&api, CONNECTION, "password"), None);
    api.change(CONNECTION, |secret| secret["data"]["extra"] = json!("eA=="));
    api.change(CLUSTER, |cluster| cluster["spec"]["tls"] = json!({"secretName": "tls"}));
    put_foreign(&api, PASSWORD, "\np@s/ é%\r\nnext\n");
    set_auth(&api, &context, json!({"passwordSecret": {"name": "sessions-password"}})).await;
    assert_eq!(entry(&api, CONNECTION, "uri").unwrap(), "rediss://default:p%40s%2F%20%C3%A9%25@sessions.shop.svc:6379");
    assert_eq!(entry(&api, CONNECTION, "sidecar-uri").unwrap(), "redis://default:p%40s%2F%20%C3%A9%25@127.0.0.1:6379");
    assert_eq!(entry(&api, CONNECTION, "extra").unwrap(), "x");
    set_auth(&api, &context, json!({"passwordSecret": {"name": "misspelled"}})).await;
    assert_eq!(entry(&api, CONNECTION, "password").unwrap(), "p@s/ é%");
}

#[tokio::test]
async fn a_removed_password_stays_while_members_require_it() {
    let (api, context) = fixture().await;
    set_auth(&api, &context, json!({"generatePassword": true})).await;
    api.change(CLUSTER, |cluster| cluster["spec"]["maintenance"] = json!({"paused": true}));
    set_auth(&api, &context, json!({"generatePassword": false})).await;
    assert!(entry(&api, CONNECTION, "password").is_some());
    // Members that never started are replaced at once.
    api.change(CLUSTER, |cluster| cluster["spec"]["maintenance"] = json!({}));
    set_auth(&api, &context, json!({"generatePassword": false})).await;
    assert_eq!(entry(&api, CONNECTION, "password"), None);
}

#[tokio::test]
async fn another_password_is_not_published_before_a_member_has_it() {
    let (api, context) = fixture().await;
    put_foreign(&api, "/api/v1/namespaces/shop/secrets/old", "old");
    set_auth(&api, &context, json!({"passwordSecret": {"name": "old"}})).await;
    api.change(CLUSTER, |cluster| cluster["spec"]["maintenance"] = json!({"paused": true}));
    set_auth(&api, &context, json!({"generatePassword": true})).await;
    assert!(entry(&api, PASSWORD, "password").is_some());
    assert_eq!(entry(&api, CONNECTION, "password").unwrap(), "old");
}

fn add_refusing_member(api: &FakeApi, context: &mut Context) {
    let labels = api.object(&format!("{SETS}/sessions-1"))["metadata"]["labels"].clone();
    let ready = json!([{"type": "Ready", "status": "True", "lastTransitionTime": "2027-01-15T08:00:00Z"}]);
    let pod = "/api/v1/namespaces/shop/pods/sessions-1-0";
    let metadata = json!({"name": "sessions-1-0", "namespace": "shop", "labels": labels});
    api.put(pod, json!({"metadata": metadata, "status": {"podIP": "127.0.0.1", "conditions": ready}}));
    context.members = Members::through_api_server(context.client.clone(), None);
    api.refuse(Method::POST, "/v1/accepts");
}

/// Its kubelet has not delivered the changed Secret to the member yet.
#[tokio::test]
async fn a_changed_password_is_not_published_while_a_ready_member_refuses_it() {
    let (api, mut context) = fixture().await;
    put_foreign(&api, PASSWORD, "old");
    let auth = json!({"passwordSecret": {"name": "sessions-password"}});
    set_auth(&api, &context, auth.clone()).await;
    add_refusing_member(&api, &mut context);
    put_foreign(&api, PASSWORD, "new\nold");
    set_auth(&api, &context, auth).await;
    assert_eq!(entry(&api, CONNECTION, "password").unwrap(), "old");
    api.refuse_nothing();
    reconcile_once(&context).await;
    assert_eq!(entry(&api, CONNECTION, "password").unwrap(), "new");
}

#[tokio::test]
async fn the_secret_exists_although_members_refuse_the_default_user() {
    let (api, mut context) = fixture().await;
    let auth = json!({"users": [{"name": "default", "rules": "off"}]});
    set_auth(&api, &context, auth.clone()).await;
    add_refusing_member(&api, &mut context);
    api.remove(CONNECTION);
    set_auth(&api, &context, auth).await;
    assert_eq!(entry(&api, CONNECTION, "uri").unwrap(), "redis://sessions.shop.svc:6379");
}

#[tokio::test]
async fn secrets_of_others_are_left_alone() {
    let (api, context) = fixture().await;
    let theirs = [CONNECTION, PASSWORD].map(|path| put_foreign(&api, path, "theirs"));
    set_auth(&api, &context, json!({"generatePassword": true})).await;
    assert_eq!([CONNECTION, PASSWORD].map(|path| api.object(path)), theirs);
    let (_, reason, message) = condition(&api, "Degraded");
    assert!(reason == "NameTaken" && message.contains("sessions-connection"), "{message}");
    assert!(api.object(CLUSTER)["status"]["binding"].is_null());
    assert!(api.object(&format!("{SETS}/sessions-1")).is_object());
}

#[tokio::test]
async fn a_forbidden_update_is_reported() {
    let (api, context) = fixture().await;
    set_auth(&api, &context, json!({"generatePassword": false})).await;
    api.refuse(Method::PUT, "secrets");
    set_auth(&api, &context, json!({"generatePassword": true})).await;
    assert_eq!(condition(&api, "Degraded").1, "Forbidden");
}
