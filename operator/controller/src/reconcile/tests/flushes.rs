//! A client's flush becomes one event, however many shards report it and however often the client repeats it.

use axum::http::HeaderMap;
use axum::routing::post;
use axum::{Json, Router};
use ringmaster_client::members::Endpoint;
use ringmaster_plan::Timestamp;
use ringmaster_ring::{MemberId, MemberStatus};
use serde_json::{Value, json};

use super::{Context, FakeApi, fixture, read, reconcile_once};
use crate::reconcile::{act, observe};

/// Acts on a cluster with two members that both report these flushes. Returns the notes of the new `Flushed` events.
async fn notes(api: &FakeApi, context: &Context, flushes: Value) -> Vec<String> {
    let Context { client, members, nodes, passwords, defaults, .. } = context;
    let cluster = read(client, "shop", "sessions").await.unwrap().unwrap();
    let (mut observed, mut handles) =
        observe(client, members, nodes, passwords, cluster, defaults.clone()).await.unwrap();
    let plan = ringmaster_plan::plan(&observed, Timestamp::now());

    let authorization = format!("Bearer {}", handles.token.as_ref().unwrap());
    let answer = move |headers: HeaderMap| {
        assert_eq!(headers["authorization"], authorization);
        std::future::ready(Json(flushes.clone()))
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = Endpoint::new("127.0.0.1", listener.local_addr().unwrap().port(), false);
    tokio::spawn(async move { axum::serve(listener, Router::new().route("/v1/flushes", post(answer))).await });
    let status: MemberStatus =
        serde_json::from_str(include_str!("../../../../../ring/tests/golden/status-0.1.json")).unwrap();
    for member in [MemberId(1), MemberId(2)] {
        observed.statuses.insert(member, MemberStatus { has_flushes: true, ..status.clone() });
        handles.endpoints.insert(member, endpoint.clone());
    }

    let mut seen = 0;
    api.changes(&mut seen).await;
    act::act(context, &observed, &handles, &plan, Timestamp::now()).await.unwrap();
    // Without a change, the next call would wait for one.
    api.put("/end", json!({"metadata": {}}));
    let changes = api.changes(&mut seen).await;
    let events = changes.iter().filter(|change| change.object["reason"] == "Flushed");
    events.map(|event| event.object["note"].as_str().unwrap().to_owned()).collect()
}

fn flush(command: &str, user: &str, unix_ms: u64) -> Value {
    json!({"command": command, "user": user, "host": "192.0.2.7", "unixMs": unix_ms})
}

#[tokio::test]
async fn a_flush_of_all_shards_is_one_event_and_a_loop_adds_none_at_once() {
    let (api, context) = fixture().await;
    reconcile_once(&context).await;
    let flushes = json!([flush("FLUSHALL", "shop", 61_000), flush("FLUSHALL", "shop", 60_500)]);
    let expected = "User shop at 192.0.2.7 ran FLUSHALL at 1970-01-01T00:01:00Z.";
    assert_eq!(notes(&api, &context, flushes.clone()).await, [expected]);
    assert_eq!(notes(&api, &context, flushes).await, Vec::<String>::new());
}

#[tokio::test]
async fn many_flushes_give_few_events_which_include_the_widest() {
    let (api, context) = fixture().await;
    reconcile_once(&context).await;
    let of_tenants = (0..15).map(|tenant| flush("FLUSHDB in database 0", &tenant.to_string(), 0));
    let notes = notes(&api, &context, of_tenants.chain([flush("FLUSHALL", "zoe", 9)]).collect()).await;
    assert!(notes.len() == 8 && notes[0].contains("zoe"), "{notes:?}");
}
