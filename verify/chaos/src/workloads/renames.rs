//! Builds collections under a temporary name, and renames, copies, moves and cuts them while they are being written.
//! With cluster mode off, it also swaps and flushes its two databases.
//!
//! The client keeps a model of both databases, and sends one request at a time. After a request in doubt, the data must
//! equal the model either before or after it. If keys may be evicted, each request is a transaction that first checks
//! which of its keys still exist.

mod collection;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{bail, ensure};
use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use ringmaster_differential::generate::keys_of;
use ringmaster_differential::reply::Reply;
use ringmaster_differential::target::Command;
use ringmaster_ring::Slot;

use self::collection::{Collection, Line, READS, content_of};
use super::{Client, NewWorkload, Workload};
use crate::history::short_value;
use crate::request::{Outcome, Request, words};
use crate::scenario::pick;
use crate::session::Session;

/// The session has selected the first one.
pub const DATABASES: [u8; 2] = [4, 5];
/// The first name is the temporary one.
const NAMES: usize = 7;
const COLLECTIONS_MIN: usize = 5;
const COLLECTIONS_MAX: usize = 8;
/// This much fits into a bucket's share of a shard, beside the other workloads.
const BYTES_MAX: usize = 2 << 20;
const REQUESTS_PER_STEP: usize = 3;
const CHECK_ONE_IN: u32 = 40;
/// The commands that the round's summary counts.
const COUNTED: [&str; 4] = ["RENAME", "MOVE", "COPY", "SWAPDB"];
/// Runs each argument as a command, and returns the replies.
const SCRIPT: &str = "local replies = {}
for at, line in ipairs(ARGV) do
    local words = {}
    for word in line:gmatch('%S+') do words[#words + 1] = word end
    replies[at] = redis.pcall(unpack(words))
end
return replies";

/// The collections by their index into [`DATABASES`], and their name.
type Model = BTreeMap<(usize, String), Collection>;

struct Renames<'a> {
    client: &'a Client<'a>,
    session: Session<'a>,
    rng: StdRng,
    names: [String; NAMES],
    model: Model,
}

pub fn start<'a>(client: &'a Client<'a>, mut rng: StdRng) -> NewWorkload<'a> {
    let session = client.session(&mut rng);
    let prefix = client.key_prefix(&mut rng);
    // Without a hash tag, the random part gives each round other slots.
    let names = std::array::from_fn(|at| format!("{prefix}name{at}:{}", rng.r#gen::<u16>()));
    Ok(Box::new(Renames { client, session, rng, names, model: Model::new() }))
}

impl Workload for Renames<'_> {
    fn step(&mut self) -> anyhow::Result<()> {
        if self.rng.gen_ratio(1, CHECK_ONE_IN) {
            return self.check_data();
        }
        (0..REQUESTS_PER_STEP).try_for_each(|_| self.send_changes())
    }

    fn check_data(&mut self) -> anyhow::Result<()> {
        self.adopt_matching(vec![self.model.clone()])
    }
}

impl Renames<'_> {
    fn send_changes(&mut self) -> anyhow::Result<()> {
        let mut after = self.model.clone();
        let mut lines = Vec::new();
        for _ in 0..pick(&mut self.rng, &[1, 1, 1, 2, 4]) {
            lines.extend(self.random_change(&mut after));
        }
        if lines.is_empty() || after.values().map(Collection::bytes).sum::<usize>() > BYTES_MAX {
            return Ok(());
        }
        let commands: Vec<Command> = lines.iter().map(|(line, _)| words(line)).collect();
        let is_used = |name: &&String| commands.iter().flat_map(keys_of).any(|key| key == name.as_bytes());
        let used: BTreeSet<String> = self.names.iter().filter(is_used).cloned().collect();
        let tenant = self.client.tenant;
        let probes = if tenant.may_evict_any_key() { self.probes(&used) } else { Vec::new() };
        let (is_disturbed, mut candidates) = match self.execute(&probes, &lines)? {
            Outcome::Refused => return Ok(()),
            Outcome::InDoubt => {
                self.client.wait_out_in_flight_requests()?;
                (tenant.may_evict_any_key() || tenant.may_get_oom, vec![self.model.clone(), after])
            }
            // A bucket's script may have been rolled back.
            Outcome::Executed(replies) if replies.elements().iter().any(|reply| reply.is_error("OOM")) => {
                (true, vec![self.model.clone(), after])
            }
            Outcome::Executed(replies) if probes.iter().zip(replies.elements()).any(shows_eviction) => {
                (true, vec![after])
            }
            Outcome::Executed(replies) => {
                let is_counted = |command: &&Command| COUNTED.iter().any(|name| command[0] == name.as_bytes());
                let slot = self.session.bucket_slot().unwrap_or(Slot::of_key(self.names[0].as_bytes()));
                self.client.cluster.scans.count_commands(slot, commands.iter().filter(is_counted).count());
                self.model = after;
                return check_replies(&[probes, lines].concat(), replies.elements());
            }
        };
        if is_disturbed && !used.is_empty() {
            // The model cannot predict the keys of a request that met an evicted key, or was refused in part.
            let unlink = format!("UNLINK {}", Vec::from_iter(used.iter().cloned()).join(" "));
            self.retry_in_both_databases(&[unlink])?;
            candidates.iter_mut().for_each(|model| model.retain(|(_, name), _| !used.contains(name)));
        }
        self.adopt_matching(candidates)
    }

    /// Changes the model, and returns the commands that make the same change.
    ///
    /// Changes that destroy a collection are rare, so that a damaged one lives long enough for the copy check.
    fn random_change(&mut self, model: &mut Model) -> Vec<Line> {
        let Self { client, rng, names, .. } = self;
        let temporary = (rng.gen_range(0..2), names[0].clone());
        if model.len() < COLLECTIONS_MIN && !model.contains_key(&temporary) {
            let (collection, lines) = Collection::build(rng, &temporary.1);
            model.insert(temporary.clone(), collection);
            return in_database(temporary.0, lines);
        }
        let Some(key) = model.keys().choose(rng).cloned() else { return Vec::new() };
        let (database, name) = key.clone();
        let other = 1 - key.0;
        let target = (database, names[rng.gen_range(1..NAMES)].clone());
        let can_replace = target != key && (!model.contains_key(&target) || rng.gen_ratio(1, 50));
        let is_one_server = !client.cluster.scenario.cluster_mode;
        let mut lines = match rng.gen_range(0..400) {
            0..150 if can_replace => {
                transfer(model, &key, target.clone());
                vec![(format!("RENAME {name} {}", target.1), None)]
            }
            150..200 => {
                let is_free = !model.contains_key(&(other, name.clone()));
                if is_free {
                    transfer(model, &key, (other, name.clone()));
                }
                vec![(format!("MOVE {name} {}", DATABASES[other]), Some(is_free.into()))]
            }
            200..210 if target != key && model.len() < COLLECTIONS_MAX => {
                let to = rng.gen_range(0..2);
                model.insert((to, target.1.clone()), model[&key].clone());
                vec![(format!("COPY {name} {} DB {} REPLACE", target.1, DATABASES[to]), Some(1))]
            }
            210..215 => {
                model.remove(&key);
                vec![(format!("UNLINK {name}"), Some(1))]
            }
            215..240 if is_one_server && !client.tenant.is_bucket() => {
                *model = std::mem::take(model).into_iter().map(|((at, name), value)| ((1 - at, name), value)).collect();
                let mut lines = vec![(format!("SWAPDB {} {}", DATABASES[database], DATABASES[other]), None)];
                if rng.gen_ratio(1, 25) {
                    lines.push(flush(rng, model, database));
                }
                lines
            }
            240 if is_one_server => vec![flush(rng, model, database)],
            _ => {
                let lines = model.get_mut(&key).map(|collection| collection.resize(rng, &name));
                model.retain(|_, collection| !collection.is_empty());
                lines.unwrap_or_default()
            }
        };
        if is_one_server && !client.tenant.may_evict_any_key() && rng.gen_ratio(1, 4) {
            lines.push(("DBSIZE".to_owned(), Some(model.keys().filter(|(at, _)| *at == database).count())));
        }
        in_database(database, lines)
    }

    /// Asks whether keys with these names exist in each database.
    fn probes(&self, names: &BTreeSet<String>) -> Vec<Line> {
        let probe = |at: usize| {
            let exists = |name: &String| self.model.contains_key(&(at, name.clone()));
            in_database(at, names.iter().map(|name| (format!("EXISTS {name}"), Some(exists(name).into()))).collect())
        };
        [probe(0), probe(1)].concat()
    }

    /// Sends one atomic request, and returns an array with the reply to each probe and line.
    fn execute(&mut self, probes: &[Line], lines: &[Line]) -> anyhow::Result<Outcome> {
        let is_scripted = self.rng.gen_ratio(1, 5);
        let mut commands: Vec<Command> = probes.iter().map(|(line, _)| words(line)).collect();
        if is_scripted {
            let head = ["EVAL", SCRIPT, "1", &self.names[0]];
            commands.push(head.into_iter().chain(lines.iter().map(|(line, _)| &**line)).map(Vec::from).collect());
        } else {
            commands.extend(lines.iter().map(|(line, _)| words(line)));
        }
        let is_single = commands.len() == 1;
        let request = if is_single { Request::Single(commands.remove(0)) } else { Request::Transaction(commands) };
        let outcome = self.session.call(request)?;
        let Some(reply) = outcome.reply()? else { return Ok(outcome) };
        let mut replies = if is_single { vec![reply.clone()] } else { reply.elements().to_vec() };
        if let Some(script) = replies.pop_if(|reply| is_scripted && !reply.elements().is_empty()) {
            replies.extend_from_slice(script.elements());
        }
        Ok(Outcome::Executed(Reply::Array(replies)))
    }

    /// Reads both databases at one moment, and continues with the first candidate that they match.
    fn adopt_matching(&mut self, candidates: Vec<Model>) -> anyhow::Result<()> {
        let reads = |name| ["TYPE KEY"].into_iter().chain(READS).map(move |read| read.replace("KEY", name));
        let mut lines: Vec<String> = self.names.iter().map(String::as_str).flat_map(reads).collect();
        lines.extend((!self.client.cluster.scenario.cluster_mode).then(|| "DBSIZE".to_owned()));
        let mut found = BTreeMap::new();
        for (at, replies) in self.retry_in_both_databases(&lines)?.iter().enumerate() {
            let contents = replies.chunks(1 + READS.len()).map(|replies| content_of(&replies[0], &replies[1..]));
            let keys = self.names.iter().zip(contents).filter_map(|(name, rows)| Some(((at, name.clone()), rows?)));
            let keys: Vec<_> = keys.collect();
            let size = replies.get(NAMES * (1 + READS.len()));
            ensure!(size.is_none_or(|size| *size == Reply::Integer(keys.len() as i64)), "DBSIZE is {size:?}");
            found.extend(keys);
        }
        let mut differences = Vec::new();
        for mut model in candidates {
            model.retain(|key, _| found.contains_key(key) || !self.client.tenant.may_evict_any_key());
            let Some(difference) = difference(&model, &found) else {
                self.model = model;
                return Ok(());
            };
            differences.push(difference);
        }
        bail!("{}", differences.join("; if the last request was executed, "))
    }

    /// Runs idempotent commands in each database, in one transaction. Returns the replies for each database.
    fn retry_in_both_databases(&mut self, lines: &[String]) -> anyhow::Result<[Vec<Reply>; 2]> {
        let lines: Vec<Line> = lines.iter().map(|line| (line.clone(), None)).collect();
        let count = lines.len();
        let both = [lines.clone(), in_database(1, lines)].concat();
        let reply = self.session.retry(&Request::Transaction(both.iter().map(|(line, _)| words(line)).collect()))?;
        ensure!(reply.elements().len() == both.len(), "a transaction returned {reply}");
        Ok([0, count + 1].map(|start| reply.elements()[start..start + count].to_vec()))
    }
}

/// Makes commands run in one of [`DATABASES`], and return to the first.
fn in_database(at: usize, lines: Vec<Line>) -> Vec<Line> {
    let select = |at: usize| vec![(format!("SELECT {}", DATABASES[at]), None)];
    if at == 0 || lines.is_empty() { lines } else { [select(at), lines, select(0)].concat() }
}

fn transfer(model: &mut Model, from: &(usize, String), to: (usize, String)) {
    let collection = model.remove(from);
    model.extend(collection.map(|collection| (to, collection)));
}

fn flush(rng: &mut StdRng, model: &mut Model, database: usize) -> Line {
    model.retain(|(at, _), _| *at != database);
    (pick(rng, &["FLUSHDB", "FLUSHDB ASYNC"]).to_owned(), None)
}

fn shows_eviction(((_, expected), reply): (&Line, &Reply)) -> bool {
    *expected == Some(1) && *reply == Reply::Integer(0)
}

fn check_replies(lines: &[Line], replies: &[Reply]) -> anyhow::Result<()> {
    for ((line, expected), reply) in lines.iter().zip(replies) {
        let is_right = match expected {
            Some(expected) => *reply == Reply::Integer(*expected as i64),
            None => !matches!(reply, Reply::Error(_)),
        };
        ensure!(is_right, "{} -> {reply}, instead of {expected:?}", short_value(line.as_bytes()));
    }
    ensure!(replies.len() == lines.len(), "{} commands got {} replies", lines.len(), replies.len());
    Ok(())
}

/// Describes the first key whose content is not that of the model.
fn difference(model: &Model, found: &BTreeMap<(usize, String), Vec<String>>) -> Option<String> {
    BTreeSet::from_iter(model.keys().chain(found.keys())).into_iter().find_map(|key| {
        let expected = model.get(key).map(Collection::content).unwrap_or_default();
        let found = found.get(key).map_or(&[][..], Vec::as_slice);
        let at = (0..expected.len().max(found.len())).find(|at| expected.get(*at) != found.get(*at))?;
        let [found, expected] =
            [found, &expected].map(|rows| rows.get(at).map_or("nothing".to_owned(), |row| short_value(row.as_bytes())));
        Some(format!("{} in database {} has {found} instead of {expected} in row {at}", key.1, DATABASES[key.0]))
    })
}
