//! `POST /v1/verify`: the queries with which the bridge compares a primary with a source. It needs the ring's token.

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use ringmaster_engine::{Engine, Fingerprint, UnixMs, script_id};
use ringmaster_ring::{DATABASES, Database, Slot, SlotRange};
use ringmaster_runtime::jobs::verify::{KeyCursor, KeyName, KeyPage, Limits, Query, Request, Summary};
use ringmaster_server::Shared;

use super::{HttpState, check_token};

const BODY_BYTES_MAX: usize = 1 << 30;
const PAGE_KEYS: usize = 1_000;
const PAGE_BYTES: usize = 256 << 10;
/// A longer key would make a page exceed the bridge's limit on response size.
const LISTED_KEY_BYTES_MAX: usize = 1 << 20;

pub(super) async fn verify(
    State(http): State<HttpState>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Response> {
    if let Some(refused) = check_token(&http, &headers) {
        return Err(refused);
    }
    let body = axum::body::to_bytes(body, BODY_BYTES_MAX).await;
    let body = body.map_err(|error| (StatusCode::BAD_REQUEST, error.to_string()).into_response())?;
    let Json(Request { epoch, query }) = Json::from_bytes(&body).map_err(IntoResponse::into_response)?;
    http.blocking(move |reporter| {
        let serves = || reporter.driver().serves_in(epoch);
        let response = serves().then(|| respond(reporter.engine(), reporter.server(), query));
        // This member may have lost its role and started a full sync while it was computing the response.
        response.filter(|_| serves()).unwrap_or_else(|| {
            (StatusCode::CONFLICT, "this member does not serve as the primary of that epoch").into_response()
        })
    })
    .await
}

fn respond(engine: &Engine, server: &Shared, query: Query) -> Response {
    match query {
        Query::Summary => Json(summary(engine, server)).into_response(),
        Query::Keys(cursor) => Json(page(engine, cursor)).into_response(),
        Query::Fingerprints { keys, now_ms } => {
            let fingerprint = |key: &KeyName| match u8::try_from(key.db) {
                Ok(db) if db < DATABASES => engine.fingerprint(Database::from_byte(db), &key.name, UnixMs(now_ms)),
                _ => Ok(None),
            };
            match keys.iter().map(fingerprint).collect::<Result<Vec<Option<Fingerprint>>, _>>() {
                Ok(found) => Json(found).into_response(),
                Err(_) => {
                    (StatusCode::SERVICE_UNAVAILABLE, "a value cannot be read from the disk tier").into_response()
                }
            }
        }
    }
}

fn summary(engine: &Engine, server: &Shared) -> Summary {
    let memory_bytes = engine.limits.maxmemory_bytes();
    let tier_bytes = engine.tier_counts().map_or(0, |tier| tier.size_bytes);
    Summary {
        capacity_bytes: (memory_bytes > 0).then_some(memory_bytes + tier_bytes),
        eviction: engine.limits.eviction().to_string(),
        libraries: engine
            .libraries
            .all()
            .iter()
            .map(|library| (library.name.clone(), script_id(&library.code)))
            .collect(),
        limits: Limits {
            excess_bytes: if memory_bytes > 0 { engine.counted_bytes().saturating_sub(memory_bytes) } else { 0 },
            string_bytes_max: server.string_bytes_max() as u64,
            needs_login: server.acl.is_authentication_required(),
        },
    }
}

fn page(engine: &Engine, KeyCursor { slots, mut hash }: KeyCursor) -> KeyPage {
    let mut keys = Vec::new();
    let mut bytes = 0;
    let next = (slots.first.number()..=slots.last.number()).filter_map(Slot::new).find_map(|slot| {
        let resume_at = engine.lanes.list_keys(slot, std::mem::take(&mut hash), |db, name| {
            let has_room = keys.len() < PAGE_KEYS && bytes < PAGE_BYTES;
            if has_room && db.bucket().is_none() && name.len() <= LISTED_KEY_BYTES_MAX {
                bytes += name.len();
                keys.push(KeyName { db: db.number().into(), name: name.to_vec() });
            }
            has_room
        });
        resume_at.map(|hash| KeyCursor { slots: SlotRange { first: slot, ..slots }, hash })
    });
    KeyPage { keys, next }
}
