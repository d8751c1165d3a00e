//! A member's control plane: it tracks the ring, renews leases, answers peers, and does the leader's work when elected.
//! `ringmaster-replica` and `ringmaster-ring` make all safety decisions, and these tasks only carry messages.
//!
//! In: peers' requests, the committed ring, time. Out: replies to peers, proposals, and the replica core's requests to
//! the leader.

mod broadcast;
mod busy;
mod client_changes;
mod driver;
mod flushes;
mod handle;
mod handler;
mod hold;
mod leader;
mod leader_loss;
mod membership;
mod moves;
mod ring_requests;
mod route;
mod seeds;
mod status;
mod succeed;
mod tags;
mod view;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

pub use driver::{Driver, DriverParts, RingRequest};
pub(crate) use driver::{LogGuard, Upstream};
pub use handle::{ControlHandle, start_leaving};
pub(crate) use moves::{ImportRequest, Piece, is_scan_done};
use ringmaster_engine::{Engine, GarbageBatch, UnixMs};
use ringmaster_replica::{Gate, Input, LeaderCore, MemberCore, Mono};
use ringmaster_ring::{
    Address, Command, FeatureLevel, Formation, Holder, MemberId, Presence, Rejection, Ring, RingEpoch, Shard, ShardId,
};
use ringmaster_runtime::env::{Env, Listener};
use ringmaster_runtime::feed::Listeners;
use ringmaster_runtime::stats::ClientStats;
use ringmaster_runtime::threads::idle;
use tokio::sync::{mpsc, watch};
pub use view::KnownRing;

use crate::bus::{self, Inbox, Outgoing};
use crate::consensus::{Consensus, ConsensusError, RaftTiming};
use crate::feed;
use crate::peer::{Identity, Peer, Pool, ProposalOutcome, Purpose, Request, Response, accept, serve_connection};
use crate::replication::{Bandwidth, follow, import_slots, serve_slots, serve_stream};

/// How often the two state machines, `MemberCore` and `LeaderCore`, get a timer tick, unless the member is idle.
const TICK: Duration = Duration::from_millis(20);

/// A member's startup configuration.
#[derive(Clone, Debug)]
pub struct MemberConfig {
    /// None for a witness.
    pub shard: Option<ShardId>,
    pub address: Address,
    /// Where to find other members before the ring is known: a host or DNS name, and a peer port.
    pub seeds: Vec<(String, u16)>,
    pub zone: String,
    pub node: String,
    /// The highest level that this process supports: [`FeatureLevel::SUPPORTED`], or lower in tests of mixed versions.
    pub feature_level: FeatureLevel,
    /// The UID of this process's pod. `None` outside Kubernetes.
    pub pod: Option<String>,
    pub raft: RaftTiming,
    pub sync_bytes_per_second: u64,
}

/// The parts that differ between production and simulation.
pub struct MemberParts<E: Env> {
    pub env: E,
    pub identity: Identity,
    pub config: MemberConfig,
    pub engine: Arc<Engine>,
    pub gate: Arc<Gate>,
    /// None for a witness.
    pub replica: Option<MemberCore>,
    pub lead: LeaderCore,
    pub wake: Box<dyn Fn() + Send + Sync>,
    /// Delays client writes for the given duration.
    pub hold_writes: Box<dyn Fn(Duration) + Send + Sync>,
    /// Whether this member has to see every read of its shard, so that its replicas must answer none.
    pub wants_all_reads: Box<dyn Fn() -> bool + Send + Sync>,
    pub free_data: Box<dyn Fn(GarbageBatch) + Send + Sync>,
    /// Exits the process after an unrecoverable error, so that a new process starts from a clean state.
    pub fatal: Box<dyn Fn(&str) + Send + Sync>,
}

/// A running member's control plane, shared by all its tasks.
pub struct Control<E: Env> {
    env: E,
    identity: Identity,
    config: MemberConfig,
    view: KnownRing,
    driver: Arc<Driver<E>>,
    consensus: Consensus<E>,
    peers: Pool<E, Request, Response>,
    leader: leader::LeaderState,
    broadcast: parking_lot::Mutex<broadcast::Broadcast>,
    flush_limits: tags::FlushLimits,
    /// Whether the process was asked to shut down.
    leaving: watch::Sender<bool>,
    /// The cluster is being deleted, so members need not wait for replacements.
    disbanded: AtomicBool,
    /// The epoch of a ring version that listed this process, once there has been one.
    announced_in: OnceLock<RingEpoch>,
    address_overrides: parking_lot::Mutex<BTreeMap<MemberId, route::DiscoveredAddress>>,
    is_stopping: AtomicBool,
    /// When this process learned that it is retired.
    retired_at: OnceLock<Mono>,
    /// Receives accepted pub/sub and event connections. Unset if this process delivers no messages.
    message_connections: OnceLock<mpsc::UnboundedSender<AcceptedStream<E>>>,
    myself: Weak<Self>,
}

/// A connection that the control thread accepted and passes to the thread that serves it.
pub type AcceptedStream<E> = (<E as Env>::Stream, Peer, Purpose);

#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    #[error(transparent)]
    Consensus(#[from] ConsensusError),
    #[error("cannot listen on peer port {port}: {error}")]
    Listen { port: u16, error: std::io::Error },
}

impl<E: Env> std::fmt::Debug for Control<E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Control").field("member", &self.identity.member).finish_non_exhaustive()
    }
}

impl<E: Env> Control<E> {
    /// Opens the consensus, listens, and starts the control plane's tasks on the current runtime. Streams are handed to
    /// the returned receiver: see [`Control::run_streams`].
    ///
    /// # Errors
    /// The data directory or the port cannot be used. Nothing is running afterwards.
    pub async fn start(
        parts: MemberParts<E>,
    ) -> Result<(Arc<Self>, mpsc::UnboundedReceiver<AcceptedStream<E>>), ControlError> {
        let MemberParts {
            env,
            identity,
            config,
            engine,
            gate,
            replica,
            lead,
            wake,
            hold_writes,
            wants_all_reads,
            free_data,
            fatal,
        } = parts;
        let port = config.address.peer_port;
        let listener = env.listen(port).await.map_err(|error| ControlError::Listen { port, error })?;
        let consensus = Consensus::open(env.clone(), &identity, config.raft, config.feature_level).await?;
        let (requests, request_queue) = mpsc::unbounded_channel();
        let view = KnownRing::default();
        let driver = Driver::new(DriverParts {
            env: env.clone(),
            holder: Holder { member: identity.member, boot: identity.boot },
            replica,
            engine,
            gate,
            view: view.clone(),
            wake,
            hold_writes,
            wants_all_reads,
            requests,
            free_data,
            fatal,
        });
        let control = Arc::new_cyclic(|myself| Self {
            peers: Pool::new(env.clone(), identity.clone(), Purpose::Requests),
            leader: leader::LeaderState::new(lead),
            broadcast: parking_lot::Mutex::default(),
            leaving: watch::Sender::new(false),
            disbanded: AtomicBool::new(false),
            flush_limits: tags::FlushLimits::new(),
            announced_in: OnceLock::new(),
            address_overrides: parking_lot::Mutex::default(),
            is_stopping: AtomicBool::new(false),
            retired_at: OnceLock::new(),
            message_connections: OnceLock::new(),
            myself: Weak::clone(myself),
            env: env.clone(),
            identity,
            config,
            view,
            driver,
            consensus,
        });
        let (streams, accepted_streams) = mpsc::unbounded_channel();
        env.spawn(Arc::clone(&control).accept_peers(listener, streams));
        env.spawn(Arc::clone(&control).run_ring_requests(request_queue));
        env.spawn(Arc::clone(&control).watch_consensus());
        env.spawn(Arc::clone(&control).watch_view());
        env.spawn(Arc::clone(&control).watch_leadership());
        env.spawn(Arc::clone(&control).run_membership());
        env.spawn(Arc::clone(&control).move_votes());
        env.spawn(Arc::clone(&control).tick());
        Ok((control, accepted_streams))
    }

    /// Runs this member's replication and slot migration streams. In production this has its own thread, so that a full
    /// sync cannot delay a lease.
    pub async fn run_streams(self: Arc<Self>, env: E, mut accepted: mpsc::UnboundedReceiver<AcceptedStream<E>>) {
        env.spawn(follow(Arc::clone(&self.driver), self.identity.clone()));
        env.spawn(import_slots(Arc::clone(&self.driver), self.identity.clone()));
        env.spawn(Arc::clone(&self.driver).watch_log());
        let bandwidth = Bandwidth::new(self.config.sync_bytes_per_second);
        let for_slots = bandwidth.for_slots();
        while let Some((stream, peer, purpose)) = accepted.recv().await {
            let driver = Arc::clone(&self.driver);
            match env.adopt(stream) {
                Ok(stream) if purpose == Purpose::Slots => {
                    env.spawn(serve_slots(driver, for_slots.clone(), stream, peer));
                }
                Ok(stream) => env.spawn(serve_stream(driver, bandwidth.clone(), stream, peer)),
                Err(error) => tracing::warn!(%error, "a stream could not be taken over"),
            }
        }
    }

    /// Sends and receives pub/sub messages and key events on the caller's thread. Call this once.
    pub async fn run_messages(self: Arc<Self>, env: E, outgoing: Outgoing, listeners: Arc<dyn Listeners>) {
        let (connections, mut accepted) = mpsc::unbounded_channel();
        let _once = self.message_connections.set(connections);
        env.spawn(bus::run(env.clone(), self.identity.clone(), self.view.clone(), outgoing, Arc::clone(&listeners)));
        env.spawn(feed::run(env.clone(), self.identity.clone(), self.view.clone(), Arc::clone(&listeners)));
        let inbox = Arc::new(Inbox {
            env: env.clone(),
            boot: self.identity.boot,
            view: self.view.clone(),
            listeners: Arc::clone(&listeners),
        });
        let source = Arc::new(feed::Source { env: env.clone(), listeners });
        while let Some((stream, peer, purpose)) = accepted.recv().await {
            let env = env.clone();
            let inbox = Arc::clone(&inbox);
            let source = Arc::clone(&source);
            match env.adopt(stream) {
                Ok(stream) if purpose == Purpose::Events => {
                    env.clone().spawn(async move { serve_connection(&env, stream, peer, source).await });
                }
                Ok(stream) => env.clone().spawn(async move { serve_connection(&env, stream, peer, inbox).await }),
                Err(error) => tracing::warn!(%error, "a connection could not be taken over"),
            }
        }
    }

    async fn accept_peers(
        self: Arc<Self>,
        mut listener: E::Listener,
        streams: mpsc::UnboundedSender<AcceptedStream<E>>,
    ) {
        let raft = Arc::new(handler::RaftHandler(self.consensus.clone()));
        loop {
            let mut stream = match listener.accept().await {
                Ok(stream) => stream,
                Err(error) => {
                    tracing::warn!(%error, "a peer's connection could not be accepted");
                    self.env.sleep(TICK).await;
                    continue;
                }
            };
            let control = Arc::clone(&self);
            let streams = streams.clone();
            let raft = Arc::clone(&raft);
            self.env.spawn(async move {
                let env = control.env.clone();
                match accept(&env, &mut stream, &control.identity).await {
                    Ok((peer, _)) if control.is_too_old(peer) => {
                        tracing::debug!(member = %peer.member, "refused a member that is older than 0.4.0");
                    }
                    Ok((peer, Purpose::Requests)) => serve_connection(&env, stream, peer, control).await,
                    Ok((peer, Purpose::Raft)) => {
                        serve_connection(&env, stream, peer, raft).await;
                        control.on_raft_disconnect(peer).await;
                    }
                    // The receiver lives as long as the process.
                    Ok((peer, purpose @ (Purpose::Stream | Purpose::Slots))) => {
                        drop(streams.send((stream, peer, purpose)));
                    }
                    Ok((peer, purpose @ (Purpose::Messages | Purpose::Events))) => {
                        if let Some(receiver) = control.message_connections.get() {
                            drop(receiver.send((stream, peer, purpose)));
                        }
                    }
                    Err(error) => tracing::debug!(%error, "a connection was refused"),
                }
            });
        }
    }

    /// The handshake names no feature level, so only the ring can tell.
    fn is_too_old(&self, peer: Peer) -> bool {
        self.view.ring().is_some_and(|ring| ring.too_old_members().any(|(_, presence)| presence.boot == peer.boot))
    }

    /// Passes each ring version that Raft applies to [`KnownRing`] and to the leader's state machine.
    async fn watch_consensus(self: Arc<Self>) {
        let mut rings = self.consensus.ring();
        loop {
            let ring = rings.borrow_and_update().clone();
            if let Some(ring) = ring {
                self.view.offer(&ring);
                self.lead_with_ring(ring);
            }
            if rings.changed().await.is_err() {
                return;
            }
        }
    }

    /// Passes each new ring version in [`KnownRing`] to the replica core.
    async fn watch_view(self: Arc<Self>) {
        let mut rings = self.view.subscribe();
        let mut work_versions = None;
        let mut losses = 0;
        loop {
            let ring = rings.borrow_and_update().clone();
            if let Some(ring) = ring {
                let creates_work = work_versions.replace(self.work_versions(&ring)) != work_versions;
                if creates_work {
                    idle::record_activity();
                }
                self.record_announced(&ring);
                self.record_retirement(&ring);
                self.limit_hold(&ring);
                self.driver.update_log_retention();
                self.driver.engine().set_feature_level(ring.feature_level);
                let shard = self.config.shard.and_then(|id| ring.shards.get(&id));
                if let Some(more) = shard.map(Shard::all_losses).filter(|count| *count > losses) {
                    losses = more;
                    self.driver.engine().receipts.forget_until(UnixMs(self.env.wall_ms()));
                }
                match creates_work {
                    true => drop(self.driver.handle(Input::Ring(ring))),
                    false => self.driver.handle_ring_of_others(ring),
                }
            }
            if rings.changed().await.is_err() {
                return;
            }
        }
    }

    /// The versions of the parts of the ring whose changes create work for this member's background threads.
    fn work_versions(&self, ring: &Ring) -> impl PartialEq + use<E> {
        let shard = self.config.shard.and_then(|id| ring.shards.get(&id)).map(|shard| (shard.epoch, shard.version));
        (shard, ring.settings_version, ring.config.version, ring.buckets.version)
    }

    /// Shuts Raft down gracefully.
    pub async fn stop(&self) {
        self.is_stopping.store(true, Ordering::Release);
        idle::record_activity();
        self.consensus.stop().await;
    }

    async fn tick(self: Arc<Self>) {
        let engine = self.driver.engine();
        let mut data_before = None;
        let mut last_check = busy::LastCheck::default();
        loop {
            let for_ring = || self.consensus.sleep_max().min(self.lead_sleep_max());
            let sleep = self.driver.tick_delay(TICK, || if self.has_vote() { for_ring() } else { Duration::MAX });
            self.consensus.record_sleep(sleep.saturating_sub(TICK));
            tokio::select! {
                biased;
                () = self.driver.next_tick(sleep, TICK) => {}
                // An idle follower ticks when its thread is awake anyway.
                () = self.consensus.next_heartbeat(), if sleep > TICK => {}
            }
            let data = (engine.log().end(), engine.used_bytes());
            if data_before.replace(data) != Some(data) {
                idle::record_activity();
            }
            // A long command can keep its thread's batch of writes unfinished. Send those writes anyway, or replicas
            // would count as lagging for writes that they were never sent.
            self.driver.announce_batch();
            self.driver.report_log_end();
            self.report_if_busy(&mut last_check, data.0);
            self.driver.handle(Input::Tick);
            self.driver.pace_writers(TICK);
            self.consensus.update_ticking();
            self.consensus.poll_elections();
            self.lead_tick(TICK);
        }
    }

    /// Creates the first ring, with this process as the only voter. Repeating the call with the same `formation` is
    /// harmless.
    ///
    /// # Errors
    /// The ring rejected the formation, or Raft did not answer.
    pub async fn form(self: &Arc<Self>, formation: Formation) -> Result<ProposalOutcome, ConsensusError> {
        let mine = formation.members.get(&self.identity.member).map(|m| (m.presence.voter, m.presence.boot));
        if mine != Some((self.consensus.voter(), self.identity.boot)) || formation.cluster != self.identity.cluster {
            return Err(ConsensusError::NotFounder);
        }
        self.bootstrap(Command::Form(Box::new(formation))).await
    }

    /// Makes this process the only voter, and proposes the command that creates the first ring.
    async fn bootstrap(&self, command: Command) -> Result<ProposalOutcome, ConsensusError> {
        self.consensus.initialize(&self.config.address).await?;
        for _ in 0..100 {
            match self.consensus.propose(command.clone()).await {
                // This process has only just become a voter, and may not lead yet.
                Err(ConsensusError::NotLeader) => self.env.sleep(TICK).await,
                Ok(ProposalOutcome::Rejected(Rejection::AlreadyFormed)) => break,
                other => return other,
            }
        }
        match self.view.version() {
            Some((_, epoch)) => Ok(ProposalOutcome::Applied(epoch)),
            None => Ok(ProposalOutcome::Unknown),
        }
    }

    /// Requests a replacement, repeating the request until the ring records it. The member keeps serving. A primary
    /// hands over by itself unless the operator starts a handover in time.
    pub fn leave(&self) {
        if !self.leaving.send_replace(true) {
            self.driver.handle(Input::Leave);
        }
    }

    /// Records that the cluster is being deleted, and notifies the other members, so that none waits for a replacement.
    pub async fn disband(self: &Arc<Self>) {
        if self.disbanded.swap(true, Ordering::AcqRel) {
            return;
        }
        let Some(ring) = self.view.ring() else { return };
        for (id, member) in &ring.members {
            if let (true, Some(presence)) = (*id != self.identity.member, &member.present) {
                let control = Arc::clone(self);
                let address = presence.address.clone();
                self.env.spawn(async move {
                    let result = control.peers.call(&address, &Request::Disband, Duration::from_secs(2)).await;
                    if let Err(error) = result {
                        tracing::info!(%error, "a member was not told of the end");
                    }
                });
            }
        }
    }

    fn is_retired(&self, ring: &Ring) -> bool {
        ring.members.get(&self.identity.member).is_some_and(|member| !member.is_active())
    }

    /// Whether the process may exit: it is not in the ring, or its cluster is being deleted, or it is retired, has
    /// finished lingering and holds no vote.
    pub fn may_exit(&self, clients: &dyn ClientStats) -> bool {
        let Some(ring) = self.view.ring() else { return true };
        if self.is_disbanded() {
            return true;
        }
        match ring.members.get(&self.identity.member) {
            None => true,
            Some(member) if member.is_active() => false,
            Some(_) if ring.voters.contains(&self.consensus.voter()) => false,
            Some(_) => ring.settings.has_lingered(self.retired_ms(), self.last_use_ms(clients)),
        }
    }

    /// The ms since this member's last client command or its retirement, whichever is later. Topology replies listed
    /// the member until it retired, and a client may still pick it from one.
    pub fn last_use_ms(&self, clients: &dyn ClientStats) -> Option<u64> {
        clients.last_use_ms().into_iter().chain(self.retired_ms()).min()
    }

    /// The ms since this process learned that it is retired.
    pub fn retired_ms(&self) -> Option<u64> {
        let ago_ms = self.env.now().since(*self.retired_at.get()?).as_millis();
        Some(u64::try_from(ago_ms).unwrap_or(u64::MAX))
    }

    fn record_retirement(&self, ring: &Ring) {
        if self.is_retired(ring) {
            self.retired_at.get_or_init(|| self.env.now());
        }
    }

    pub fn is_disbanded(&self) -> bool {
        self.disbanded.load(Ordering::Acquire)
    }

    pub fn is_leaving(&self) -> bool {
        *self.leaving.borrow()
    }

    pub fn driver(&self) -> &Arc<Driver<E>> {
        &self.driver
    }

    pub fn view(&self) -> &KnownRing {
        &self.view
    }

    pub fn consensus(&self) -> &Consensus<E> {
        &self.consensus
    }

    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    pub fn config(&self) -> &MemberConfig {
        &self.config
    }

    /// The data that this process announces to the ring, limited to what its feature level supports.
    pub fn presence(&self) -> Presence {
        let MemberConfig { address, feature_level, pod, .. } = &self.config;
        let presence = Presence {
            boot: self.identity.boot,
            voter: self.consensus.voter(),
            address: address.clone(),
            feature_level: *feature_level,
            pod: pod.clone(),
            disk: self.driver.inspect(MemberCore::disk_claim).flatten(),
        };
        presence.at_level(*feature_level)
    }

    /// A member's address in the newest ring.
    fn address_of(&self, member: MemberId) -> Option<Address> {
        self.view.ring()?.members.get(&member)?.present.as_ref().map(|presence| presence.address.clone())
    }
}
