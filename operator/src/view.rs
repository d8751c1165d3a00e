//! A web page that shows a cluster live: its members by zone and node, the owners of its slots, and the replacements
//! and slot migrations in progress, with their reasons.
//!
//! In: repeated observations. Out: a read-only page at a local address, and the same data as JSON at `/picture.json`.
//! The playground and `ringmaster view` serve it.

mod top;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::response::{Html, IntoResponse};
use axum::routing::get;
use ringmaster_plan::crd::CacheClusterStatus;
use ringmaster_plan::{Bytes, Timestamp, names};
use ringmaster_ring::{MemberId, MemberStatus, Ring, SyncProgress, VoterId};
use serde::Serialize;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, watch};
use top::{Measure, TopSource};

use crate::traffic::Traffic;

/// The page is self-contained: it loads nothing from other servers.
const PAGE: &str = concat!(
    include_str!("view/page.html"),
    "<style>\n",
    include_str!("view/page.css"),
    "</style>\n<script>\n",
    include_str!("view/renew.js"),
    include_str!("view/traffic.js"),
    include_str!("view/page.js"),
    include_str!("view/top.js"),
    "</script>\n"
);

/// The Content-Security-Policy: only inline scripts, styles and images, requests only to this server, and no framing.
const POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; img-src data:; connect-src 'self'; frame-ancestors 'none'";

/// An open page polls twice a second. After this long without a request, there is no viewer.
const VIEWER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a member's longest write is still shown after the member is gone.
const LONGEST_WRITE_S: i64 = 60;

/// A cluster at one moment, as the page shows it.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Picture {
    pub(crate) name: String,
    /// The address that clients connect to. Empty while there is none.
    pub(crate) address: String,
    /// How many bytes of data a member may hold, or 0 if unknown.
    pub(crate) memory_max: u64,
    pub(crate) nodes: Vec<NodeView>,
    pub(crate) status: CacheClusterStatus,
    pub(crate) slots: Vec<OwnedSlots>,
    /// By the member's name.
    pub(crate) members: BTreeMap<String, MemberView>,
    pub(crate) buckets: Vec<BucketView>,
    pub(crate) traffic: Traffic,
    /// The longest write of the last minute, by member name.
    pub(crate) longest_writes: BTreeMap<String, LongestWrite>,
    /// Recent events, newest last.
    pub(crate) notes: Vec<Note>,
    /// Messages about data that cannot be shown, with the reason.
    pub(crate) missing: Vec<String>,
}

/// A bucket and its usage, summed over the primaries.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BucketView {
    pub(crate) name: String,
    pub(crate) keys: u64,
    pub(crate) used_bytes: u64,
    pub(crate) memory_bytes: u64,
}

/// An event in the page's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Note {
    #[serde(serialize_with = "to_text")]
    pub(crate) at: Timestamp,
    pub(crate) text: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LongestWrite {
    shard: u16,
    took_us: u64,
    /// When the write finished.
    #[serde(serialize_with = "to_text")]
    at: Timestamp,
}

fn to_text<S: serde::Serializer>(at: &Timestamp, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(at)
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct NodeView {
    pub(crate) name: String,
    pub(crate) zone: String,
    pub(crate) cordoned: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct OwnedSlots {
    shard: u16,
    first: u16,
    last: u16,
}

/// The parts of a member's status that the page shows.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MemberView {
    in_sync: bool,
    keys: u64,
    used_bytes: u64,
    clients: u64,
    sync: Option<SyncProgress>,
    /// The member's Raft role.
    part: RaftRole,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum RaftRole {
    Leads,
    Votes,
    None,
}

impl RaftRole {
    /// The role of the member with these IDs. The leader is the one reported by the member with the newest ring.
    pub(crate) fn of(
        member: MemberId,
        voter: VoterId,
        ring: &Ring,
        statuses: &BTreeMap<MemberId, MemberStatus>,
    ) -> Self {
        let leader = statuses.values().filter_map(|status| status.ring_epoch.zip(status.ring_leader)).max();
        match ring.voters.contains(&voter) {
            true if leader.is_some_and(|(_, leader)| leader == member) => Self::Leads,
            true => Self::Votes,
            false => Self::None,
        }
    }
}

impl Picture {
    /// Adds the data from the ring and the members' statuses. Users, passwords and settings are left out.
    pub(crate) fn with_members(mut self, ring: Option<&Ring>, statuses: &BTreeMap<MemberId, MemberStatus>) -> Self {
        self.memory_max = Bytes::parse(&self.status.memory).map_or(0, |bytes| bytes.0);
        let shards = ring.into_iter().flat_map(|ring| &ring.shards);
        let slots = shards.flat_map(|(shard, owner)| owner.slots.iter().map(|range| (shard.0, *range)));
        self.slots = slots
            .map(|(shard, range)| OwnedSlots { shard, first: range.first.number(), last: range.last.number() })
            .collect();
        self.slots.sort_by_key(|slots| slots.first);
        self.members = statuses
            .iter()
            .map(|(id, status)| {
                let part = ring.map_or(RaftRole::None, |ring| RaftRole::of(*id, status.presence.voter, ring, statuses));
                let MemberStatus { in_sync, keys, used_bytes, clients, sync, .. } = *status;
                (names::member(&self.name, *id), MemberView { in_sync, keys, used_bytes, clients, sync, part })
            })
            .collect();
        self.traffic = Traffic::of(statuses);
        // A ring that was read without its token has no buckets.
        let primaries = ring.into_iter().flat_map(|ring| ring.shards.values());
        let primaries: Vec<_> = primaries.filter_map(|shard| statuses.get(&shard.primary.member)).collect();
        self.buckets.extend(ring.into_iter().flat_map(|ring| &ring.buckets.buckets).map(|(name, bucket)| {
            let uses = primaries.iter().filter_map(|status| status.buckets.get(&bucket.db));
            let keys = uses.clone().map(|it| it.keys).sum();
            let used_bytes = uses.map(|it| it.bytes).sum();
            BucketView { name: name.clone(), keys, used_bytes, memory_bytes: bucket.memory_bytes }
        }));
        let now = Timestamp::now();
        let longest = |(id, status): (&MemberId, &MemberStatus)| {
            let shard = status.shard?;
            let write = status.longest_write?;
            let at = now.checked_sub(Duration::from_secs(write.ago_s)).ok()?;
            Some((names::member(&self.name, *id), LongestWrite { shard: shard.0, took_us: write.took_us, at }))
        };
        self.longest_writes = statuses.iter().filter_map(longest).collect();
        self
    }

    /// Carries over the longest writes of members that are gone. Clients wait longest at a member that hands over, and
    /// that member may exit soon after.
    fn carry_over(mut self, before: &Self) -> Self {
        let now = Timestamp::now();
        let is_of_last_minute = |write: &LongestWrite| now.as_second() - write.at.as_second() < LONGEST_WRITE_S;
        for (member, write) in before.longest_writes.iter().filter(|(_, write)| is_of_last_minute(write)) {
            self.longest_writes.entry(member.clone()).or_insert_with(|| write.clone());
        }
        self
    }
}

/// An HTTP server for the web page that shows the cluster's latest state. Dropping this value stops the server.
pub(crate) struct LivePage {
    address: SocketAddr,
    secret: u128,
    state: Arc<PageState>,
    serving: tokio::task::JoinHandle<()>,
}

struct PageState {
    newest: watch::Sender<Picture>,
    /// When a browser last requested the picture.
    requested_at: watch::Sender<Option<Instant>>,
}

impl Drop for LivePage {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

impl LivePage {
    pub(crate) fn serve(listener: TcpListener, measure: Measure) -> std::io::Result<Self> {
        let address = listener.local_addr()?;
        let state =
            PageState { newest: watch::Sender::new(Picture::default()), requested_at: watch::Sender::new(None) };
        let state = Arc::new(state);
        let secret = rand::random();
        let router = router(Arc::clone(&state), TopSource { secret, measure: Mutex::new(measure) });
        let serving = tokio::spawn(async move {
            if let Err(error) = axum::serve(listener, router).await {
                eprintln!("The page is no longer served: {error}");
            }
        });
        Ok(Self { address, secret, state, serving })
    }

    /// The page's URL. It contains the secret that reveals key names.
    pub(crate) fn url(&self) -> String {
        format!("http://{}/#{:032x}", self.address, self.secret)
    }

    pub(crate) fn show(&self, picture: Picture) {
        self.state.newest.send_modify(|previous| *previous = picture.carry_over(previous));
    }

    /// Waits until someone is viewing the page.
    pub(crate) async fn wait_for_viewer(&self) {
        let is_recent = |requested_at: &Option<Instant>| requested_at.is_some_and(|at| at.elapsed() < VIEWER_TIMEOUT);
        // This fails only once the page has been dropped.
        drop(self.state.requested_at.subscribe().wait_for(is_recent).await);
    }
}

fn router(state: Arc<PageState>, source: TopSource) -> Router {
    Router::new()
        .route("/", get(|| async { ([(header::CONTENT_SECURITY_POLICY, POLICY)], Html(PAGE)) }))
        .route("/picture.json", get(picture))
        .route("/top.json", get(top::top).with_state(Arc::new(source)))
        .with_state(state)
}

async fn picture(State(state): State<Arc<PageState>>, headers: HeaderMap) -> impl IntoResponse {
    if !is_local_host(&headers) {
        return (StatusCode::MISDIRECTED_REQUEST, "use the host 127.0.0.1 or localhost").into_response();
    }
    state.requested_at.send_replace(Some(Instant::now()));
    const HEADERS: [(HeaderName, &str); 2] =
        [(header::CONTENT_TYPE, "application/json"), (header::CACHE_CONTROL, "no-store")];
    match serde_json::to_string(&*state.newest.borrow()) {
        Ok(text) => (HEADERS, text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

/// Guards against DNS rebinding: another site could point its own name at this machine, and would then be allowed to
/// read the response.
fn is_local_host(headers: &HeaderMap) -> bool {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    let name = host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(host, |(name, _)| name);
    name == "localhost" || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_requests_with_a_local_host_header_are_answered() {
        for (host, is_answered) in [
            ("127.0.0.1:10000", true),
            ("localhost:10000", true),
            ("localhost", true),
            ("[::1]:10000", true),
            ("evil.example:10000", false),
            ("127.0.0.1.evil.example", false),
            ("", false),
        ] {
            let headers = HeaderMap::from_iter([(header::HOST, host.parse().unwrap())]);
            assert_eq!(is_local_host(&headers), is_answered, "{host}");
        }
    }

    #[test]
    fn the_longest_write_outlives_its_member_for_a_minute() {
        let wrote = |ago_s: i64| {
            let at = Timestamp::from_second(Timestamp::now().as_second() - ago_s).unwrap();
            let longest_writes = BTreeMap::from([("a-1".to_owned(), LongestWrite { shard: 0, took_us: 57, at })]);
            Picture { longest_writes, ..Picture::default() }
        };
        let kept = |ago_s| Picture::default().carry_over(&wrote(ago_s)).longest_writes.len();
        assert_eq!((kept(10), kept(61)), (1, 0));
        let newer = wrote(1);
        assert_eq!(newer.clone().carry_over(&wrote(10)).longest_writes, newer.longest_writes);
    }
}
