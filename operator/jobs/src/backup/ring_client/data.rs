//! The requests that carry a shard's data: reading a member's snapshot for a backup, and sending a primary the pieces
//! (units of data) of a restore.

mod frames;

use std::time::Duration;

use bytes::Bytes;
use frames::Frames;
use http_body_util::{BodyExt, Limited};
use hyper::body::{Frame, Incoming};
use hyper::{Method, Request, header};
use ringmaster_client::members::{BODY_BYTES_MAX, Endpoint, MemberError, PROPOSE_TIMEOUT, unexpected};
use ringmaster_ring::{Ring, ShardId};
use ringmaster_runtime::jobs::backup::{FRAMED, PieceId, SnapshotSpec, WHOLE};
use ringmaster_runtime::jobs::verify::{self, Query};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::RingClient;
use crate::backup::Failure;

/// A member that sends nothing for this long may have been lost with its node. The timeout is generous because a script
/// may block the scan.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for sending one piece. The member's own timeout is shorter.
const PIECE_TIMEOUT: Duration = Duration::from_secs(60);

/// The streaming body of a snapshot.
pub(crate) struct SnapshotBody {
    from: String,
    body: Incoming,
    frames: Frames,
}

impl SnapshotBody {
    /// The next bytes, or `None` once the member has confirmed that the snapshot is complete.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, MemberError> {
        let broken = |why: &dyn std::fmt::Display| MemberError::SnapshotInterrupted {
            endpoint: self.from.clone(),
            why: why.to_string(),
        };
        loop {
            if let Some(bytes) = self.frames.data() {
                return Ok(Some(bytes));
            }
            let frame = tokio::time::timeout(IDLE_TIMEOUT, self.body.frame()).await;
            let frame = frame.map_err(|_| MemberError::Timeout(self.from.clone()))?;
            let frame = frame.transpose().map_err(|error| broken(&error))?;
            match frame.map(Frame::into_data) {
                Some(Ok(bytes)) => self.frames.feed(bytes),
                _ => break,
            }
        }
        match self.frames.outcome().map(String::from_utf8_lossy).as_deref() {
            Some(WHOLE) => Ok(None),
            outcome => Err(broken(&outcome.unwrap_or("the response ended early"))),
        }
    }
}

impl RingClient {
    pub(crate) async fn snapshot(
        &self,
        endpoint: &Endpoint,
        wanted: &SnapshotSpec,
    ) -> Result<SnapshotBody, MemberError> {
        let from = endpoint.address().to_owned();
        let unreachable = |why: String| MemberError::Unreachable { endpoint: from.clone(), why };
        let request = Request::post(format!("http://{from}/v1/snapshot"))
            .header(header::CONTENT_TYPE, "application/json")
            .header(header::AUTHORIZATION, format!("Bearer {}", self.token))
            .header(header::ACCEPT, FRAMED)
            .body(serde_json::json!(wanted).to_string().into());
        let request = request.map_err(|error| unreachable(error.to_string()))?;
        let answer = async {
            let (head, body) = self.members.send_directly(endpoint, Some(&self.token), request).await?.into_parts();
            if head.status.is_success() {
                return Ok(SnapshotBody { from: from.clone(), body, frames: Frames::default() });
            }
            let reply = Limited::new(body, BODY_BYTES_MAX).collect().await.unwrap_or_default();
            Err(unexpected(endpoint, head.status, &reply.to_bytes()))
        };
        tokio::time::timeout(PROPOSE_TIMEOUT, answer).await.map_err(|_| MemberError::Timeout(from.clone()))?
    }

    /// Sends one piece. Returns once every in-sync copy has it.
    pub(crate) async fn restore(&self, endpoint: &Endpoint, id: PieceId, bytes: Bytes) -> Result<(), MemberError> {
        let PieceId { run, attempt, epoch, piece } = id;
        let path = format!("/v1/restore?run={run}&attempt={attempt}&epoch={epoch}&piece={piece}");
        let (status, body) =
            self.members.send(endpoint, Method::POST, &path, Some(&self.token), bytes, PIECE_TIMEOUT).await?;
        if status.is_success() { Ok(()) } else { Err(unexpected(endpoint, status, &body)) }
    }

    /// Sends a query to a shard's primary. Fails if the shard's epoch has changed since `ring`.
    pub(crate) async fn query<T: DeserializeOwned>(
        &self,
        ring: &Ring,
        shard: ShardId,
        query: Query,
    ) -> Result<T, Failure> {
        let epoch = ring.shards.get(&shard).map(|shard| shard.epoch).unwrap_or_default();
        let primary = self.primary(ring, shard)?;
        let answer = self.call(&primary, "/v1/verify", &verify::Request { epoch, query }).await;
        answer.map_err(|error| Failure::of_member(&error))
    }

    /// Sends JSON to a route that needs the ring's token, and reads the JSON of its response.
    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        endpoint: &Endpoint,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, MemberError> {
        let invalid = |error| MemberError::Unreachable {
            endpoint: endpoint.address().to_owned(),
            why: format!("{path}: {error}"),
        };
        let body = serde_json::to_vec(body).map_err(invalid)?;
        let (status, body) =
            self.members.send(endpoint, Method::POST, path, Some(&self.token), body.into(), PIECE_TIMEOUT).await?;
        if status.is_success() {
            serde_json::from_slice(&body).map_err(invalid)
        } else {
            Err(unexpected(endpoint, status, &body))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    /// Reads a response whose body arrives in chunks of the given size.
    async fn read(body: &'static [u8], chunk: usize) -> Result<Vec<u8>, String> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = Endpoint::new("127.0.0.1", listener.local_addr().unwrap().port(), false);
        let answer = move |_: Bytes| {
            let chunks = body.chunks(chunk).map(Ok::<_, Infallible>);
            std::future::ready(axum::body::Body::from_stream(futures::stream::iter(chunks)))
        };
        tokio::spawn(async move { axum::serve(listener, axum::Router::new().fallback(answer)).await });
        let wanted = SnapshotSpec { shard: ringmaster_ring::ShardId(0), slots: Vec::new() };
        let client = RingClient::new(ringmaster_ring::ClusterUuid(1), "token", Vec::new(), false);
        let mut snapshot = client.snapshot(&endpoint, &wanted).await.unwrap();
        let mut all = Vec::new();
        while let Some(bytes) = snapshot.next().await.map_err(|error| error.to_string())? {
            all.extend(bytes);
        }
        Ok(all)
    }

    #[tokio::test]
    async fn a_snapshot_needs_no_trailer_and_counts_only_with_its_outcome() {
        let body = b"\0\0\0\x02ab\0\0\0\x05\0\0\0\0c\0\0\0\0whole";
        for at in 1..body.len() {
            assert_eq!(read(body, at).await.unwrap(), b"ab\0\0\0\0c");
            assert!(read(&body[..at], 7).await.is_err(), "cut at {at}");
        }
        assert!(read(b"\0\0\0\0slots moved", 3).await.unwrap_err().contains("slots moved"));
    }
}
