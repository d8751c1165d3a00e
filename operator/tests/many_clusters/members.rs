//! Fake members: a pod for each StatefulSet, with an HTTP server at its IP that responds like a member. The ring is
//! real, but the decisions that members and their leader would make are applied here immediately.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};

use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use ringmaster_plan::{names, parse_uid};
use ringmaster_ring::{
    Address, BootId, ClusterUuid, Command, FeatureLevel, Formation, Generation, Holder, MemberId, MemberStatus,
    Position, Presence, ProposalFailure, ProposalSuccess, Rejection, Ring, Role, STATUS_WAIT, ShardChange, ShardId,
    VoteMove, VoterId, next_vote_move,
};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::timeout;

use super::api::FakeApi;

/// Creates pods, and tracks their clusters by UID.
#[derive(Clone)]
pub(super) struct Kubelet {
    clusters: Arc<Mutex<BTreeMap<String, Arc<Mutex<Cluster>>>>>,
    /// The number of its first cluster. It determines the members' addresses, which no two tests may share.
    first: u16,
    are_old: bool,
}

struct Cluster {
    uuid: ClusterUuid,
    number: u16,
    ring: Option<Ring>,
    members: BTreeMap<MemberId, (Presence, Option<ShardId>)>,
    /// Its members respond to a long poll at once.
    are_old: bool,
    changes: watch::Sender<()>,
    /// A member that has stopped responding.
    lost: Option<MemberId>,
    /// A long poll has reported a newer ring since that member was lost.
    has_reported_change: bool,
}

/// One member of a cluster.
#[derive(Clone)]
struct Member(Arc<Mutex<Cluster>>, MemberId);

impl Kubelet {
    pub(super) fn new(first: u16, are_old: bool) -> Self {
        Self { clusters: Arc::default(), first, are_old }
    }

    /// Fails the first cluster over from member 1 to member 2.
    pub(super) fn lose_primary(&self) {
        let clusters = self.clusters.lock().unwrap();
        let mut cluster = clusters.values().next().unwrap().lock().unwrap();
        let to = Holder { member: MemberId(2), boot: cluster.members[&MemberId(2)].0.boot };
        let ring = cluster.ring.as_ref().unwrap();
        let failover = Command::on_shard(ring, ShardId(0), ShardChange::Failover { to, drop_former: true }).unwrap();
        (cluster.ring, cluster.lost) = (Some(ring.apply(&failover).unwrap()), Some(MemberId(1)));
        cluster.changes.send_replace(());
    }

    pub(super) fn has_reported_change(&self) -> bool {
        self.clusters.lock().unwrap().values().any(|cluster| cluster.lock().unwrap().has_reported_change)
    }

    pub(super) async fn run(self, api: FakeApi) {
        let mut seen = 0;
        loop {
            for change in api.changes(&mut seen).await {
                if change.kind == "ADDED" && change.path.contains("/statefulsets/") {
                    self.start(&api, &change.object).await;
                }
            }
        }
    }

    fn cluster(&self, uid: &str) -> Arc<Mutex<Cluster>> {
        let mut clusters = self.clusters.lock().unwrap();
        let new = Cluster {
            uuid: parse_uid(uid).unwrap(),
            number: self.first + u16::try_from(clusters.len()).unwrap(),
            ring: None,
            members: BTreeMap::new(),
            are_old: self.are_old,
            changes: watch::Sender::default(),
            lost: None,
            has_reported_change: false,
        };
        Arc::clone(clusters.entry(uid.to_owned()).or_insert_with(|| Arc::new(Mutex::new(new))))
    }

    async fn start(&self, api: &FakeApi, set: &Value) {
        let metadata = &set["metadata"];
        let labels = &set["spec"]["template"]["metadata"]["labels"];
        let label = |key: &str| labels[key].as_str().unwrap_or_default();
        let uid = label(names::LABEL_CLUSTER);
        let cluster = self.cluster(uid);
        let id: MemberId = label(names::LABEL_MEMBER).parse().unwrap();
        let host = cluster.lock().unwrap().join(id, label(names::LABEL_SHARD).parse().ok());
        let member = Member(cluster, id);
        let router = Router::new()
            .route("/v1/status", get(status))
            .route("/v1/ring", get(ring))
            .route("/v1/form", post(form))
            .route("/v1/propose", post(propose));
        let listener = tokio::net::TcpListener::bind((host, names::HTTP_PORT)).await.unwrap();
        tokio::spawn(async move { axum::serve(listener, router.with_state(member)).await });

        let name = format!("{}-0", metadata["name"].as_str().unwrap());
        let namespace = &metadata["namespace"];
        let path = format!("/api/v1/namespaces/{}/pods/{name}", namespace.as_str().unwrap());
        let since = "2026-01-15T08:00:00Z";
        let conditions =
            ["PodScheduled", "Ready"].map(|kind| json!({"type": kind, "status": "True", "lastTransitionTime": since}));
        let container = json!({"name": "node", "ready": true, "restartCount": 0, "image": "", "imageID": "", "state": {"running": {}}});
        let node = format!("node{}", id.0 % 3 + 1);
        api.put(
            &path,
            json!({
                "metadata": {"name": name, "namespace": namespace, "uid": format!("pod-{id}"), "labels": labels},
                "spec": {"nodeName": node, "containers": []},
                "status": {"phase": "Running", "podIP": host, "conditions": conditions, "containerStatuses": [container]},
            }),
        );
    }
}

impl Cluster {
    /// Adds a member, and returns its unique loopback address.
    fn join(&mut self, id: MemberId, shard: Option<ShardId>) -> Ipv4Addr {
        let [high, low] = self.number.to_be_bytes();
        let host = Ipv4Addr::new(127, high + 1, low, u8::try_from(id.0).unwrap());
        let number = (u64::from(self.number) << 16) + u64::from(id.0) + 1;
        let address =
            Address { host: host.to_string(), client_port: 6379, peer_port: 7379, http_port: names::HTTP_PORT };
        let presence = Presence {
            boot: BootId(number),
            voter: VoterId(number),
            address,
            feature_level: FeatureLevel::SUPPORTED,
            pod: Some(format!("pod-{id}")),
            disk: None,
        };
        self.members.insert(id, (presence.at_level(FeatureLevel::SUPPORTED), shard));
        self.converge();
        host
    }

    /// Does what members do by themselves: announce themselves, raise the feature level, join in-sync sets, and move
    /// votes.
    fn converge(&mut self) {
        let Some(mut ring) = self.ring.take() else { return };
        for (id, (presence, _)) in &self.members {
            let presence = presence.clone().at_level(ring.feature_level);
            let Some(member) = ring.members.get(id).filter(|member| member.present.as_ref() != Some(&presence)) else {
                continue;
            };
            ring = ring.apply(&Command::Announce { member: *id, if_version: member.version, presence }).unwrap();
        }
        let is_complete = ring.members.values().all(|member| member.present.is_some());
        if is_complete && ring.feature_level < FeatureLevel::SUPPORTED {
            ring = ring.apply(&Command::RaiseFeatureLevel { to: FeatureLevel::SUPPORTED }).unwrap();
            self.ring = Some(ring);
            return self.converge();
        }
        for shard in ring.shards.keys().copied().collect::<Vec<_>>() {
            let members: Vec<_> = ring.members_of(shard).filter_map(|(id, it)| Some((id, it.boot()?))).collect();
            for copy in members.into_iter().map(|(member, boot)| Holder { member, boot }) {
                if !ring.shards[&shard].has_in_sync(copy) {
                    ring = ring.apply(&Command::on_shard(&ring, shard, ShardChange::Add(copy)).unwrap()).unwrap();
                }
            }
        }
        while let Some(next) = next_vote_move(&ring, VoterId(0), |_| true) {
            let (to, from) = match next {
                VoteMove::Give { to, from } => (Some(to), from),
                VoteMove::Take { from } => (None, Some(from)),
            };
            let voters = ring.voters.iter().copied().filter(|voter| Some(*voter) != from).chain(to).collect();
            ring = ring.with_voters(voters);
        }
        self.ring = Some(ring);
        self.changes.send_replace(());
    }

    fn answer(&mut self, changed: Result<Ring, Rejection>) -> Response {
        match changed {
            Ok(ring) => {
                let ring_epoch = ring.epoch;
                self.ring = Some(ring);
                self.converge();
                Json(ProposalSuccess { ring_epoch }).into_response()
            }
            Err(rejection) => {
                let message = rejection.to_string();
                (StatusCode::CONFLICT, Json(ProposalFailure { rejection: Some(rejection), message })).into_response()
            }
        }
    }
}

async fn ring(State(Member(cluster, _)): State<Member>) -> Response {
    match &cluster.lock().unwrap().ring {
        Some(ring) => Json(ring).into_response(),
        None => StatusCode::NOT_FOUND.into_response(),
    }
}

async fn form(State(Member(cluster, id)): State<Member>, Json(formation): Json<Formation>) -> Response {
    let mut cluster = cluster.lock().unwrap();
    let voter = cluster.members[&id].0.voter;
    let formed = match &cluster.ring {
        Some(ring) => Ok(ring.clone()),
        None => Ring::form(&formation).map(|ring| ring.with_voters(BTreeSet::from([voter]))),
    };
    cluster.answer(formed)
}

async fn propose(State(Member(cluster, _)): State<Member>, Json(command): Json<Command>) -> Response {
    let mut cluster = cluster.lock().unwrap();
    let changed = cluster.ring.as_ref().unwrap().apply(&command);
    cluster.answer(changed)
}

async fn status(State(Member(cluster, id)): State<Member>, Query(query): Query<BTreeMap<String, u64>>) -> Response {
    let after = query.get("after").copied();
    let is_newer =
        |cluster: &Cluster| cluster.ring.as_ref().zip(after).is_some_and(|(ring, after)| ring.epoch.0 > after);
    let mut changes = cluster.lock().unwrap().changes.subscribe();
    let must_wait = |cluster: &Cluster| after.is_some() && !cluster.are_old && !is_newer(cluster);
    while must_wait(&cluster.lock().unwrap()) && timeout(STATUS_WAIT, changes.changed()).await.is_ok() {}
    if cluster.lock().unwrap().lost == Some(id) {
        std::future::pending::<()>().await;
    }
    let mut cluster = cluster.lock().unwrap();
    cluster.has_reported_change |= cluster.lost.is_some() && is_newer(&cluster);
    let (presence, shard) = &cluster.members[&id];
    let holder = Holder { member: id, boot: presence.boot };
    let ring = cluster.ring.as_ref();
    let is_primary = ring.is_some_and(|ring| ring.shards.values().any(|shard| shard.primary == holder));
    let status = MemberStatus {
        cluster: cluster.uuid,
        generation: ring.map_or(Generation(1), |ring| ring.generation),
        member: id,
        shard: *shard,
        presence: presence.clone(),
        ring_epoch: ring.map(|ring| ring.epoch),
        ring_epoch_of_data: None,
        has_flushes: false,
        ring_leader: ring.map(|_| id),
        role: match (is_primary, shard) {
            (true, _) => Role::Primary,
            (false, None) => Role::Witness,
            (false, Some(_)) => Role::Replica,
        },
        serves: is_primary,
        in_sync: ring.is_some_and(|ring| ring.is_ready(holder)),
        position: Position::default(),
        lag_records: 0,
        sync: None,
        copies: Vec::new(),
        keys: 0,
        used_bytes: 0,
        clients: 0,
        last_client_use_ms: None,
        retired_ms: None,
        terminating: false,
        disk_full: false,
        former_boot: None,
        electorates: ring.map(|ring| ring.voters.clone()).into_iter().collect(),
        imports: Vec::new(),
        clients_over_tls: 0,
        connections: ringmaster_ring::ConnectionCounts::default(),
        longest_write: None,
        buckets: Default::default(),
        work: ringmaster_ring::Work::new(),
        room_bytes: None,
        rates: None,
        hit_curves: Default::default(),
        compression: Default::default(),
        storage: None,
    };
    Json(status).into_response()
}
