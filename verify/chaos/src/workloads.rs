//! The clients of a round. Each runs one workload, which checks every reply and the resulting data.
//!
//! To add a feature to the chaos test, extend a workload or add one to [`KINDS`].

mod blocking;
mod collections;
mod commands;
mod copy_checks;
mod counters;
mod exports;
mod filler;
mod fresh_reads;
mod listing;
mod memcached;
mod notifications;
mod queues;
mod refill;
mod registers;
mod renames;
mod scripts;
mod searches;
mod snapshots;
mod syncs;
mod top;
mod usage;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use ringmaster_engine::Protocol;

pub use registers::Registers;

use crate::cluster::Cluster;
use crate::history::History;
use crate::request::{Outcome, request};
use crate::scenario::{PAUSE_MAX, Tenant, pick};
use crate::session::{Route, Session};

/// A request that a crashed member had forwarded may still be executed this long after its shard serves again.
const IN_FLIGHT_TIME: Duration = Duration::from_millis(500);

pub trait Workload {
    /// Sends a few requests. An error is a finding.
    fn step(&mut self) -> anyhow::Result<()>;

    /// Checks the data that earlier steps have left.
    fn check_data(&mut self) -> anyhow::Result<()> {
        Ok(())
    }
}

type NewWorkload<'a> = anyhow::Result<Box<dyn Workload + 'a>>;
type Constructor = for<'a> fn(&'a Client<'a>, StdRng) -> NewWorkload<'a>;

/// Which tenants get a client for a kind of workload.
#[derive(Clone, Copy)]
enum Tenants {
    All,
    /// The user of the ordinary databases, who may administer the cluster.
    Ordinary,
    Random,
    /// One random tenant, shared by all kinds of workload that use this variant.
    Shared,
}

/// Name, database, tenants and constructor. A workload that flushes has a database to itself.
type Kind = (&'static str, u8, Tenants, Constructor);

const KINDS: [Kind; 24] = [
    ("copy-checks", 0, Tenants::Ordinary, copy_checks::start),
    ("filler", 0, Tenants::All, filler::start_writer),
    ("reader", 0, Tenants::Random, filler::start_reader),
    ("commands", 1, Tenants::All, commands::start),
    ("refill", 2, Tenants::All, refill::start),
    ("collections", 0, Tenants::Random, collections::start),
    ("renames", renames::DATABASES[0], Tenants::All, renames::start),
    ("scripts", 0, Tenants::All, scripts::start),
    ("snapshots", 0, Tenants::Ordinary, snapshots::start),
    ("blocking", 3, Tenants::Random, blocking::start),
    ("tracking", 0, Tenants::Random, notifications::start_tracking),
    ("publishing", 0, Tenants::Random, notifications::start_publishing),
    ("usage", 0, Tenants::Random, usage::start),
    ("register-1", 0, Tenants::Shared, registers::start_resp),
    ("register-2", 0, Tenants::Shared, registers::start_resp),
    ("register-3", 0, Tenants::Shared, registers::start_resp),
    ("register-memcached", 0, Tenants::Shared, registers::start_memcached),
    ("register-http", 0, Tenants::Shared, registers::start_http),
    ("listing", 0, Tenants::All, listing::start),
    ("fresh-reads", 0, Tenants::Random, fresh_reads::start),
    ("exports", 0, Tenants::Ordinary, exports::start),
    ("syncs", 0, Tenants::Random, syncs::start),
    ("searches", 6, Tenants::All, searches::start),
    ("top", 0, Tenants::Ordinary, top::start),
];

/// The workloads that never retry a request. A round of crashes has only these, and several clients of each.
const WITHOUT_RETRIES: [Kind; 5] = [
    ("counter", 0, Tenants::Random, counters::start_single),
    ("counter-memcached", 0, Tenants::Random, counters::start_memcached),
    (PIPELINES, 0, Tenants::Random, counters::start_pipelined),
    ("list-queue", 0, Tenants::Random, queues::start_list),
    ("stream-queue", 0, Tenants::Random, queues::start_stream),
];
const PIPELINES: &str = "counter-pipelines";
const CLIENTS_IN_CRASHES: usize = 3;

pub struct Client<'a> {
    pub name: String,
    pub cluster: &'a Cluster,
    pub tenant: Tenant,
    pub database: u8,
    pub history: History,
    registers: &'a Registers,
    constructor: Constructor,
    seed: u64,
    /// The requests that were executed, refused and in doubt.
    counts: [AtomicUsize; 3],
}

pub fn create_clients<'a>(cluster: &'a Cluster, registers: &'a Registers) -> anyhow::Result<Vec<Client<'a>>> {
    let rng = &mut StdRng::seed_from_u64(!cluster.scenario.seed);
    let all = &cluster.scenario.tenants;
    let shared = pick(rng, all);
    let mut clients = Vec::new();
    let kinds = match cluster.scenario.only_crashes {
        true => WITHOUT_RETRIES.repeat(CLIENTS_IN_CRASHES),
        false => [&KINDS[..], &WITHOUT_RETRIES].concat(),
    };
    for (number, (kind, database, tenants, constructor)) in kinds.into_iter().enumerate() {
        let tenants = match tenants {
            Tenants::All => all.clone(),
            Tenants::Ordinary => vec![all[0]],
            Tenants::Random => vec![pick(rng, all)],
            Tenants::Shared => vec![shared],
        };
        for tenant in tenants {
            let name = format!("{number}-{}-{kind}", tenant.name);
            let history = History::create(&cluster.directory, &name)?;
            let seed = rng.r#gen();
            let counts = Default::default();
            clients.push(Client { name, cluster, tenant, database, history, registers, constructor, seed, counts });
        }
    }
    Ok(clients)
}

pub fn summary(clients: &[Client<'_>]) -> String {
    let [executed, refused, in_doubt]: [usize; 3] =
        std::array::from_fn(|at| clients.iter().map(|client| client.counts[at].load(Ordering::Relaxed)).sum());
    format!("{executed} requests executed, {refused} refused, {in_doubt} in doubt")
}

impl Client<'_> {
    /// Creates the workload, which may write its initial data.
    pub fn start(&self) -> NewWorkload<'_> {
        (self.constructor)(self, StdRng::seed_from_u64(self.seed))
    }

    pub fn count(&self, outcome: &Outcome) {
        let [executed, refused, in_doubt] = &self.counts;
        let counter = match outcome {
            Outcome::Executed(_) => executed,
            Outcome::Refused => refused,
            Outcome::InDoubt => in_doubt,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// Whether a request has failed, although the round must hide all faults from this client.
    pub fn has_noticed_a_fault(&self) -> bool {
        let has_failed = self.counts[1..].iter().any(|count| count.load(Ordering::Relaxed) > 0);
        has_failed && self.cluster.scenario.only_crashes && !self.name.ends_with(PIPELINES)
    }

    pub fn has_executed_requests(&self) -> bool {
        self.counts[0].load(Ordering::Relaxed) > 0
    }

    /// A session with a random route and protocol.
    fn session(&self, rng: &mut StdRng) -> Session<'_> {
        let routes = [Route::ClientPort, Route::ClientPort, Route::ProxyPort, Route::ProxyPort, Route::Sentinel];
        // The Sentinel port leads past the sidecars.
        let routes = &routes[..routes.len() - usize::from(self.cluster.scenario.only_crashes)];
        Session::new(self, pick(rng, routes), pick(rng, &[Protocol::Resp2, Protocol::Resp3]))
    }

    /// A session whose keyless commands cover all shards.
    fn proxy_session(&self) -> Session<'_> {
        Session::new(self, Route::ProxyPort, Protocol::Resp2)
    }

    /// A prefix for keys that one request may combine: a random hash tag in cluster mode, and otherwise nothing.
    fn key_prefix(&self, rng: &mut StdRng) -> String {
        if self.cluster.scenario.cluster_mode { format!("{{{}}}", rng.r#gen::<u32>()) } else { String::new() }
    }

    /// Waits until requests that are in doubt can no longer take effect.
    fn wait_out_in_flight_requests(&self) -> anyhow::Result<()> {
        // A sidecar gives up on a paused member, which may execute the request once it runs again.
        let paused = if self.cluster.sidecars.is_some() { PAUSE_MAX } else { Duration::ZERO };
        for pause in [paused + IN_FLIGHT_TIME, Duration::ZERO] {
            self.proxy_session().retry(&request!("DBSIZE"))?;
            std::thread::sleep(pause);
        }
        Ok(())
    }
}
