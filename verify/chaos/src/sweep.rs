//! The sweep of bystanders: sends every command to a pair, at the primary and at the replica, on a large value and on
//! one that has shrunk from that.
//!
//! Whatever the command does, the copies stay in sync, each member stays within its pod's memory limit, and no other
//! client is disconnected.

mod client;
mod rows;
mod values;

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, ensure};
use client::{Client, with_bystanders};
use ringmaster_differential::reply::Reply;
use ringmaster_ring::Shard;
use ringmaster_testkit::playground::{Options, Playground, Process, SKIP_WAITS};
use rows::Row;
use rustix::process::{Signal, kill_process};
use serde_json::json;
use values::Kind;

use crate::cluster::{limit_bytes, wait_for};
use crate::monitor::peak_bytes;
use crate::scenario::{NAME, resource};

/// Room for two values, a destination, and the temporary copies of a union.
const BYTES_PER_ELEMENT: usize = 512;
const MEMORY_BYTES_MIN: usize = 64 << 20;

struct Sweep {
    playground: Playground,
    elements: usize,
    limit_bytes: u64,
}

/// Runs the rows that contain `only`, and prints each finding. Returns their number.
pub fn run(elements: usize, only: &str, program: Option<&Path>, directory: &Path) -> anyhow::Result<usize> {
    let rows: Vec<Row> = rows::all()?.into_iter().filter(|row| row.requests.contains(only)).collect();
    ensure!(!rows.is_empty(), "no row contains {only}");
    let mut findings = 0;
    for rows in rows.chunk_by(|a, b| a.kind == b.kind) {
        let sweep = Sweep::start(elements, program, directory)?;
        let kind = rows[0].kind;
        let started = Instant::now();
        let mut check = |what: String, outcome: anyhow::Result<()>| {
            findings += usize::from(outcome.is_err());
            outcome.unwrap_or_else(|error| println!("FINDING, {what}: {error:#}"));
        };
        sweep.admin()?.send_all(&kind.build(elements))?;
        for is_shrunk in [false, true].into_iter().filter(|is_shrunk| !is_shrunk || !kind.shrink(elements).is_empty()) {
            let size = sweep.prepare(kind, is_shrunk)?;
            for row in rows {
                let steps = STEPS.into_iter().take(if row.repeats > 0 && !is_shrunk { STEPS.len() } else { 2 });
                for (name, step) in steps {
                    let shape = if is_shrunk { "shrunk" } else { "large" };
                    check(
                        format!("{:.80}, {shape}, {name}", row.requests),
                        step(&sweep, row).and(sweep.check_memory()),
                    );
                    sweep.restore(kind, is_shrunk, size)?;
                }
            }
        }
        println!("{kind:?}: {} rows, {} s", rows.len(), started.elapsed().as_secs());
    }
    Ok(findings)
}

type Step = fn(&Sweep, &Row) -> anyhow::Result<()>;

/// The first two are for every row, and the others for those with a short record.
const STEPS: [(&str, Step); 6] = [
    ("at the primary", |sweep, row| sweep.in_steady_pair(|[primary, _]| sweep.send_once(primary, row))),
    ("at the replica", |sweep, row| sweep.in_steady_pair(|[_, replica]| sweep.send_once(replica, row))),
    ("repeated", |sweep, row| sweep.in_steady_pair(|[_, replica]| sweep.send(replica, &repeated(row)))),
    ("in a transaction", |sweep, row| {
        let requests = [vec!["MULTI"], repeated(row), vec!["EXEC"]].concat();
        sweep.in_steady_pair(|[primary, _]| sweep.send(primary, &requests))
    }),
    ("during a sync", Sweep::repeat_during_sync),
    ("before a restart", Sweep::repeat_before_restart),
];

fn repeated(row: &Row) -> Vec<&'static str> {
    row.requests.split("; ").collect::<Vec<_>>().repeat(row.repeats)
}

impl Sweep {
    fn start(elements: usize, program: Option<&Path>, directory: &Path) -> anyhow::Result<Self> {
        let spec = json!({
            "shards": 1,
            "copies": 2,
            "clusterMode": false,
            "memory": {"max": MEMORY_BYTES_MIN.max(elements * BYTES_PER_ELEMENT), "policy": "noeviction"},
            "auth": {"generatePassword": false},
            "maintenance": {"lingerSeconds": 0},
        });
        let cluster = resource("CacheCluster", NAME, spec);
        let limit_bytes = limit_bytes(cluster.clone())?;
        let manifest = cluster.to_string();
        // Members read the limit as they would in a pod.
        std::fs::create_dir_all(directory)?;
        std::fs::write(directory.join("memory.max"), limit_bytes.to_string())?;
        let variables =
            [("RINGMASTER_CGROUP_DIR", directory.to_str().context("the directory is not UTF-8")?), SKIP_WAITS];
        let options = Options { program, manifest: Some(&manifest), variables: &variables, ..Options::default() };
        let sweep = Self { playground: Playground::start(options)?, elements, limit_bytes };
        sweep.settle()?;
        Ok(sweep)
    }

    /// Makes `$k` large or shrunk, and returns its size.
    fn prepare(&self, kind: Kind, is_shrunk: bool) -> anyhow::Result<i64> {
        let mut admin = self.admin()?;
        let mut requests =
            if kind == Kind::Keys { kind.build(self.elements) } else { vec!["COPY $full $k REPLACE".into()] };
        requests.extend(if is_shrunk { kind.shrink(self.elements) } else { Vec::new() });
        ensure!(!admin.send_all(&requests)?, "there is no memory for the value");
        admin.ask(kind.measure())?.integer().context("the value has no size")
    }

    /// Prepares the value again if a row has changed its size much.
    fn restore(&self, kind: Kind, is_shrunk: bool, size: i64) -> anyhow::Result<()> {
        let mut admin = self.admin()?;
        admin.send_all(&["DEL $d", "PERSIST $k", "SELECT 1", "FLUSHDB", "SELECT 0"])?;
        if admin.ask(kind.measure())?.integer().is_none_or(|now| now.abs_diff(size) > size.unsigned_abs() / 4) {
            self.prepare(kind, is_shrunk)?;
        }
        Ok(())
    }

    fn send_once(&self, to: &Process, row: &Row) -> anyhow::Result<()> {
        let mut client = Client::connect(to.client_port, self.elements)?;
        if row.requests.contains("$dump") {
            client.dump = client.ask("DUMP $k")?.text().to_vec();
        }
        if row.requests.split(' ').next().is_some_and(|name| name.ends_with("SYNC")) {
            return client.drain(row.requests);
        }
        if row.expects_error {
            let reply = client.ask(row.requests)?;
            ensure!(matches!(reply, Reply::Error(_)), "no error, but {reply}");
            return Ok(());
        }
        match client.send_all(&Vec::from_iter(row.requests.split("; "))) {
            // A client whose reply exceeds its own limit is disconnected.
            Err(error) if error.is::<std::io::Error>() && self.has_closed_a_slow_reader()? => Ok(()),
            outcome => outcome.map(drop),
        }
    }

    /// Whether a member has disconnected a client for its output limit since the last call.
    fn has_closed_a_slow_reader(&self) -> anyhow::Result<bool> {
        let mut admin = self.admin()?;
        let info = String::from_utf8_lossy(admin.ask("INFO stats")?.text()).into_owned();
        admin.ask("CONFIG RESETSTAT")?;
        Ok(!info.contains("client_output_buffer_limit_disconnections:0\r"))
    }

    fn send(&self, to: &Process, requests: &[&str]) -> anyhow::Result<()> {
        Client::connect(to.client_port, self.elements)?.send_all(requests).map(drop)
    }

    /// Runs `work` with the primary and the replica, which must keep their roles and stay in sync.
    fn in_steady_pair(&self, work: impl FnOnce(&[Process; 2]) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let (before, pair) = self.pair()?;
        with_bystanders(&pair.each_ref().map(|process| process.client_port), || work(&pair))?;
        let (after, _) = self.pair()?;
        ensure!((before.epoch, before.version) == (after.epoch, after.version), "a copy has left the in-sync set");
        Ok(())
    }

    /// Repeats a row until a spare has replaced the replica.
    fn repeat_during_sync(&self, row: &Row) -> anyhow::Result<()> {
        let (_, [primary, replica]) = self.pair()?;
        let status = self.playground.status()?;
        let member = status.members.iter().find(|member| member.ports.client == replica.client_port);
        let node = &member.context("the status lacks the replica")?.node;
        self.playground.run(&["cordon", node])?;
        let is_replaced = || {
            self.playground
                .ring()
                .is_ok_and(|ring| !ring.shards.values().any(|it| it.in_sync.contains_key(&replica.member)))
        };
        let outcome = with_bystanders(&[primary.client_port], || {
            wait_for("the spare to be in sync", || {
                self.send(&primary, &repeated(row)).map(|()| is_replaced().then_some(()))
            })
        });
        let memory = self.check_memory();
        self.playground.run(&["uncordon", node])?;
        outcome.and(memory).and(self.settle())
    }

    /// Repeats a row, and then has the replica load its disk.
    fn repeat_before_restart(&self, row: &Row) -> anyhow::Result<()> {
        let (before, [primary, replica]) = self.pair()?;
        self.send(&primary, &[repeated(row), vec!["MULTI"], repeated(row), vec!["EXEC"]].concat())?;
        self.check_memory()?;
        with_bystanders(&[primary.client_port], || {
            kill_process(replica.pid, Signal::KILL)?;
            wait_for("the replica to return", || {
                Ok(self.pair().ok().filter(|(now, _)| now.in_sync != before.in_sync))
            })?;
            self.settle()
        })
    }

    fn check_memory(&self) -> anyhow::Result<()> {
        for Process { member, pid, .. } in self.playground.processes() {
            let peak = peak_bytes(pid).unwrap_or(0);
            let limit = self.limit_bytes;
            if peak > limit {
                // Reset the peak, so that later rows are judged by their own.
                std::fs::write(format!("/proc/{}/clear_refs", pid.as_raw_nonzero()), "5")?;
            }
            ensure!(peak <= limit, "member {member} used {} MiB, and its pod's limit is {}", peak >> 20, limit >> 20);
        }
        Ok(())
    }

    /// The shard, its primary and its replica, once exactly those two are in sync.
    fn pair(&self) -> anyhow::Result<(Shard, [Process; 2])> {
        wait_for("two copies in sync", || {
            let Some(shard) = self.playground.ring().ok().and_then(|ring| ring.shards.into_values().next()) else {
                return Ok(None);
            };
            let mut copies = self.playground.processes();
            copies.retain(|process| shard.in_sync.contains_key(&process.member));
            copies.sort_by_key(|process| process.member != shard.primary.member);
            Ok(copies.try_into().ok().map(|pair| (shard, pair)))
        })
    }

    fn admin(&self) -> anyhow::Result<Client> {
        let (_, [primary, _]) = self.pair()?;
        Client::connect(primary.client_port, self.elements)
    }

    fn settle(&self) -> anyhow::Result<()> {
        wait_for("the cluster to settle", || {
            Ok(self.playground.status().ok().filter(|status| status.is_settled()).map(drop))
        })
    }
}
