//! Moves an application into a second cluster, which follows the round's cluster through all its events.
//!
//! The application appends rising numbers to a list at the new address, and keeps writing during the cut-over. The
//! cut-over's own verification compares the data of all other workloads. Most events make the second cluster copy
//! everything again, so its number of keys is watched throughout.

use std::collections::BTreeSet;
use std::io::{BufReader, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::thread;

use anyhow::{Context, anyhow, bail, ensure};
use ringmaster_differential::reply::Reply;
use ringmaster_ring::Feature;
use ringmaster_testkit::playground::{Options, Playground};

use crate::cluster::{Cluster, HANG_TIMEOUT, unless_disconnected, wait_for};
use crate::history::History;
use crate::request::{Outcome, number, request, words};
use crate::round::THINK_TIME;
use crate::scenario::successor_manifest;
use crate::session::write;

const CUT_OVER: &[&str] =
    &["cut-over", "--ignore-clients", "--accept", "Buckets", "--accept", "Scripts", "--timeout-seconds", "120"];
/// The number of keys that are written before the events, and never change.
const KEPT_KEYS: u64 = 1_000;

pub struct Migration {
    successor: Playground,
    application: Application,
    log: PathBuf,
}

struct Application {
    port: u16,
    connection: Option<BufReader<TcpStream>>,
    history: History,
    /// Indexed by the number that was appended.
    outcomes: Vec<Outcome>,
}

impl Migration {
    /// `None` if the round has no migration.
    pub fn start(cluster: &Cluster, program: Option<&Path>) -> anyhow::Result<Option<Self>> {
        // An older source cannot prove that an event has cost it no data, so its follower would stop at each one.
        let can_be_followed = cluster.topology().ring.has(Feature::FollowedExactly);
        let Some(shards) = cluster.scenario.successor_shards.filter(|_| can_be_followed) else {
            return Ok(None);
        };
        let source_port = cluster.ports.client.context("the cluster has no address")?;
        let mut source = cluster.connect(cluster.ports.proxy.unwrap_or(source_port))?.stream;
        for line in ["AUTH default", "CONFIG SET notify-keyspace-events EA", "SET moved:tagged 1 TAGS 1 moved"] {
            Outcome::Executed(call(&mut source, line)?).reply()?;
        }
        let manifest = successor_manifest(&cluster.scenario, shards, source_port);
        let successor = Playground::start(Options { program, manifest: Some(&manifest), ..Options::default() })?;
        let ports = successor.status()?.ports;
        let port = if shards > 1 { ports.proxy } else { ports.client }.context("the new cluster has no address")?;
        let history = History::create(&cluster.directory, "migration")?;
        let mut application = Application { port, connection: None, history, outcomes: Vec::new() };
        application.write_kept_keys()?;
        Ok(Some(Self { successor, application, log: cluster.directory.join("successor.log") }))
    }

    pub fn write_until(&mut self, should_stop: impl Fn() -> bool) -> anyhow::Result<()> {
        self.application.write_until(should_stop)
    }

    /// Cuts over, which stops the writes at the source, and checks the list.
    pub fn finish(&mut self) -> anyhow::Result<()> {
        let Self { successor, application, log } = self;
        let result = thread::scope(|scope| {
            let cut_over = scope.spawn(|| successor.run(CUT_OVER));
            application.write_until(|| cut_over.is_finished())?;
            cut_over.join().map_err(|_| anyhow!("the cut-over's thread panicked"))?
        });
        std::fs::write(log, successor.output())?;
        application.history.record(result?);
        wait_for("a write after the cut-over", || Ok(application.append()?.then_some(())))?;
        application.check_tag()?;
        application.check()
    }
}

impl Application {
    /// Returns once the second cluster has copied them.
    fn write_kept_keys(&mut self) -> anyhow::Result<()> {
        for number in 0..KEPT_KEYS {
            let line = format!("SET kept:{number} 1");
            wait_for("a forwarded write", || Ok(self.send(&line)?.is_acknowledged()?.then_some(())))?;
        }
        wait_for("the first copy", || Ok(self.count_keys()?.filter(|keys| *keys >= KEPT_KEYS))).map(drop)
    }

    fn write_until(&mut self, should_stop: impl Fn() -> bool) -> anyhow::Result<()> {
        while !should_stop() {
            self.append()?;
            if let Some(keys) = self.count_keys()? {
                ensure!(keys >= KEPT_KEYS, "the second cluster has only {keys} keys left");
            }
            thread::sleep(THINK_TIME);
        }
        Ok(())
    }

    /// Returns whether the write was acknowledged.
    fn append(&mut self) -> anyhow::Result<bool> {
        let line = format!("RPUSH moved {}", self.outcomes.len());
        let outcome = self.send(&line)?;
        self.history.record(format_args!("{line} -> {outcome:?}"));
        let is_acknowledged = outcome.is_acknowledged()?;
        self.outcomes.push(outcome);
        Ok(is_acknowledged)
    }

    /// The keys that the second cluster itself has in database 0. `None` if the connection broke.
    fn count_keys(&mut self) -> anyhow::Result<Option<u64>> {
        let Some(reply) = self.call("INFO keyspace")? else { return Ok(None) };
        let Reply::Bulk(info) = &reply else { bail!("unexpected reply to INFO: {reply:?}") };
        let keys = str::from_utf8(info)?.lines().find_map(|line| line.strip_prefix("db0:keys=")?.split(',').next());
        Ok(Some(keys.map_or(Ok(0), str::parse)?))
    }

    fn send(&mut self, line: &str) -> anyhow::Result<Outcome> {
        Ok(self.call(line)?.map_or(Outcome::InDoubt, |reply| request!("{line}").outcome(reply)))
    }

    /// `None` if the connection broke.
    fn call(&mut self, line: &str) -> anyhow::Result<Option<Reply>> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => BufReader::new(TcpStream::connect(("127.0.0.1", self.port))?),
        };
        connection.get_ref().set_read_timeout(Some(HANG_TIMEOUT))?;
        let reply = unless_disconnected(call(&mut connection, line))?;
        self.connection = reply.is_some().then_some(connection);
        Ok(reply)
    }

    fn check_tag(&mut self) -> anyhow::Result<()> {
        let mut exists_after = |line| {
            wait_for(line, || Ok(self.send(line)?.is_acknowledged()?.then_some(())))?;
            wait_for("the tagged key", || self.call("EXISTS moved:tagged"))
        };
        ensure!(exists_after("FLUSHTAG another")? == Reply::Integer(1), "the tagged key was not copied");
        ensure!(exists_after("FLUSHTAG moved")? == Reply::Integer(0), "the key was copied without its tag");
        Ok(())
    }

    fn check(&mut self) -> anyhow::Result<()> {
        let list = wait_for("the list", || self.call("LRANGE moved 0 -1"))?;
        let mut stored = BTreeSet::new();
        for element in list.elements() {
            let number = number(element)?.context("a null element")?;
            ensure!(stored.insert(number), "the list holds {number} twice");
        }
        for (number, outcome) in self.outcomes.iter().enumerate() {
            match outcome {
                Outcome::Executed(_) => ensure!(stored.contains(&number), "{number} was acknowledged, and is gone"),
                Outcome::Refused => ensure!(!stored.contains(&number), "{number} was refused, and is in the list"),
                Outcome::InDoubt => {}
            }
        }
        Ok(())
    }
}

fn call(connection: &mut BufReader<impl std::io::Read + Write>, line: &str) -> anyhow::Result<Reply> {
    write(connection, &[words(line)])?;
    Reply::read(connection)
}
