//! Runs the steps of one seed on both servers, starting from empty databases, and compares every reply and the
//! resulting data.

use std::time::{Duration, Instant};

use anyhow::Context;
use rand::SeedableRng;
use rand::rngs::StdRng;
use ringmaster_engine::Protocol;

use crate::cluster::{Cluster, Route};
use crate::cluster_client::ClusterClient;
use crate::effects::{self, Observer};
use crate::generate::{Generator, HASH_TAG, OTHER_DATABASE, TargetProfile};
use crate::grammar::{Grammar, Templates};
use crate::large;
use crate::node::{Node, wall_clock};
use crate::reply::Reply;
use crate::state;
use crate::tally::Tally;
use crate::target::{Command, Endpoint, Server, Step, StepResult, Target, command, show};

/// How many steps are sent before their replies are compared.
const BATCH_STEPS: usize = 100;
/// All data is compared after every this many steps.
const DATA_CHECK_INTERVAL_STEPS: usize = 5_000;
/// After every this many steps, some keys get a short TTL, and the test waits for them to expire.
const EXPIRY_CHECK_INTERVAL_STEPS: usize = 2_000;
const SHORT_TTL_MS: u64 = 3;
const EXPIRY_WAIT_MS: u64 = 25;
const BACKGROUND_EXPIRY_TIMEOUT: Duration = Duration::from_secs(5);

/// The Ringmaster that is compared with Valkey.
#[derive(Clone, Copy)]
pub enum Subject<'a> {
    /// A node in this process.
    Node {
        compresses: bool,
    },
    /// A node that is already running, with cluster mode off.
    Address(&'a str),
    Cluster(&'a Cluster),
}

pub struct Sequence<'a> {
    seed: u64,
    theirs: Server,
    ours: SubjectClient<'a>,
    generator: Generator<'a>,
    tally: &'a mut Tally,
    steps_done: usize,
    in_cluster: bool,
    at_proxy: bool,
    at_replica: bool,
    /// The observers of Valkey and of Ringmaster, if effects are compared.
    observers: Option<[Observer; 2]>,
}

enum SubjectClient<'a> {
    Node(Box<Node>, Server),
    Address(Server),
    Cluster(ClusterClient<'a>),
}

impl SubjectClient<'_> {
    fn target(&mut self) -> &mut dyn Target {
        match self {
            Self::Node(_, server) | Self::Address(server) => server,
            Self::Cluster(client) => client,
        }
    }
}

impl<'a> Sequence<'a> {
    pub fn new(
        seed: u64,
        valkey: &Endpoint,
        subject: Subject<'a>,
        compares_effects: bool,
        (grammar, templates): (&'a Grammar, &'a Templates),
        tally: &'a mut Tally,
    ) -> anyhow::Result<Self> {
        let protocol = if seed.is_multiple_of(2) { Protocol::Resp2 } else { Protocol::Resp3 };
        let connect = |endpoint: Endpoint| {
            anyhow::Ok((SubjectClient::Address(Server::connect(&endpoint, protocol)?), Some(endpoint)))
        };
        let (ours, endpoint) = match subject {
            Subject::Node { compresses } => {
                let node = Node::start(seed, compresses)?;
                let endpoint = node.endpoint();
                (SubjectClient::Node(Box::new(node), Server::connect(&endpoint, protocol)?), Some(endpoint))
            }
            Subject::Address(address) => connect(Endpoint::Tcp(address.to_owned()))?,
            Subject::Cluster(cluster) if cluster.route == Route::Handovers => {
                (SubjectClient::Cluster(cluster.client(protocol)?), None)
            }
            Subject::Cluster(cluster) => connect(cluster.endpoint(seed)?)?,
        };
        let observers = match endpoint {
            _ if !compares_effects => None,
            Some(endpoint) => Some([Observer::start(valkey)?, Observer::start(&endpoint)?]),
            None => anyhow::bail!("counters stay with their member, so effects cannot be compared across handovers"),
        };
        let in_cluster = matches!(subject, Subject::Cluster(cluster) if cluster.route != Route::Replica);
        let at_proxy = matches!(subject, Subject::Cluster(cluster) if cluster.route == Route::Proxy);
        let at_replica = matches!(subject, Subject::Cluster(cluster) if cluster.route == Route::Replica);
        let has_replica = matches!(subject, Subject::Cluster(_)) && !at_proxy;
        let profile = TargetProfile { in_cluster, at_proxy, has_replica, protocol, now_ms: wall_clock().0 };
        let generator = Generator::new(grammar, templates, StdRng::seed_from_u64(seed), profile);
        let theirs = Server::connect(valkey, protocol)?;
        let mut sequence =
            Self { seed, theirs, ours, generator, tally, steps_done: 0, in_cluster, at_proxy, at_replica, observers };
        sequence.clear()?;
        if at_replica && let Subject::Cluster(cluster) = subject {
            // Clearing has pinned the connection to the primary.
            (sequence.ours, _) = connect(cluster.endpoint(seed)?)?;
        }
        Ok(sequence)
    }

    pub fn run(mut self, steps: usize, has_large_values: bool) -> anyhow::Result<()> {
        while self.steps_done < steps {
            // A replica pins a connection at the first step that needs state, so those come in the second half.
            let is_stateless = self.at_replica && self.steps_done < steps / 2;
            let next_step = if is_stateless { Generator::stateless_step } else { Generator::step };
            let batch: Vec<Step> = (0..BATCH_STEPS).map(|_| next_step(&mut self.generator)).collect();
            if let SubjectClient::Node(node, _) = &self.ours {
                node.expire_keys();
                node.replace_dictionary()?;
            }
            let mut same =
                if self.observers.is_some() { self.run_steps_with_effects(&batch)? } else { self.run_steps(&batch)? };
            self.steps_done += batch.len();
            if same && self.steps_done.is_multiple_of(DATA_CHECK_INTERVAL_STEPS) {
                same = self.compare_data()?;
            }
            if !same {
                // Clear the data, or later steps would only repeat this difference.
                self.clear()?;
            }
            if self.steps_done.is_multiple_of(EXPIRY_CHECK_INTERVAL_STEPS) {
                self.compare_expiry()?;
            }
        }
        self.compare_data()?;
        if has_large_values {
            self.compare_large_values()?;
        }
        if !self.in_cluster {
            self.run_steps(&[Step::One(command(&[b"QUIT"]))])?;
        }
        for (name, count) in self.generator.called_in_scripts() {
            *self.tally.in_scripts.entry(name.clone()).or_default() += count;
        }
        Ok(())
    }

    /// Runs the strings and each wave of [`large`] on empty databases. Their effects are not compared, so a run that
    /// compares effects saves the time for the waves.
    fn compare_large_values(&mut self) -> anyhow::Result<()> {
        let waves: &[_] = if self.observers.take().is_some() { &[] } else { large::WAVES };
        let key = format!("{HASH_TAG}large");
        let mut rng = StdRng::seed_from_u64(self.seed);
        self.run_stages(large::string_stages(&key, &mut rng))?;
        waves.iter().try_for_each(|wave| self.run_stages(wave.stages(&key, &mut rng)))
    }

    /// Stops at the first difference, which later steps would only repeat.
    fn run_stages(&mut self, stages: Vec<Vec<Command>>) -> anyhow::Result<()> {
        self.clear()?;
        if let SubjectClient::Node(node, _) = &self.ours {
            node.replace_dictionary()?;
        }
        let mut same = true;
        for stage in stages {
            let steps: Vec<Step> = stage.into_iter().map(Step::One).collect();
            for batch in steps.chunks(BATCH_STEPS) {
                same = same && self.run_steps(batch)?;
                self.steps_done += batch.len();
            }
            same = same && self.check_invariants()?;
        }
        if same {
            self.compare_data()?;
        }
        Ok(())
    }

    /// Checks the invariants of a node in this process, and of its copy. Returns whether they hold.
    fn check_invariants(&mut self) -> anyhow::Result<bool> {
        let SubjectClient::Node(node, _) = &self.ours else { return Ok(true) };
        let broken = node.broken_invariant()?;
        broken.iter().for_each(|broken| self.record_difference("the invariants", broken));
        Ok(broken.is_none())
    }

    /// Runs the steps on both servers and compares the replies. Returns whether they all matched.
    fn run_steps(&mut self, steps: &[Step]) -> anyhow::Result<bool> {
        let describe = |server| format!("{server}, seed {}, from step {}", self.seed, self.steps_done);
        let theirs = self.theirs.perform(steps).with_context(|| describe("Valkey"))?;
        let ours = self.ours.target().perform(steps).with_context(|| describe("Ringmaster"))?;
        let mut same = true;
        for (offset, (step, (theirs, ours))) in steps.iter().zip(theirs.iter().zip(&ours)).enumerate() {
            if std::mem::take(&mut self.tally.diverged) {
                self.tally.skipped += (steps.len() - offset) as u64;
                return Ok(false);
            }
            self.tally.steps += 1;
            let location = format!("seed {}, step {}", self.seed, self.steps_done + offset);
            same &= compare_step(self.tally, &location, step, theirs, ours)?;
        }
        Ok(same && !std::mem::take(&mut self.tally.diverged))
    }

    /// Like [`Self::run_steps`], but runs one step at a time and also compares its effects.
    fn run_steps_with_effects(&mut self, steps: &[Step]) -> anyhow::Result<bool> {
        self.take_effects()?;
        for (offset, step) in steps.iter().enumerate() {
            if !self.run_steps(std::slice::from_ref(step))? {
                self.tally.skipped += (steps.len() - offset - 1) as u64;
                return Ok(false);
            }
            let sides = self.take_effects()?;
            self.tally.counters += sides[0].counters.len();
            self.tally.events += sides[0].events.len();
            for (kind, sides) in effects::differences(step, self.at_proxy, self.at_replica, sides) {
                let name =
                    step.commands().first().map(|command| command[0].escape_ascii().to_string()).unwrap_or_default();
                let text = format!("seed {}, step {}: {}{sides}", self.seed, self.steps_done + offset, show(step));
                self.tally.record_difference(&format!("the {kind} of {name}"), &text);
            }
        }
        Ok(true)
    }

    fn take_effects(&mut self) -> anyhow::Result<[effects::Effects; 2]> {
        let [theirs, ours] = self.observers.as_mut().context("nothing observes")?;
        Ok([theirs.take().context("observing Valkey")?, ours.take().context("observing Ringmaster")?])
    }

    fn run_commands(&mut self, commands: Vec<Command>) -> anyhow::Result<bool> {
        self.run_steps(&commands.into_iter().map(Step::One).collect::<Vec<_>>())
    }

    /// Lets keys and hash fields expire while no command accesses them, and compares the result.
    fn compare_expiry(&mut self) -> anyhow::Result<()> {
        let keys: Vec<Vec<u8>> =
            ["s", "h", "l", "t", "z", "x", "b", "p"].map(|kind| self.generator.key(kind, 0)).into();
        let ttl = SHORT_TTL_MS.to_string();
        self.run_commands(keys.iter().map(|key| command(&[b"PEXPIRE", key, ttl.as_bytes()])).collect())?;
        // Hashes that lose some of their fields, or all.
        let hashes = [1, 2].map(|number| self.generator.key("h", number));
        let fields: [&[u8]; 4] = [b"2", b"m1", b"m2", b"m3"];
        let expire =
            |hash: &Vec<u8>| command(&[b"HPEXPIRE", hash, ttl.as_bytes(), b"FIELDS", fields[0], fields[1], fields[2]]);
        let set = |hash: &Vec<u8>| command(&[b"HSETEX", hash, b"PX", ttl.as_bytes(), b"FIELDS", b"1", fields[3], b"v"]);
        self.run_commands(hashes.iter().flat_map(|hash| [expire(hash), set(hash)]).collect())?;
        std::thread::sleep(Duration::from_millis(EXPIRY_WAIT_MS));
        if let SubjectClient::Node(node, _) = &self.ours {
            node.expire_keys();
        }
        // Access the keys, so that a server that expires lazily deletes them now.
        self.run_commands(keys.iter().map(|key| command(&[b"EXISTS", key])).collect())?;
        self.run_commands(hashes.iter().map(|hash| command(&[b"HGETALL", hash])).collect())?;
        // Valkey may take longer to notice that a hash has no fields left, so delete the hashes without comparing.
        let deletes = hashes.map(|hash| command(&[b"DEL", &hash]));
        self.theirs.call_all(&deletes)?;
        self.ours.target().call_all(&deletes)?;
        if !self.in_cluster || self.at_proxy {
            self.compare_size_after_expiry()?;
        }
        Ok(())
    }

    /// Valkey deletes an expired key when a command reads it. Ringmaster counts it until background expiry deletes it.
    fn compare_size_after_expiry(&mut self) -> anyhow::Result<()> {
        let dbsize = vec![command(&[b"DBSIZE"])];
        let expected = self.theirs.call_all(&dbsize)?;
        let deadline = Instant::now() + BACKGROUND_EXPIRY_TIMEOUT;
        while self.ours.target().call_all(&dbsize)? != expected && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(EXPIRY_WAIT_MS));
        }
        self.run_commands(dbsize)?;
        Ok(())
    }

    /// Compares all data of the two servers, and Ringmaster's replica with its primary.
    fn compare_data(&mut self) -> anyhow::Result<bool> {
        // The comparison restores every value, which would hide how it was stored.
        let mut same = self.check_invariants()?;
        same &= self.compare_database()?;
        if !self.in_cluster {
            self.run_commands(vec![command(&[b"SELECT", OTHER_DATABASE])])?;
            same &= self.compare_database()?;
            self.run_commands(vec![command(&[b"SELECT", b"0"])])?;
        }
        if !self.in_cluster || self.at_proxy {
            same &= self.run_commands(vec![command(&[b"INFO", b"keyspace"])])?;
        }
        same &= self.restore_libraries_crosswise()?;
        let diverged = match &mut self.ours {
            SubjectClient::Node(node, _) => node.diverged_slots()?,
            SubjectClient::Address(_) => Vec::new(),
            SubjectClient::Cluster(client) => client.diverged_slots()?,
        };
        if !diverged.is_empty() {
            self.record_difference("copy", &format!("the copy differs in slots {}", diverged.join(", ")));
        }
        Ok(same && diverged.is_empty())
    }

    fn compare_database(&mut self) -> anyhow::Result<bool> {
        let theirs = state::keys(&mut self.theirs)?;
        let ours = state::keys(self.ours.target())?;
        let mut same = theirs == ours;
        if !same {
            let only = |from: &[(Vec<u8>, String)], other: &[(Vec<u8>, String)]| {
                let only = from.iter().filter(|key| !other.contains(key));
                only.map(|(key, kind)| format!("{}:{kind}", key.escape_ascii())).collect::<Vec<_>>().join(" ")
            };
            let a = only(&theirs, &ours);
            let b = only(&ours, &theirs);
            self.record_difference("keys", &format!("only Valkey has {a:?}, only Ringmaster has {b:?}"));
        }
        if (!self.in_cluster || self.at_proxy)
            && !state::scan_keys(self.ours.target())?.iter().eq(ours.iter().map(|(key, _)| key))
        {
            self.record_difference("SCAN", "a scan in steps finds other keys than KEYS");
            same = false;
        }
        self.tally.keys += theirs.len() as u64;
        same &= self.run_commands(state::read_commands_for(&theirs))?;
        same &= self.restore_crosswise(&theirs)?;
        Ok(same)
    }

    /// Restores each server's dumps on the other server, and compares the restored values.
    fn restore_crosswise(&mut self, keys: &[(Vec<u8>, String)]) -> anyhow::Result<bool> {
        let dumps: Vec<Command> = keys.iter().map(|(key, _)| command(&[b"DUMP", key])).collect();
        let from_theirs = self.theirs.call_all(&dumps)?;
        let from_ours = self.ours.target().call_all(&dumps)?;
        let restores = |dumps: &[Reply]| -> Vec<Command> {
            let pairs = keys.iter().zip(dumps);
            pairs.map(|((key, _), dump)| command(&[b"RESTORE", key, b"0", dump.text(), b"REPLACE"])).collect()
        };
        let by_theirs = self.theirs.call_all(&restores(&from_ours))?;
        let by_ours = self.ours.target().call_all(&restores(&from_theirs))?;
        let mut same = true;
        for (server, replies) in [("Valkey", by_theirs), ("Ringmaster", by_ours)] {
            for ((key, kind), reply) in keys.iter().zip(&replies) {
                self.tally.count("RESTORE");
                if *reply != Reply::Simple("OK".to_owned()) {
                    let key = key.escape_ascii();
                    self.record_difference("RESTORE", &format!("{server} restores {kind} {key} with {reply}"));
                    same = false;
                }
            }
        }
        Ok(self.run_commands(state::read_commands_for(keys))? && same)
    }

    /// Restores first Valkey's and then Ringmaster's dump of the function libraries on both servers, and compares the
    /// results.
    fn restore_libraries_crosswise(&mut self) -> anyhow::Result<bool> {
        let dump = [command(&[b"FUNCTION", b"DUMP"])];
        let list = command(&[b"FUNCTION", b"LIST", b"WITHCODE"]);
        let mut commands = vec![list.clone()];
        for dump in [self.theirs.call_all(&dump)?, self.ours.target().call_all(&dump)?].concat() {
            let restore = |policy: &[u8]| command(&[b"FUNCTION", b"RESTORE", dump.text(), policy]);
            commands.extend([restore(b"FLUSH"), restore(b"REPLACE"), list.clone()]);
            // As documented, only FUNCTION FLUSH resets the settings of cjson in both servers.
            commands.extend([command(&[b"FUNCTION", b"FLUSH"]), restore(b"APPEND")]);
        }
        self.run_commands(commands)
    }

    fn record_difference(&mut self, name: &str, text: &str) {
        let text = format!("seed {}, after {}: {text}", self.seed, self.steps_done);
        self.tally.record_difference(name, &text);
    }

    fn clear(&mut self) -> anyhow::Result<()> {
        let mut empty = vec!["FLUSHALL", "SCRIPT FLUSH", "FUNCTION FLUSH"];
        if !self.in_cluster {
            empty.extend([
                "ACL DELUSER someone",
                "CONFIG SET acllog-max-len 128 maxmemory-samples 5 latency-tracking yes",
            ]);
        }
        let empty: Vec<Command> = empty.iter().map(|words| words.split(' ').map(Vec::from).collect()).collect();
        self.theirs.call_all(&empty)?;
        self.ours.target().call_all(&empty)?;
        Ok(())
    }
}

/// Compares the results of one step. Returns whether they matched.
fn compare_step(
    tally: &mut Tally,
    location: &str,
    step: &Step,
    theirs: &StepResult,
    ours: &StepResult,
) -> anyhow::Result<bool> {
    Ok(match (step, theirs, ours) {
        (Step::One(command), StepResult::One(a), StepResult::One(b)) => {
            tally.compare_replies(location, step, command, a, b)
        }
        (
            Step::Transaction(commands),
            StepResult::Transaction { refused: refused_a, exec: a },
            StepResult::Transaction { refused: refused_b, exec: b },
        ) => {
            tally.count("MULTI");
            let mut same = compare_exec(tally, (location, step), commands, a, b);
            if same && !tally.diverged {
                let refused = |replies: &[Reply]| Reply::Array(replies.to_vec());
                same = tally.compare_replies(
                    location,
                    step,
                    &exec_label(commands),
                    &refused(refused_a),
                    &refused(refused_b),
                );
            }
            same
        }
        (
            Step::Watched { concurrent, commands, .. },
            StepResult::Watched { concurrent: concurrent_a, exec: a },
            StepResult::Watched { concurrent: concurrent_b, exec: b },
        ) => {
            tally.count("WATCH");
            tally.count("MULTI");
            let mut same = true;
            if let (Some(command), Some(a), Some(b)) = (concurrent, concurrent_a, concurrent_b) {
                same &= tally.compare_replies(location, step, command, a, b);
            }
            same && (tally.diverged || compare_exec(tally, (location, step), commands, a, b))
        }
        (
            Step::Blocking { command, waker },
            StepResult::Blocking { command: command_a, waker: waker_a },
            StepResult::Blocking { command: command_b, waker: waker_b },
        ) => {
            tally.compare_replies(location, step, waker, waker_a, waker_b)
                & tally.compare_replies(location, step, command, command_a, command_b)
        }
        (Step::PubSub { subscriptions, concurrent }, StepResult::PubSub { .. }, StepResult::PubSub { .. }) => {
            let [a, b] = [theirs, ours].map(|result| match result.clone() {
                StepResult::PubSub { subscribed, concurrent, messages, unsubscribed } => {
                    (Reply::Array(subscribed), concurrent, Reply::Array(messages), Reply::Array(unsubscribed))
                }
                _ => (Reply::Null, Vec::new(), Reply::Null, Reply::Null),
            });
            for other in &subscriptions[1..] {
                tally.count(&String::from_utf8_lossy(&other[0]));
            }
            let mut same = tally.compare_replies(location, step, &subscriptions[0], &a.0, &b.0);
            for (command, (a, b)) in concurrent.iter().zip(a.1.iter().zip(&b.1)) {
                same &= tally.compare_replies(location, step, command, a, b);
            }
            for (name, a, b) in [("MESSAGES", a.2, b.2), ("UNSUBSCRIBE", a.3, b.3)] {
                same &= tally.compare_replies(location, step, &vec![name.into()], &a, &b);
            }
            for name in ["PUNSUBSCRIBE", "SUNSUBSCRIBE"] {
                tally.count(name);
            }
            same
        }
        _ => anyhow::bail!("{location}: a step became {theirs:?} and {ours:?}"),
    })
}

fn compare_exec(
    tally: &mut Tally,
    (location, step): (&str, &Step),
    commands: &[Command],
    a: &Reply,
    b: &Reply,
) -> bool {
    if a.elements().len() != commands.len() || b.elements().len() != commands.len() {
        return tally.compare_replies(location, step, &exec_label(commands), a, b);
    }
    tally.count("EXEC");
    let mut same = true;
    for (command, (a, b)) in commands.iter().zip(a.elements().iter().zip(b.elements())) {
        same &= tally.compare_replies(location, step, command, a, b);
        if tally.diverged {
            // The remaining commands ran on different data.
            break;
        }
    }
    same
}

/// `EXEC` followed by the names of the queued commands, as a label for reports.
fn exec_label(commands: &[Command]) -> Command {
    let names = commands.iter().filter_map(|command| command.first().cloned());
    std::iter::once(b"EXEC".to_vec()).chain(names).collect()
}
