//! A cluster of real processes (`ringmaster playground`), configured for the route under test.
//!
//! Owns the processes, and a thread that proposes handovers as the operator would: over HTTP, with the ring's token.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::Context;
use ringmaster_engine::Protocol;
use ringmaster_ring::{Command, Holder, Shard, ShardChange, ShardId};
use ringmaster_testkit::playground::{Options, Playground, Process};
use ringmaster_testkit::sidecar::{CONSTANT_MOVES, Sidecar};

use crate::cluster_client::ClusterClient;
use crate::target::Endpoint;

const HANDOVER_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const START_TIMEOUT: Duration = Duration::from_secs(60);
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(20);
const SHARD: ShardId = ShardId(0);

/// How commands reach the primary of their keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Route {
    /// A cluster client follows the primary, which is handed over every second.
    Handovers,
    /// The replica of a cluster with cluster mode off forwards them.
    Replica,
    /// The proxy port of a cluster of three shards forwards them.
    Proxy,
}

pub struct Cluster {
    pub route: Route,
    playground: Arc<Playground>,
    handovers: Arc<Handovers>,
    proposer: Option<JoinHandle<()>>,
    pub sidecar: Option<Sidecar>,
    first_epoch: u64,
}

/// State shared with the thread that proposes handovers.
#[derive(Debug, Default)]
pub struct Handovers {
    /// `started` is incremented before a handover is proposed, and `finished` when it is over.
    started: AtomicU64,
    finished: AtomicU64,
    should_stop: AtomicBool,
    /// The duration of each handover, from its proposal until the new primary served.
    durations: Mutex<Vec<Duration>>,
    failures: Mutex<Vec<String>>,
}

impl Handovers {
    /// The number of finished handovers. Read it before an operation, and pass it to [`Self::overlapped`] afterwards.
    pub fn finished_count(&self) -> u64 {
        self.finished.load(Ordering::SeqCst)
    }

    /// Whether a handover may have overlapped an operation that started when `finished_before` handovers had finished.
    pub fn overlapped(&self, finished_before: u64) -> bool {
        self.started.load(Ordering::SeqCst) > finished_before
    }
}

impl Cluster {
    pub fn start(program: Option<&Path>, route: Route, compresses: bool, has_sidecar: bool) -> anyhow::Result<Self> {
        let (shards, copies) = if route == Route::Proxy { (3, 1) } else { (1, 2) };
        let cluster_mode = route != Route::Replica;
        let mut spec = serde_json::json!({
            "apiVersion": "cache.ringmaster.dev/v1alpha1",
            "kind": "CacheCluster",
            "metadata": {"name": "differential"},
            "spec": {
                "shards": shards,
                "copies": copies,
                "clusterMode": cluster_mode,
                "memory": {"max": "1Gi", "policy": "noeviction"},
                "auth": {"generatePassword": false},
                "storage": {"type": "Memory"},
            },
        });
        if compresses {
            spec["spec"]["memory"]["compression"] = "Zstd".into();
        }
        let variables = &[("RINGMASTER_TEST_EAGER_COMPRESSION", "1"), CONSTANT_MOVES];
        let options = Options { program, manifest: Some(&spec.to_string()), variables, ..Options::default() };
        let playground = Arc::new(Playground::start(options)?);
        let handovers = Arc::<Handovers>::default();
        let mut cluster = Self { route, playground, handovers, proposer: None, sidecar: None, first_epoch: 0 };
        let started_at = Instant::now();
        while cluster.shard()?.in_sync.len() < copies {
            anyhow::ensure!(started_at.elapsed() < START_TIMEOUT, "no copy comes in sync");
            std::thread::sleep(POLL_INTERVAL);
        }
        cluster.sidecar = has_sidecar.then(|| cluster.start_sidecar()).transpose()?;
        cluster.first_epoch = cluster.shard()?.epoch.0;
        let playground = Arc::clone(&cluster.playground);
        let handovers = Arc::clone(&cluster.handovers);
        cluster.proposer = (route == Route::Handovers)
            .then(|| std::thread::spawn(move || hand_over_every_second(&playground, &handovers)));
        Ok(cluster)
    }

    /// The endpoint for a client without cluster support: the sidecar, the replica, or the proxy port of the member that
    /// `seed` selects.
    pub fn endpoint(&self, seed: u64) -> anyhow::Result<Endpoint> {
        let port = if let Some(sidecar) = &self.sidecar {
            sidecar.port
        } else if self.route == Route::Proxy {
            let processes = self.playground.processes();
            processes[usize::try_from(seed)? % processes.len()].proxy_port
        } else {
            let ring = self.playground.ring()?;
            let shard = self.shard()?;
            let replica = shard.in_sync.keys().find(|member| **member != shard.primary.member);
            let present = replica.and_then(|member| ring.members.get(member)?.present.as_ref());
            present.context("no replica is in sync")?.address.client_port
        };
        Ok(Endpoint::Tcp(format!("127.0.0.1:{port}")))
    }

    pub fn client(&self, protocol: Protocol) -> anyhow::Result<ClusterClient<'_>> {
        let ring = self.playground.ring()?;
        let primary = &ring.shards.get(&SHARD).context("no shard")?.primary;
        let present = ring.members.get(&primary.member).and_then(|member| member.present.as_ref());
        let address = &present.context("the primary has no address")?.address;
        ClusterClient::new(self, format!("{}:{}", address.host, address.client_port), protocol)
    }

    pub fn handovers(&self) -> &Handovers {
        &self.handovers
    }

    /// The slots in which the two copies differ. Nothing may write meanwhile.
    pub fn diverged_slots(&self) -> anyhow::Result<Vec<String>> {
        anyhow::ensure!(self.shard()?.in_sync.len() > 1, "no replica is in sync");
        self.playground.diverged_slots(SHARD)
    }

    /// Stops the handovers and prints their statistics. Returns false if there were none, if one failed, or if the
    /// primary changed for another reason.
    pub fn report(mut self) -> bool {
        self.stop_proposing();
        let durations = self.handovers.durations.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let failures = self.handovers.failures.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let epochs = self.shard().map(|shard| shard.epoch.0 - self.first_epoch);
        let ms = |duration: Option<&Duration>| duration.map_or(0, Duration::as_millis);
        println!(
            "{} handovers, of {} to {} ms from proposal to the new primary's word",
            durations.len(),
            ms(durations.iter().min()),
            ms(durations.iter().max())
        );
        failures.iter().for_each(|failure| println!("{failure}"));
        match epochs {
            Ok(epochs) if epochs == durations.len() as u64 => !durations.is_empty() && failures.is_empty(),
            Ok(epochs) => {
                println!("{epochs} changes of the primary, which no handover was behind");
                false
            }
            Err(error) => {
                println!("{error:#}");
                false
            }
        }
    }

    /// The sidecar dials the copies in turn.
    fn start_sidecar(&self) -> anyhow::Result<Sidecar> {
        let ring = self.playground.ring()?;
        let is_copy = |process: &Process| ring.shard_of_member(process.member).is_some();
        let copies = self.playground.processes().into_iter().filter(is_copy);
        let port = |process: Process| if self.route == Route::Proxy { process.proxy_port } else { process.client_port };
        let ports = Vec::from_iter(copies.map(port));
        let turn = AtomicUsize::new(0);
        Ok(Sidecar::start(move || Some(ports[turn.fetch_add(1, Ordering::Relaxed) % ports.len()]), None))
    }

    fn shard(&self) -> anyhow::Result<Shard> {
        self.playground.ring()?.shards.get(&SHARD).cloned().context("no shard")
    }

    fn stop_proposing(&mut self) {
        self.handovers.should_stop.store(true, Ordering::SeqCst);
        if let Some(proposer) = self.proposer.take() {
            // The thread exits by itself, and has already recorded its failures.
            let _ = proposer.join();
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.stop_proposing();
    }
}

fn hand_over_every_second(playground: &Playground, handovers: &Handovers) {
    let mut next = Instant::now();
    while !handovers.should_stop.load(Ordering::SeqCst) {
        if Instant::now() < next {
            std::thread::sleep(Duration::from_millis(20));
            continue;
        }
        next += HANDOVER_INTERVAL;
        let started_at = Instant::now();
        handovers.started.fetch_add(1, Ordering::SeqCst);
        let outcome = hand_over(playground);
        handovers.finished.fetch_add(1, Ordering::SeqCst);
        match outcome {
            Ok(()) => handovers.durations.lock().unwrap_or_else(PoisonError::into_inner).push(started_at.elapsed()),
            Err(error) => {
                let text = format!("a handover failed: {error:#}");
                handovers.failures.lock().unwrap_or_else(PoisonError::into_inner).push(text);
            }
        }
    }
}

/// Hands the shard over to its replica, and waits until the new primary serves.
fn hand_over(playground: &Playground) -> anyhow::Result<()> {
    let ring = playground.ring()?;
    let shard = ring.shards.get(&SHARD).context("no shard")?;
    let other = shard.in_sync.iter().find(|(member, _)| **member != shard.primary.member);
    let (&member, &boot) = other.context("no other copy is in sync")?;
    let to = Holder { member, boot };
    let epoch = shard.epoch;
    let command = Command::on_shard(&ring, SHARD, ShardChange::Handover { to }).context("no shard")?;
    playground.propose(&command)?;
    let started_at = Instant::now();
    loop {
        let ring = playground.ring()?;
        let shard = ring.shards.get(&SHARD).context("no shard")?;
        if shard.epoch > epoch && shard.pending_from.is_none() {
            return Ok(());
        }
        anyhow::ensure!(started_at.elapsed() < HANDOVER_TIMEOUT, "it does not end");
        std::thread::sleep(POLL_INTERVAL);
    }
}
