//! Sends generated commands for all data types, and compares each reply and the data with a reference.
//!
//! The reference is a single node in this process, without a ring, limits or faults. The differential test checks that
//! node against Valkey. The reference executes exactly the requests that the cluster has executed, in the order in
//! which the client sent them. If keys may be evicted, each request is a transaction that first checks which of its
//! keys still exist.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use anyhow::{Context, anyhow, ensure};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use ringmaster_differential::compare::{Comparison, compare_within};
use ringmaster_differential::generate::{Generator, HASH_TAG, TargetProfile, has_one_slot, keys_of};
use ringmaster_differential::grammar::{Grammar, RULES, TEMPLATES, Templates};
use ringmaster_differential::node::{Node, wall_clock};
use ringmaster_differential::reply::Reply;
use ringmaster_differential::state;
use ringmaster_differential::target::{Command, Server, Step, StepResult, Target, command};

use super::{Client, NewWorkload, Workload};
use crate::cluster::{HANG_TIMEOUT, wait_for};
use crate::history::short_value;
use crate::request::{Outcome, Request, in_script, request};
use crate::scenario::pick;
use crate::session::Session;

const PIPELINE_MAX: usize = 12;
const CHECK_ONE_IN: u32 = 200;

static GRAMMAR: LazyLock<anyhow::Result<(Grammar, Templates)>> =
    LazyLock::new(|| Ok((Grammar::parse(RULES, None, true)?, Templates::parse(TEMPLATES, true)?)));

struct Commands<'a> {
    client: &'a Client<'a>,
    session: Session<'a>,
    rng: StdRng,
    generator: Generator<'static>,
    /// The numbers from which hash tags are built.
    tags: [u16; 3],
    reference: Server,
    _node: Node,
}

/// A request, with the information needed to check its reply.
#[derive(Clone)]
struct Case {
    request: Request,
    /// The request's commands without the scripts around them.
    commands: Vec<Command>,
    /// The number of leading `EXISTS` commands, which detect evicted keys.
    probes: usize,
}

pub fn start<'a>(client: &'a Client<'a>, mut rng: StdRng) -> NewWorkload<'a> {
    let session = client.session(&mut rng);
    let (grammar, templates) = GRAMMAR.as_ref().map_err(|error| anyhow!("{error}"))?;
    let protocol = session.protocol;
    let profile =
        TargetProfile { in_cluster: true, at_proxy: true, has_replica: true, protocol, now_ms: wall_clock().0 };
    let generator = Generator::new(grammar, templates, StdRng::seed_from_u64(rng.r#gen()), profile);
    let node = Node::start(rng.r#gen(), false)?;
    let reference = Server::connect(&node.endpoint(), protocol)?;
    Ok(Box::new(Commands { client, session, tags: rng.r#gen(), rng, generator, reference, _node: node }))
}

impl Workload for Commands<'_> {
    fn step(&mut self) -> anyhow::Result<()> {
        if self.rng.gen_ratio(1, CHECK_ONE_IN) {
            return self.check_data();
        }
        let cases: Vec<Case> = (0..self.rng.gen_range(1..=PIPELINE_MAX)).map(|_| self.random_case()).collect();
        let mut unknown: BTreeSet<Vec<u8>> = BTreeSet::new();
        for (case, outcome) in cases.iter().zip(self.send(&cases)?) {
            match outcome {
                Outcome::Refused => {}
                Outcome::Executed(reply) if unknown.is_empty() => self.check_reply(case, &reply)?,
                _ => unknown.extend(case.commands.iter().flat_map(keys_of).map(Vec::from)),
            }
        }
        if unknown.is_empty() {
            return Ok(());
        }
        // Both sides drop the keys that are in doubt. All other keys must have survived the fault.
        self.client.wait_out_in_flight_requests()?;
        for key in unknown {
            let delete = command(&[b"DEL", &key]);
            self.session.retry(&Request::Single(delete.clone()))?;
            self.reference.call_all(&[delete])?;
        }
        self.check_data()
    }

    fn check_data(&mut self) -> anyhow::Result<()> {
        let keys = state::keys(&mut self.reference)?;
        for found in self.client.proxy_session().retry(&request!("KEYS *"))?.elements() {
            ensure!(keys.iter().any(|(key, _)| key == found.text()), "the reference has no key {found}");
        }
        let queries = state::read_commands_for(&keys).into_iter();
        let mut pending: Vec<Case> = queries.map(|query| self.case(vec![query], false)).collect();
        wait_for("the data to be readable", || {
            let cases = std::mem::take(&mut pending);
            for (case, outcome) in cases.iter().zip(self.send(&cases)?) {
                match outcome {
                    Outcome::Executed(reply) => self.check_reply(case, &reply)?,
                    Outcome::Refused | Outcome::InDoubt => pending.push(case.clone()),
                }
            }
            Ok(pending.is_empty().then_some(()))
        })
    }
}

impl Commands<'_> {
    fn random_case(&mut self) -> Case {
        let tag = format!("{{tag{}}}", pick(&mut self.rng, &self.tags));
        let count = if self.rng.gen_ratio(1, 8) { self.rng.gen_range(2..5) } else { 1 };
        let commands = (0..count).map(|_| self.random_command(&tag)).collect();
        let is_scripted = self.rng.gen_ratio(1, 6);
        self.case(commands, is_scripted)
    }

    fn random_command(&mut self, tag: &str) -> Command {
        loop {
            let command = self.generator.data_command();
            // These replies depend on the eviction policy, and on keys that the command does not name.
            let has_patterns = command[0].starts_with(b"SORT") && command.iter().any(|word| word.contains(&b'*'));
            let is_comparable =
                command[0] != b"OBJECT" && !(has_patterns && self.client.tenant.may_evict_keys_with_ttl());
            if is_comparable && has_one_slot(&command) {
                let retag = |word: Vec<u8>| match word.strip_prefix(HASH_TAG.as_bytes()) {
                    Some(rest) => [tag.as_bytes(), rest].concat(),
                    None => word,
                };
                return command.into_iter().map(retag).collect();
            }
        }
    }

    fn case(&self, commands: Vec<Command>, is_scripted: bool) -> Case {
        let keys = commands.iter().flat_map(keys_of).filter(|_| self.client.tenant.may_evict_keys_with_ttl());
        let probes: Vec<Command> = keys.map(|key| command(&[b"EXISTS", key])).collect();
        // A script declares only its first key.
        let wrap = |command: &Command| match is_scripted {
            true => in_script("EVAL", &keys_of(command)[..1], command),
            false => command.clone(),
        };
        let mut sent: Vec<Command> = probes.iter().cloned().chain(commands.iter().map(wrap)).collect();
        let request = if sent.len() == 1 { Request::Single(sent.remove(0)) } else { Request::Transaction(sent) };
        Case { request, probes: probes.len(), commands: [probes, commands].concat() }
    }

    /// Sends a pipeline. If it starts with a transaction, a `WATCH` is randomly sent first.
    fn send(&mut self, cases: &[Case]) -> anyhow::Result<Vec<Outcome>> {
        let watched = cases.first().filter(|case| matches!(case.request, Request::Transaction(_)) && self.rng.r#gen());
        let watch = watched.map(|case| Request::Single(command(&[b"WATCH", keys_of(&case.commands[0])[0]])));
        let requests = watch.into_iter().chain(cases.iter().map(|case| case.request.clone()));
        Ok(self.session.pipeline(requests.collect())?.split_off(usize::from(watched.is_some())))
    }

    /// Executes on the reference a request that the cluster has executed, and compares the two replies.
    fn check_reply(&mut self, case: &Case, reply: &Reply) -> anyhow::Result<()> {
        let is_transaction = matches!(case.request, Request::Transaction(_));
        let replies = if is_transaction { reply.elements() } else { std::slice::from_ref(reply) };
        ensure!(replies.len() == case.commands.len(), "{} -> {reply}", case.request);
        for (at, (sent, found)) in case.request.commands().iter().zip(replies).enumerate() {
            if found.is_error("OOM") {
                continue;
            }
            if at < case.probes && *found == Reply::Integer(0) {
                self.evict(&sent[1])?;
            }
            let step = if is_transaction { Step::Transaction(vec![sent.clone()]) } else { Step::One(sent.clone()) };
            let expected = match self.reference.perform(&[step])?.remove(0) {
                StepResult::Transaction { exec, .. } => exec.elements().first().cloned(),
                StepResult::One(reply) => Some(reply),
                _ => None,
            };
            let expected = expected.with_context(|| format!("the reference refuses {}", case.request))?;
            let comparison = compare_within(HANG_TIMEOUT.as_millis() as i64, &case.commands[at], &expected, found);
            ensure!(comparison != Comparison::Different, "{}\n  expected {expected}\n  found    {found}", case.request);
        }
        Ok(())
    }

    /// Deletes a key from the reference that the cluster lacks, provided that the cluster may have evicted it.
    fn evict(&mut self, key: &[u8]) -> anyhow::Result<()> {
        let replies = self.reference.call_all(&[command(&[b"TTL", key]), command(&[b"DEL", key])])?;
        let has_ttl = replies[0].integer() >= Some(0);
        let existed = replies[1] == Reply::Integer(1);
        ensure!(!existed || self.client.tenant.may_evict(has_ttl), "{} is gone, but had no TTL", short_value(key));
        Ok(())
    }
}
