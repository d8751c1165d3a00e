//! The HTTP client for members: reads their status and their view of the ring, and sends proposals to the ring.
//!
//! Every request has a timeout. Errors say whether the request may have taken effect.

mod api_server;
mod body;
mod cluster;
mod tls;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use http_body_util::Full;
use hyper::body::{Body, Incoming};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use ringmaster_plan::names::HTTP_PORT;
use ringmaster_ring::{
    BridgeReport, Command, FlushReport, Formation, Generation, MemberId, MemberStatus, ProposalFailure,
    ProposalSuccess, Rejection, Ring, RingEpoch, STATUS_WAIT, Succession,
};
use ringmaster_tls::TlsFailure;
use serde::Serialize;
use serde::de::DeserializeOwned;

use api_server::ApiServer;
pub use body::BODY_BYTES_MAX;
use body::{BodyBudget, STATUS_BYTES_MAX};
pub use cluster::Cluster;
pub use tls::has_certificate;

use crate::kubectl::Kubectl;

/// How long a member may take to answer with its status or its ring.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a proposal may take: its member may have to find the ring's leader.
pub const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
const STATUS_PATH: &str = "/v1/status";
/// How many members are queried concurrently.
pub const CONCURRENT_REQUESTS: usize = 32;

/// A member's HTTP endpoint.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Endpoint {
    /// `host:port`, or `namespace/pod` if requests go through the API server.
    address: String,
    /// Whether requests that carry the ring's token use TLS.
    has_tls: bool,
}

impl Endpoint {
    pub fn new(host: &str, port: u16, has_tls: bool) -> Self {
        let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        Self { address, has_tls }
    }

    pub fn address(&self) -> &str {
        &self.address
    }

    fn unreachable(&self, why: &dyn std::fmt::Display) -> MemberError {
        MemberError::Unreachable { endpoint: self.address.clone(), why: why.to_string() }
    }
}

type Reply = (StatusCode, Bytes);

/// A request, whichever way it takes.
#[derive(Clone)]
struct Call<'a> {
    method: Method,
    path: &'a str,
    token: Option<&'a str>,
    body: Bytes,
    timeout: Duration,
}

impl Call<'_> {
    /// `base` precedes the path in the URI.
    fn request(&self, endpoint: &Endpoint, base: &str) -> Result<Request<Bytes>, MemberError> {
        let mut request = Request::builder()
            .method(self.method.clone())
            .uri(format!("{base}{}", self.path))
            .header("content-type", "application/json");
        if let Some(token) = self.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        request.body(self.body.clone()).map_err(|error| endpoint.unreachable(&error))
    }
}

/// After any of these errors, the member may or may not have executed the request.
#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    #[error("{0} did not respond in time")]
    Timeout(String),
    #[error("{endpoint} is unreachable: {why}")]
    Unreachable { endpoint: String, why: String },
    #[error("{endpoint} responded with {status}: {body}")]
    Unexpected { endpoint: String, status: StatusCode, body: String },
    #[error("querying members needs the edit role in their namespace (pods/proxy or pods/portforward)")]
    Forbidden,
    /// The errors of the API server's proxy and of port forwarding.
    #[error("{}. Port forwarding failed too: {}", .0[0], .0[1])]
    NoWay(Box<[MemberError; 2]>),
    #[error("{0} uses a different token")]
    OtherToken(String),
    #[error("the snapshot from {endpoint} was interrupted: {why}")]
    SnapshotInterrupted { endpoint: String, why: String },
}

/// Why a proposal is not known to have been applied.
#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// The ring rejected the proposal, so nothing was changed.
    #[error("the ring rejected the change: {0}")]
    Rejected(Rejection),
    /// The change may have been applied, or may still be applied.
    #[error("outcome unknown: {0}")]
    Unknown(String),
}

#[derive(Clone)]
pub struct Members {
    client: Client<HttpConnector, Full<Bytes>>,
    /// If set, requests go through the API server, because pod IPs are unreachable from here. Its proxy strips
    /// tokens, so only read-only requests work.
    api: Option<Arc<ApiServer>>,
    budget: BodyBudget,
}

/// The member to send a proposal to: the ring's leader if it responds, otherwise any member that knows the ring, which
/// forwards the proposal.
///
/// The leader is the member that most members report as leader. A leader that has lost its peers still believes that it
/// leads, and no proposal sent to it would reach the ring.
pub fn proposal_endpoint<'a>(
    statuses: &BTreeMap<MemberId, MemberStatus>,
    endpoints: &'a BTreeMap<MemberId, Endpoint>,
) -> Option<&'a Endpoint> {
    let mut votes: BTreeMap<MemberId, (usize, Option<RingEpoch>)> = BTreeMap::new();
    for status in statuses.values() {
        if let Some(leader) = status.ring_leader.filter(|id| statuses.contains_key(id)) {
            let (count, newest) = votes.entry(leader).or_default();
            *count = count.saturating_add(1);
            *newest = status.ring_epoch.max(*newest);
        }
    }
    let leader = votes.into_iter().max_by_key(|(_, votes)| *votes).map(|(leader, _)| leader);
    let with_ring = statuses.iter().filter(|(_, status)| status.ring_epoch.is_some()).map(|(id, _)| *id);
    leader.into_iter().chain(with_ring).find_map(|member| endpoints.get(&member))
}

impl Default for Members {
    fn default() -> Self {
        let mut connector = HttpConnector::new();
        connector.set_connect_timeout(Some(READ_TIMEOUT));
        connector.set_nodelay(true);
        let client = Client::builder(TokioExecutor::new())
            // Idle connections outlast the pause between two reconciliations of a busy cluster. Without a timer they
            // would never be closed.
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(Duration::from_secs(3))
            .pool_max_idle_per_host(8)
            .build(connector);
        Self { client, api: None, budget: BodyBudget::new() }
    }
}

impl Members {
    /// Queries members through the API server's proxy, which any user with the edit role in their namespace may use.
    /// If that reaches none, `kubectl` forwards their ports.
    pub fn through_api_server(api: kube::Client, kubectl: Option<Kubectl>) -> Self {
        Self { api: Some(Arc::new(ApiServer::new(api, kubectl))), ..Self::default() }
    }

    /// Says that no member responds, with the last error of a request through the API server.
    pub fn explain_silence(&self) -> String {
        let why = self.api.as_ref().and_then(|api| api.last_failure());
        format!("no member responds{}", why.map(|why| format!(": {why}")).unwrap_or_default())
    }

    /// Whether requests can carry a token.
    pub fn can_send_tokens(&self) -> bool {
        self.api.is_none()
    }

    /// The endpoint of the member in this pod. `None` until the pod has an IP.
    pub fn endpoint_of(&self, pod: &Pod) -> Option<Endpoint> {
        let address = pod.status.as_ref()?.pod_ip.as_deref()?;
        Some(match &self.api {
            None => Endpoint::new(address, HTTP_PORT, has_certificate(pod)),
            Some(_) => Endpoint { address: format!("{}/{}", pod.namespace()?, pod.name_any()), has_tls: false },
        })
    }

    /// Queries all members concurrently. Members that do not respond are missing from the result.
    pub async fn statuses(&self, endpoints: &BTreeMap<MemberId, Endpoint>) -> BTreeMap<MemberId, MemberStatus> {
        self.stream_statuses(endpoints).collect().await
    }

    /// Like [`Self::statuses`], in the order of the responses.
    pub fn stream_statuses(
        &self,
        endpoints: &BTreeMap<MemberId, Endpoint>,
    ) -> impl Stream<Item = (MemberId, MemberStatus)> {
        // Each request owns its arguments, because the compiler cannot prove that borrowed ones outlive the stream.
        let targets: Vec<(MemberId, Endpoint)> = endpoints.iter().map(|(id, at)| (*id, at.clone())).collect();
        let answers = futures::stream::iter(targets).map(|(id, endpoint)| self.status(id, endpoint));
        answers.buffer_unordered(CONCURRENT_REQUESTS).filter_map(std::future::ready)
    }

    async fn status(&self, id: MemberId, endpoint: Endpoint) -> Option<(MemberId, MemberStatus)> {
        match self.read::<MemberStatus>(&endpoint, STATUS_PATH, None).await {
            Ok(Some(status)) if status.member == id => Some((id, status)),
            // Another member has reused the address.
            Ok(_) => None,
            Err(error) => {
                tracing::debug!(member = %id, %error, "failed to read a member's status");
                None
            }
        }
    }

    /// A member's status, once it knows a ring that is newer than this one, or after [`STATUS_WAIT`]. Members before
    /// 0.4.0 respond at once. `None` if the member does not respond.
    pub async fn status_after(
        &self,
        endpoint: &Endpoint,
        (generation, epoch): (Generation, RingEpoch),
    ) -> Option<MemberStatus> {
        let path = format!("{STATUS_PATH}?generation={generation}&after={epoch}");
        let timeout = STATUS_WAIT.saturating_add(PROPOSE_TIMEOUT);
        let (_, body) = self.send(endpoint, Method::GET, &path, None, Bytes::new(), timeout).await.ok()?;
        serde_json::from_slice(&body).ok()
    }

    /// Whether a member lets `default` log in with the password that has this digest. `None` if the member does not
    /// respond.
    pub async fn accepts_password(&self, endpoint: &Endpoint, token: &str, digest: &str) -> Option<bool> {
        let body = Bytes::copy_from_slice(digest.as_bytes());
        let (status, _) =
            self.send(endpoint, Method::POST, "/v1/accepts", Some(token), body, READ_TIMEOUT).await.ok()?;
        [StatusCode::NO_CONTENT, StatusCode::FORBIDDEN].contains(&status).then(|| status.is_success())
    }

    /// The flushes that a member has executed since the last call. Empty if the member does not respond.
    pub async fn take_flushes(&self, endpoint: &Endpoint, token: &str) -> Vec<FlushReport> {
        let reply = self.send(endpoint, Method::POST, "/v1/flushes", Some(token), Bytes::new(), READ_TIMEOUT).await;
        reply.ok().and_then(|(_, body)| serde_json::from_slice(&body).ok()).unwrap_or_default()
    }

    /// The newest ring of the newest generation, read from a member that has it. Without the token, the ring's users
    /// are omitted.
    pub async fn newest_ring(
        &self,
        endpoints: &BTreeMap<MemberId, Endpoint>,
        statuses: &BTreeMap<MemberId, MemberStatus>,
        token: Option<&str>,
    ) -> Option<Ring> {
        let mut with_ring: Vec<_> = statuses
            .iter()
            .filter_map(|(id, status)| status.ring_epoch.map(|epoch| ((status.generation, epoch), *id)))
            .collect();
        with_ring.sort_unstable();
        for (_, id) in with_ring.into_iter().rev() {
            let Some(endpoint) = endpoints.get(&id) else { continue };
            match self.ring(endpoint, token.filter(|_| self.can_send_tokens())).await {
                Ok(Some(ring)) => return Some(ring),
                Ok(None) => {}
                Err(error) => tracing::debug!(member = %id, %error, "failed to read the ring from a member"),
            }
        }
        None
    }

    /// The report that the bridge sent to this primary in the last few seconds.
    pub async fn read_bridge_report(
        &self,
        endpoint: &Endpoint,
        token: &str,
    ) -> Result<Option<BridgeReport>, MemberError> {
        self.read(endpoint, "/v1/bridge", Some(token)).await
    }

    /// The last ring in the Raft log of a voter that started after the ring had lost its quorum. Any other member
    /// returns `None`.
    pub(crate) async fn logged_ring(&self, endpoint: &Endpoint, token: &str) -> Result<Option<Ring>, MemberError> {
        self.read(endpoint, "/v1/logged-ring", Some(token)).await
    }

    pub async fn ring(&self, endpoint: &Endpoint, token: Option<&str>) -> Result<Option<Ring>, MemberError> {
        match self.read::<Ring>(endpoint, "/v1/ring", token).await {
            // A member of another generation has another token. Read the public part of its ring, as would happen
            // without TLS.
            Err(MemberError::OtherToken(_)) => self.read(endpoint, "/v1/ring", None).await,
            read => read,
        }
    }

    /// Proposes a change of the ring through any member.
    pub async fn propose(
        &self,
        endpoint: &Endpoint,
        token: &str,
        command: &Command,
    ) -> Result<ProposalSuccess, ProposeError> {
        self.request_change(endpoint, "/v1/propose", token, command).await
    }

    /// Asks the founder (the bootstrap member) to form the ring. Idempotent.
    pub async fn form(
        &self,
        endpoint: &Endpoint,
        token: &str,
        formation: &Formation,
    ) -> Result<ProposalSuccess, ProposeError> {
        self.request_change(endpoint, "/v1/form", token, formation).await
    }

    /// Asks the member chosen to re-create the ring to form the new ring (the next generation) from the previous one.
    /// Idempotent.
    pub async fn succeed(
        &self,
        endpoint: &Endpoint,
        token: &str,
        succession: &Succession,
    ) -> Result<ProposalSuccess, ProposeError> {
        self.request_change(endpoint, "/v1/succeed", token, succession).await
    }

    /// Restarts a member, with its data, in a generation that is about to be formed. A member that already belongs to
    /// this generation is unaffected.
    pub(crate) async fn restart_in_generation(
        &self,
        endpoint: &Endpoint,
        token: &str,
        generation: Generation,
    ) -> Result<(), MemberError> {
        let path = "/v1/recover";
        let body = format!("{{\"generation\": {generation}}}");
        let (status, body) = self.send(endpoint, Method::POST, path, Some(token), body.into(), PROPOSE_TIMEOUT).await?;
        if status.is_success() { Ok(()) } else { Err(unexpected(endpoint, status, &body)) }
    }

    /// Tells a member that its cluster was deleted, so that it exits on termination without waiting for a replacement.
    pub async fn disband(&self, endpoint: &Endpoint, token: &str) -> Result<(), MemberError> {
        let path = "/v1/disband";
        let (status, body) = self.send(endpoint, Method::POST, path, Some(token), Bytes::new(), READ_TIMEOUT).await?;
        if status.is_success() { Ok(()) } else { Err(unexpected(endpoint, status, &body)) }
    }

    async fn request_change(
        &self,
        endpoint: &Endpoint,
        path: &str,
        token: &str,
        change: &impl Serialize,
    ) -> Result<ProposalSuccess, ProposeError> {
        let unknown = |error: &dyn std::fmt::Display| ProposeError::Unknown(error.to_string());
        let body = serde_json::to_vec(change).map_err(|error| unknown(&error))?;
        let answer = self.send(endpoint, Method::POST, path, Some(token), body.into(), PROPOSE_TIMEOUT).await;
        let (status, body) = answer.map_err(|error| unknown(&error))?;
        if status.is_success() {
            return serde_json::from_slice(&body).map_err(|error| unknown(&error));
        }
        match serde_json::from_slice::<ProposalFailure>(&body) {
            Ok(ProposalFailure { rejection: Some(rejection), .. }) => Err(ProposeError::Rejected(rejection)),
            Ok(ProposalFailure { rejection: None, message }) => Err(ProposeError::Unknown(message)),
            Err(_) => Err(unknown(&unexpected(endpoint, status, &body))),
        }
    }

    /// Fetches a path as text, such as `/metrics`.
    pub async fn text(&self, endpoint: &Endpoint, path: &str) -> Result<String, MemberError> {
        let (status, body) = self.send(endpoint, Method::GET, path, None, Bytes::new(), READ_TIMEOUT).await?;
        match status {
            StatusCode::OK => Ok(String::from_utf8_lossy(&body).into_owned()),
            _ => Err(unexpected(endpoint, status, &body)),
        }
    }

    /// `None` if the member does not have the requested object yet.
    async fn read<T: DeserializeOwned>(
        &self,
        endpoint: &Endpoint,
        path: &str,
        token: Option<&str>,
    ) -> Result<Option<T>, MemberError> {
        let (status, body) = self.send(endpoint, Method::GET, path, token, Bytes::new(), READ_TIMEOUT).await?;
        match status {
            StatusCode::NOT_FOUND => Ok(None),
            StatusCode::OK => match serde_json::from_slice(&body) {
                Ok(value) => Ok(Some(value)),
                Err(error) => Err(endpoint.unreachable(&format_args!("{path}: {error}"))),
            },
            _ => Err(unexpected(endpoint, status, &body)),
        }
    }

    pub async fn send(
        &self,
        endpoint: &Endpoint,
        method: Method,
        path: &str,
        token: Option<&str>,
        body: Bytes,
        timeout: Duration,
    ) -> Result<(StatusCode, Bytes), MemberError> {
        let call = Call { method, path, token, body, timeout };
        match &self.api {
            None => self.send_to_address(endpoint, call).await,
            // Boxed, so that the operator's many requests stay small.
            Some(api) => Box::pin(api.send(self, endpoint, call)).await,
        }
    }

    async fn send_to_address(&self, endpoint: &Endpoint, call: Call<'_>) -> Result<Reply, MemberError> {
        let request = call.request(endpoint, &format!("http://{}", endpoint.address))?;
        self.receive(endpoint, &call, self.send_directly(endpoint, call.token, request)).await
    }

    /// Waits for a response and its body, within the call's timeout.
    async fn receive<B: Body<Data = Bytes, Error: std::fmt::Display>>(
        &self,
        endpoint: &Endpoint,
        call: &Call<'_>,
        response: impl Future<Output = Result<Response<B>, MemberError>>,
    ) -> Result<Reply, MemberError> {
        let bytes_max = if call.path.starts_with(STATUS_PATH) { STATUS_BYTES_MAX } else { BODY_BYTES_MAX };
        let reply = async {
            let (head, body) = response.await?.into_parts();
            Ok((head.status, self.budget.read(body, bytes_max).await.map_err(|why| endpoint.unreachable(&why))?))
        };
        let in_time = tokio::time::timeout(call.timeout, reply).await;
        in_time.unwrap_or_else(|_| Err(MemberError::Timeout(endpoint.address.clone())))
    }

    pub async fn send_directly(
        &self,
        endpoint: &Endpoint,
        token: Option<&str>,
        request: Request<Bytes>,
    ) -> Result<Response<Incoming>, MemberError> {
        match token.filter(|_| endpoint.has_tls) {
            Some(token) => tls::send(&endpoint.address, token, request).await.map_err(|failure| match failure {
                TlsFailure::OtherSecret => MemberError::OtherToken(endpoint.address.clone()),
                failure => endpoint.unreachable(&failure),
            }),
            None => self.client.request(request.map(Full::new)).await.map_err(|error| endpoint.unreachable(&error)),
        }
    }
}

pub fn unexpected(endpoint: &Endpoint, status: StatusCode, body: &[u8]) -> MemberError {
    let body = String::from_utf8_lossy(body).chars().take(200).collect();
    MemberError::Unexpected { endpoint: endpoint.address.clone(), status, body }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmaster_ring::{BootId, ClusterUuid, Generation, Position, ShardId, VoterId};
    use serde_json::json;

    fn status_of(member: u32, leader: Option<u32>, epoch: u64) -> (MemberId, MemberStatus) {
        let address = json!({"host": "10.0.0.1", "clientPort": 1, "peerPort": 2, "httpPort": 3});
        let status = json!({
            "cluster": ClusterUuid(1), "generation": Generation(1), "member": MemberId(member), "shard": ShardId(0),
            "presence": {"boot": BootId(1), "voter": VoterId(1), "address": address, "featureLevel": ringmaster_ring::FeatureLevel::SUPPORTED},
            "ringEpoch": RingEpoch(epoch), "ringLeader": leader.map(MemberId), "role": "Copy", "serves": false, "inSync": true,
            "position": Position::default(), "lagRecords": 0, "sync": null, "copies": [], "keys": 0, "usedBytes": 0,
            "clients": 0, "lastClientUseMs": null, "terminating": false,
        });
        (MemberId(member), serde_json::from_value(status).unwrap())
    }

    #[test]
    fn a_leader_that_nobody_else_follows_gets_no_proposal() {
        let endpoints =
            (1..=3).map(|id| (MemberId(id), Endpoint::new("member", u16::try_from(id).unwrap(), false))).collect();
        let target =
            |statuses: [(MemberId, MemberStatus); 3]| proposal_endpoint(&BTreeMap::from(statuses), &endpoints).cloned();
        let third = Some(Endpoint::new("member", 3, false));
        assert_eq!(target([status_of(1, Some(1), 7), status_of(2, Some(3), 7), status_of(3, Some(3), 7)]), third);
        // Each of the two leaders has one vote. The one with the newer ring was in contact with the others more
        // recently.
        assert_eq!(target([status_of(1, Some(1), 7), status_of(2, None, 8), status_of(3, Some(3), 8)]), third);
    }

    #[tokio::test]
    async fn an_oversized_status_is_dropped() {
        for (padding, is_read) in [(30_000, true), (1 << 20, false)] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let endpoint = Endpoint::new("127.0.0.1", listener.local_addr().unwrap().port(), false);
            let body = format!("{}{}", json!(status_of(1, None, 1).1), " ".repeat(padding));
            tokio::spawn(async move { axum::serve(listener, axum::Router::new().fallback(async move || body)).await });
            assert_eq!(Members::default().status(MemberId(1), endpoint).await.is_some(), is_read);
        }
    }
}
