//! The requests that carry a shard's data: a snapshot from a member for a backup, and the pieces of a restore to a primary.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::{Method, Request, header};
use ringmaster_node::backup::{OUTCOME, PiecePlace, WHOLE, WantedSnapshot};
use ringmaster_ring::BridgeReport;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{BODY_BYTES_MAX, Endpoint, MemberError, Members, PROPOSE_TIMEOUT, unexpected};

/// A member that sends nothing for so long may be gone with its node. Less would do, but a script may hold up the walk.
const SILENT_MAX: Duration = Duration::from_secs(30);
/// How long a piece may take. The member itself gives up sooner.
const PIECE_TIMEOUT: Duration = Duration::from_secs(60);

/// A snapshot while it arrives.
pub(crate) struct SnapshotBody {
    from: String,
    body: Incoming,
}

impl SnapshotBody {
    /// The next bytes; none once the member has said that the snapshot is whole.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, MemberError> {
        let broken =
            |why: &dyn std::fmt::Display| MemberError::BrokeOff { endpoint: self.from.clone(), why: why.to_string() };
        let frame = tokio::time::timeout(SILENT_MAX, self.body.frame())
            .await
            .map_err(|_| MemberError::Timeout(self.from.clone()))?;
        let frame = frame.ok_or_else(|| broken(&"the response ended early"))?.map_err(|error| broken(&error))?;
        let trailers = match frame.into_data() {
            Ok(bytes) => return Ok(Some(bytes)),
            Err(frame) => frame.into_trailers().unwrap_or_default(),
        };
        match trailers.get(OUTCOME).and_then(|outcome| outcome.to_str().ok()) {
            Some(WHOLE) => Ok(None),
            outcome => Err(broken(&outcome.unwrap_or("the response ended early"))),
        }
    }
}

impl Members {
    pub(crate) async fn snapshot(
        &self,
        endpoint: &Endpoint,
        token: &str,
        wanted: &WantedSnapshot,
    ) -> Result<SnapshotBody, MemberError> {
        let from = endpoint.address.clone();
        let unreachable = |why: String| MemberError::Unreachable { endpoint: from.clone(), why };
        let request = Request::post(format!("http://{from}/v1/snapshot"))
            .header(header::CONTENT_TYPE, "application/json")
            .header(header::AUTHORIZATION, format!("Bearer {token}"))
            .header(header::TE, "trailers")
            .body(serde_json::json!(wanted).to_string().into());
        let request = request.map_err(|error| unreachable(error.to_string()))?;
        let answer = async {
            let (head, body) = self.send_directly(endpoint, Some(token), request).await?.into_parts();
            if head.status.is_success() {
                return Ok(SnapshotBody { from: from.clone(), body });
            }
            let said = Limited::new(body, BODY_BYTES_MAX).collect().await.unwrap_or_default();
            Err(unexpected(endpoint, head.status, &said.to_bytes()))
        };
        tokio::time::timeout(PROPOSE_TIMEOUT, answer).await.map_err(|_| MemberError::Timeout(from.clone()))?
    }

    /// Returns once every copy in sync holds the piece.
    pub(crate) async fn restore(
        &self,
        endpoint: &Endpoint,
        token: &str,
        place: PiecePlace,
        bytes: Bytes,
    ) -> Result<(), MemberError> {
        let PiecePlace { run, attempt, epoch, piece } = place;
        let path = format!("/v1/restore?run={run}&attempt={attempt}&epoch={epoch}&piece={piece}");
        let (status, body) = self.send(endpoint, Method::POST, &path, Some(token), bytes, PIECE_TIMEOUT).await?;
        if status.is_success() { Ok(()) } else { Err(unexpected(endpoint, status, &body)) }
    }

    /// Sends JSON to a route that needs the ring's token, and reads the JSON of its response.
    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        endpoint: &Endpoint,
        token: &str,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, MemberError> {
        let invalid =
            |error| MemberError::Unreachable { endpoint: endpoint.address.clone(), why: format!("{path}: {error}") };
        let body = serde_json::to_vec(body).map_err(invalid)?;
        let (status, body) = self.send(endpoint, Method::POST, path, Some(token), body.into(), PIECE_TIMEOUT).await?;
        if status.is_success() {
            serde_json::from_slice(&body).map_err(invalid)
        } else {
            Err(unexpected(endpoint, status, &body))
        }
    }

    /// What the bridge has told this primary in the last seconds.
    pub(crate) async fn bridge_report(
        &self,
        endpoint: &Endpoint,
        token: &str,
    ) -> Result<Option<BridgeReport>, MemberError> {
        self.read(endpoint, "/v1/bridge", Some(token)).await
    }
}
