//! Runs the steps of one seed on both servers, starting from empty databases, and compares every reply and the
//! resulting data.

use std::time::Duration;

use anyhow::Context;
use rand::SeedableRng;
use rand::rngs::StdRng;
use ringmaster_engine::Protocol;

use crate::cluster::{Cluster, Route};
use crate::effects::{self, Observer};
use crate::follower::Follower;
use crate::generate::{Generator, OTHER_DATABASE, Setting};
use crate::grammar::{Grammar, Templates};
use crate::node::{Node, wall_clock};
use crate::reply::Reply;
use crate::state;
use crate::tally::Tally;
use crate::target::{Command, Done, Place, Server, Step, Target, command, show};

/// How many steps are sent before their replies are compared.
const BATCH_STEPS: usize = 100;
/// All data is compared after every this many steps.
const LOOK_EVERY_STEPS: usize = 5_000;
/// After every this many steps, some keys get a short TTL, and the test waits for them to expire.
const SHORT_LIVES_EVERY_STEPS: usize = 2_000;
const SHORT_LIFE_MS: u64 = 3;
const SHORT_LIFE_WAIT_MS: u64 = 25;

/// The Ringmaster that is compared with Valkey.
#[derive(Clone, Copy)]
pub enum Against<'a> {
    /// A node in this process.
    Node,
    /// A node that is already running, with cluster mode off.
    Address(&'a str),
    Cluster(&'a Cluster),
}

pub struct Sequence<'a> {
    seed: u64,
    theirs: Server,
    ours: Ours<'a>,
    generator: Generator<'a>,
    tally: &'a mut Tally,
    done: usize,
    in_cluster: bool,
    at_proxy: bool,
    /// The observers of Valkey and of Ringmaster, if effects are compared.
    observers: Option<[Observer; 2]>,
}

enum Ours<'a> {
    Node(Box<Node>, Server),
    Address(Server),
    Cluster(Follower<'a>),
}

impl Ours<'_> {
    fn target(&mut self) -> &mut dyn Target {
        match self {
            Self::Node(_, server) | Self::Address(server) => server,
            Self::Cluster(follower) => follower,
        }
    }
}

impl<'a> Sequence<'a> {
    pub fn begin(
        seed: u64,
        valkey: &Place,
        against: Against<'a>,
        compares_effects: bool,
        (grammar, templates): (&'a Grammar, &'a Templates),
        tally: &'a mut Tally,
    ) -> anyhow::Result<Self> {
        let protocol = if seed.is_multiple_of(2) { Protocol::Resp2 } else { Protocol::Resp3 };
        let at = |place: Place| anyhow::Ok((Ours::Address(Server::connect(&place, protocol)?), Some(place)));
        let (ours, place) = match against {
            Against::Node => {
                let node = Node::start(seed)?;
                let place = node.place();
                (Ours::Node(Box::new(node), Server::connect(&place, protocol)?), Some(place))
            }
            Against::Address(address) => at(Place::Tcp(address.to_owned()))?,
            Against::Cluster(cluster) if cluster.route == Route::Handovers => {
                (Ours::Cluster(cluster.follower(protocol)?), None)
            }
            Against::Cluster(cluster) => at(cluster.place(seed)?)?,
        };
        let observers = match place {
            _ if !compares_effects => None,
            Some(place) => Some([Observer::start(valkey)?, Observer::start(&place)?]),
            None => anyhow::bail!("counters stay with their member, so effects cannot be compared across handovers"),
        };
        let in_cluster = matches!(against, Against::Cluster(cluster) if cluster.route != Route::Replica);
        let at_proxy = matches!(against, Against::Cluster(cluster) if cluster.route == Route::Proxy);
        let has_replica = matches!(against, Against::Cluster(_)) && !at_proxy;
        let setting = Setting { in_cluster, at_proxy, has_replica, protocol, now_ms: wall_clock().0 };
        let generator = Generator::new(grammar, templates, StdRng::seed_from_u64(seed), setting);
        let theirs = Server::connect(valkey, protocol)?;
        let mut sequence = Self { seed, theirs, ours, generator, tally, done: 0, in_cluster, at_proxy, observers };
        sequence.clear()?;
        Ok(sequence)
    }

    pub fn run(mut self, steps: usize) -> anyhow::Result<()> {
        while self.done < steps {
            let batch: Vec<Step> = (0..BATCH_STEPS).map(|_| self.generator.step()).collect();
            if let Ours::Node(node, _) = &self.ours {
                node.keep_house();
            }
            let mut same =
                if self.observers.is_some() { self.exchange_with_effects(&batch)? } else { self.exchange(&batch)? };
            self.done += batch.len();
            if same && self.done.is_multiple_of(LOOK_EVERY_STEPS) {
                same = self.look()?;
            }
            if !same {
                // Clear the data, or later steps would only repeat this difference.
                self.clear()?;
            }
            if self.done.is_multiple_of(SHORT_LIVES_EVERY_STEPS) {
                self.short_lives()?;
            }
        }
        self.look()?;
        if !self.in_cluster {
            self.exchange(&[Step::One(command(&[b"QUIT"]))])?;
        }
        for (name, count) in self.generator.called_in_scripts() {
            *self.tally.in_scripts.entry(name.clone()).or_default() += count;
        }
        Ok(())
    }

    /// Runs the steps on both servers and compares the replies. Returns whether they all matched.
    fn exchange(&mut self, steps: &[Step]) -> anyhow::Result<bool> {
        let where_ = |whose| format!("{whose}, seed {}, from step {}", self.seed, self.done);
        let theirs = self.theirs.perform(steps).with_context(|| where_("Valkey"))?;
        let ours = self.ours.target().perform(steps).with_context(|| where_("Ringmaster"))?;
        let mut same = true;
        for (offset, (step, (theirs, ours))) in steps.iter().zip(theirs.iter().zip(&ours)).enumerate() {
            if std::mem::take(&mut self.tally.diverged) {
                self.tally.passed_over += (steps.len() - offset) as u64;
                return Ok(false);
            }
            self.tally.steps += 1;
            let where_ = format!("seed {}, step {}", self.seed, self.done + offset);
            same &= compare_step(self.tally, &where_, step, theirs, ours)?;
        }
        Ok(same && !std::mem::take(&mut self.tally.diverged))
    }

    /// Like [`Self::run_steps`], but runs one step at a time and also compares its effects.
    fn exchange_with_effects(&mut self, steps: &[Step]) -> anyhow::Result<bool> {
        self.take_effects()?;
        for (offset, step) in steps.iter().enumerate() {
            if !self.exchange(std::slice::from_ref(step))? {
                self.tally.passed_over += (steps.len() - offset - 1) as u64;
                return Ok(false);
            }
            let sides = self.take_effects()?;
            self.tally.counters += sides[0].counters.len();
            self.tally.events += sides[0].events.len();
            for (kind, sides) in effects::differences(step, self.at_proxy, sides) {
                let name =
                    step.commands().first().map(|command| command[0].escape_ascii().to_string()).unwrap_or_default();
                let text = format!("seed {}, step {}: {}{sides}", self.seed, self.done + offset, show(step));
                self.tally.differs(&format!("the {kind} of {name}"), &text);
            }
        }
        Ok(true)
    }

    fn take_effects(&mut self) -> anyhow::Result<[effects::Effects; 2]> {
        let [theirs, ours] = self.observers.as_mut().context("nothing observes")?;
        Ok([theirs.take().context("observing Valkey")?, ours.take().context("observing Ringmaster")?])
    }

    fn ask_both(&mut self, commands: Vec<Command>) -> anyhow::Result<bool> {
        self.exchange(&commands.into_iter().map(Step::One).collect::<Vec<_>>())
    }

    /// Lets keys and hash fields expire while no command accesses them, and compares the result.
    fn short_lives(&mut self) -> anyhow::Result<()> {
        let keys: Vec<Vec<u8>> =
            ["s", "h", "l", "t", "z", "x", "b", "p"].map(|kind| self.generator.key(kind, 0)).into();
        let life = SHORT_LIFE_MS.to_string();
        self.ask_both(keys.iter().map(|key| command(&[b"PEXPIRE", key, life.as_bytes()])).collect())?;
        // Hashes that lose some of their fields, or all.
        let hashes = [1, 2].map(|number| self.generator.key("h", number));
        let fields: [&[u8]; 4] = [b"2", b"m1", b"m2", b"m3"];
        let expire =
            |hash: &Vec<u8>| command(&[b"HPEXPIRE", hash, life.as_bytes(), b"FIELDS", fields[0], fields[1], fields[2]]);
        let set =
            |hash: &Vec<u8>| command(&[b"HSETEX", hash, b"PX", life.as_bytes(), b"FIELDS", b"1", fields[3], b"v"]);
        self.ask_both(hashes.iter().flat_map(|hash| [expire(hash), set(hash)]).collect())?;
        std::thread::sleep(Duration::from_millis(SHORT_LIFE_WAIT_MS));
        if let Ours::Node(node, _) = &self.ours {
            node.keep_house();
        }
        // Access the keys, so that a server that expires lazily deletes them now.
        self.ask_both(keys.iter().map(|key| command(&[b"EXISTS", key])).collect())?;
        self.ask_both(hashes.iter().map(|hash| command(&[b"HGETALL", hash])).collect())?;
        // Valkey may take longer to notice that a hash has no fields left, so delete the hashes without comparing.
        let gone = hashes.map(|hash| command(&[b"DEL", &hash]));
        self.theirs.ask(&gone)?;
        self.ours.target().ask(&gone)?;
        Ok(())
    }

    /// Compares all data of the two servers, and Ringmaster's replica with its primary.
    fn look(&mut self) -> anyhow::Result<bool> {
        let mut same = self.look_at_database()?;
        if !self.in_cluster {
            self.ask_both(vec![command(&[b"SELECT", OTHER_DATABASE])])?;
            same &= self.look_at_database()?;
            self.ask_both(vec![command(&[b"SELECT", b"0"])])?;
        }
        if !self.in_cluster || self.at_proxy {
            same &= self.ask_both(vec![command(&[b"INFO", b"keyspace"])])?;
        }
        same &= self.restore_libraries_crosswise()?;
        let lagging = match &mut self.ours {
            Ours::Node(node, _) => node.diverged_slots()?,
            Ours::Address(_) => Vec::new(),
            Ours::Cluster(follower) => follower.diverged_slots()?,
        };
        if !lagging.is_empty() {
            self.differs("copy", &format!("the copy differs in slots {}", lagging.join(", ")));
        }
        Ok(same && lagging.is_empty())
    }

    fn look_at_database(&mut self) -> anyhow::Result<bool> {
        let (theirs, ours) = (state::keys(&mut self.theirs)?, state::keys(self.ours.target())?);
        let mut same = theirs == ours;
        if !same {
            let only = |from: &[(Vec<u8>, String)], other: &[(Vec<u8>, String)]| {
                let only = from.iter().filter(|key| !other.contains(key));
                only.map(|(key, kind)| format!("{}:{kind}", key.escape_ascii())).collect::<Vec<_>>().join(" ")
            };
            let (a, b) = (only(&theirs, &ours), only(&ours, &theirs));
            self.differs("keys", &format!("only Valkey has {a:?}, only Ringmaster has {b:?}"));
        }
        if (!self.in_cluster || self.at_proxy)
            && !state::scanned(self.ours.target())?.iter().eq(ours.iter().map(|(key, _)| key))
        {
            self.differs("SCAN", "a scan in steps finds other keys than KEYS");
            same = false;
        }
        self.tally.keys += theirs.len() as u64;
        same &= self.ask_both(state::questions_about(&theirs))?;
        same &= self.restore_crosswise(&theirs)?;
        Ok(same)
    }

    /// Restores each server's dumps on the other server, and compares the restored values.
    fn restore_crosswise(&mut self, keys: &[(Vec<u8>, String)]) -> anyhow::Result<bool> {
        let dumps: Vec<Command> = keys.iter().map(|(key, _)| command(&[b"DUMP", key])).collect();
        let (from_theirs, from_ours) = (self.theirs.ask(&dumps)?, self.ours.target().ask(&dumps)?);
        let restores = |dumps: &[Reply]| -> Vec<Command> {
            let pairs = keys.iter().zip(dumps);
            pairs.map(|((key, _), dump)| command(&[b"RESTORE", key, b"0", dump.text(), b"REPLACE"])).collect()
        };
        let by_theirs = self.theirs.ask(&restores(&from_ours))?;
        let by_ours = self.ours.target().ask(&restores(&from_theirs))?;
        let mut same = true;
        for (whose, replies) in [("Valkey", by_theirs), ("Ringmaster", by_ours)] {
            for ((key, kind), reply) in keys.iter().zip(&replies) {
                self.tally.count("RESTORE");
                if *reply != Reply::Simple("OK".to_owned()) {
                    let key = key.escape_ascii();
                    self.differs("RESTORE", &format!("{whose} restores {kind} {key} with {reply}"));
                    same = false;
                }
            }
        }
        Ok(self.ask_both(state::questions_about(keys))? && same)
    }

    /// Restores first Valkey's and then Ringmaster's dump of the function libraries on both servers, and compares the
    /// results.
    fn restore_libraries_crosswise(&mut self) -> anyhow::Result<bool> {
        let dump = [command(&[b"FUNCTION", b"DUMP"])];
        let list = command(&[b"FUNCTION", b"LIST", b"WITHCODE"]);
        let mut commands = vec![list.clone()];
        for dump in [self.theirs.ask(&dump)?, self.ours.target().ask(&dump)?].concat() {
            let restore = |policy: &[u8]| command(&[b"FUNCTION", b"RESTORE", dump.text(), policy]);
            commands.extend([restore(b"FLUSH"), restore(b"REPLACE"), list.clone()]);
        }
        self.ask_both(commands)
    }

    fn differs(&mut self, name: &str, text: &str) {
        let text = format!("seed {}, after {}: {text}", self.seed, self.done);
        self.tally.differs(name, &text);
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
        self.theirs.ask(&empty)?;
        self.ours.target().ask(&empty)?;
        Ok(())
    }
}

/// Compares the results of one step. Returns whether they matched.
fn compare_step(tally: &mut Tally, where_: &str, step: &Step, theirs: &Done, ours: &Done) -> anyhow::Result<bool> {
    Ok(match (step, theirs, ours) {
        (Step::One(command), Done::One(a), Done::One(b)) => tally.note(where_, step, command, a, b),
        (
            Step::Transaction(commands),
            Done::Transaction { refused: refused_a, exec: a },
            Done::Transaction { refused: refused_b, exec: b },
        ) => {
            tally.count("MULTI");
            let mut same = compare_exec(tally, (where_, step), commands, a, b);
            if same && !tally.diverged {
                let refused = |replies: &[Reply]| Reply::Array(replies.to_vec());
                same = tally.note(where_, step, &queued(commands), &refused(refused_a), &refused(refused_b));
            }
            same
        }
        (
            Step::Watched { meanwhile, commands, .. },
            Done::Watched { meanwhile: meanwhile_a, exec: a },
            Done::Watched { meanwhile: meanwhile_b, exec: b },
        ) => {
            tally.count("WATCH");
            tally.count("MULTI");
            let mut same = true;
            if let (Some(command), Some(a), Some(b)) = (meanwhile, meanwhile_a, meanwhile_b) {
                same &= tally.note(where_, step, command, a, b);
            }
            same && (tally.diverged || compare_exec(tally, (where_, step), commands, a, b))
        }
        (
            Step::Waiting { command, then },
            Done::Waiting { command: command_a, then: then_a },
            Done::Waiting { command: command_b, then: then_b },
        ) => tally.note(where_, step, then, then_a, then_b) & tally.note(where_, step, command, command_a, command_b),
        (Step::Channels { subscriptions, meanwhile }, Done::Channels { .. }, Done::Channels { .. }) => {
            let [a, b] = [theirs, ours].map(|done| match done.clone() {
                Done::Channels { subscribed, meanwhile, messages, unsubscribed } => {
                    (Reply::Array(subscribed), meanwhile, Reply::Array(messages), Reply::Array(unsubscribed))
                }
                _ => (Reply::Null, Vec::new(), Reply::Null, Reply::Null),
            });
            for other in &subscriptions[1..] {
                tally.count(&String::from_utf8_lossy(&other[0]));
            }
            let mut same = tally.note(where_, step, &subscriptions[0], &a.0, &b.0);
            for (command, (a, b)) in meanwhile.iter().zip(a.1.iter().zip(&b.1)) {
                same &= tally.note(where_, step, command, a, b);
            }
            for (name, a, b) in [("MESSAGES", a.2, b.2), ("UNSUBSCRIBE", a.3, b.3)] {
                same &= tally.note(where_, step, &vec![name.into()], &a, &b);
            }
            for name in ["PUNSUBSCRIBE", "SUNSUBSCRIBE"] {
                tally.count(name);
            }
            same
        }
        _ => anyhow::bail!("{where_}: a step became {theirs:?} and {ours:?}"),
    })
}

fn compare_exec(tally: &mut Tally, (where_, step): (&str, &Step), commands: &[Command], a: &Reply, b: &Reply) -> bool {
    if a.elements().len() != commands.len() || b.elements().len() != commands.len() {
        return tally.note(where_, step, &queued(commands), a, b);
    }
    tally.count("EXEC");
    let mut same = true;
    for (command, (a, b)) in commands.iter().zip(a.elements().iter().zip(b.elements())) {
        same &= tally.note(where_, step, command, a, b);
        if tally.diverged {
            // The remaining commands ran on different data.
            break;
        }
    }
    same
}

/// `EXEC` followed by the names of the queued commands, as a label for reports.
fn queued(commands: &[Command]) -> Command {
    let names = commands.iter().filter_map(|command| command.first().cloned());
    std::iter::once(b"EXEC".to_vec()).chain(names).collect()
}
