//! Runs scripts and functions that compute their key names on two connections at once, also in transactions.
//!
//! Each run visits the same keys in a random order. It reads them, or replaces their values with a new version. If runs
//! are atomic, each one finds a single version in all keys, and never the version that it writes.

use std::collections::BTreeSet;

use anyhow::ensure;
use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use ringmaster_differential::reply::Reply;
use ringmaster_differential::target::{Command, command};

use super::{Client, NewWorkload, Workload};
use crate::request::{Request, number, words};
use crate::session::Session;

const KEYS: usize = 12;
/// The arguments are a prefix, a version or `read`, and the suffixes of the keys. Returns the previous values.
const SCRIPT: &str = "local found = {}
for at = 3, #ARGV do
    local key = ARGV[1] .. ARGV[at]
    found[at - 2] = redis.call('GET', key)
    if ARGV[2] ~= 'read' then redis.call('SET', key, ARGV[2]) end
end
return found";

struct Scripts<'a> {
    client: &'a Client<'a>,
    sessions: [Session<'a>; 2],
    rng: StdRng,
    prefix: String,
    version: usize,
    has_function: bool,
}

pub fn start<'a>(client: &'a Client<'a>, mut rng: StdRng) -> NewWorkload<'a> {
    let sessions = [client.session(&mut rng), client.session(&mut rng)];
    let prefix = client.key_prefix(&mut rng) + "version:";
    Ok(Box::new(Scripts { client, sessions, rng, prefix, version: 0, has_function: false }))
}

impl Scripts<'_> {
    /// Returns whether the function was loaded. A full cluster may refuse it.
    fn load_function(&self) -> anyhow::Result<bool> {
        let code = format!("#!lua name=chaos\nredis.register_function('visit', function(_, ARGV) {SCRIPT} end)");
        let load = command(&[b"FUNCTION", b"LOAD", b"REPLACE", code.as_bytes()]);
        self.client.proxy_session().call(Request::Single(load))?.is_acknowledged()
    }

    /// A run, and the version that it writes.
    fn random_run(&mut self) -> (Command, Option<usize>) {
        self.version += 1;
        let Self { rng, prefix, .. } = self;
        let version = rng.gen_ratio(2, 3).then_some(self.version);
        let mut run = match version {
            _ if self.has_function && rng.r#gen() => words("FCALL visit"),
            Some(_) => command(&[b"EVAL", SCRIPT.as_bytes()]),
            None => command(&[b"EVAL_RO", SCRIPT.as_bytes()]),
        };
        let has_key = self.client.cluster.scenario.cluster_mode || rng.r#gen();
        let declared = if has_key { format!("1 {prefix}{}", rng.gen_range(0..KEYS)) } else { "0".to_owned() };
        let action = version.map_or("read".to_owned(), |version| version.to_string());
        run.extend(words(&format!("{declared} {prefix} {action}")));
        let mut suffixes = Vec::from_iter(0..KEYS);
        suffixes.shuffle(rng);
        run.extend(suffixes.iter().map(|suffix| suffix.to_string().into()));
        (run, version)
    }

    fn check_run(&self, reply: &Reply, version: Option<usize>) -> anyhow::Result<()> {
        if reply.is_error("OOM") {
            return Ok(());
        }
        ensure!(reply.elements().len() == KEYS, "a script returned {reply}");
        let mut found = reply.elements().iter().map(number).collect::<anyhow::Result<BTreeSet<_>>>()?;
        if self.client.tenant.may_evict_any_key() {
            found.remove(&None);
        }
        ensure!(found.len() <= 1, "a script found the versions {found:?} together");
        ensure!(version.is_none() || !found.contains(&version), "the script that writes {version:?} ran twice");
        Ok(())
    }
}

impl Workload for Scripts<'_> {
    fn step(&mut self) -> anyhow::Result<()> {
        // The library is also replaced now and then, as by a deployment.
        if (!self.has_function || self.rng.gen_ratio(1, 50)) && !self.client.tenant.is_bucket() {
            self.has_function |= self.load_function()?;
        }
        let mut sent = Vec::new();
        for at in 0..self.sessions.len() {
            let count = self.rng.gen_range(1..=2);
            let (mut runs, versions): (Vec<_>, Vec<_>) = (0..count).map(|_| self.random_run()).unzip();
            let request = if count == 1 { Request::Single(runs.remove(0)) } else { Request::Transaction(runs) };
            self.sessions[at].send(vec![request])?;
            sent.push(versions);
        }
        for (at, versions) in sent.iter().enumerate() {
            let outcome = self.sessions[at].receive()?.remove(0);
            let Some(reply) = outcome.reply()? else { continue };
            let replies = if versions.len() == 1 { std::slice::from_ref(reply) } else { reply.elements() };
            ensure!(replies.len() == versions.len(), "a transaction returned {reply}");
            replies.iter().zip(versions).try_for_each(|(reply, version)| self.check_run(reply, *version))?;
        }
        Ok(())
    }
}
