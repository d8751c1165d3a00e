//! Adds rising numbers to a large collection of each type, by pipelines, transactions and scripts.
//!
//! Each collection must hold every acknowledged number once, and no refused one. The list shows the order in which
//! one connection's requests took effect. A transaction or script must take effect in all collections or in none.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use rand::Rng;
use rand::rngs::StdRng;
use ringmaster_differential::reply::Reply;

use super::{Client, NewWorkload, Workload};
use crate::request::{Outcome, Request, number, request, words};
use crate::session::Session;

/// How to add a NUMBER, padded to an ELEMENT, to each collection, and how to read the collection. The list is first.
const COLLECTIONS: [(&str, &str); 5] = [
    ("RPUSH KEY ELEMENT", "LRANGE KEY 0 -1"),
    ("HSET KEY ELEMENT 1", "HKEYS KEY"),
    ("SADD KEY ELEMENT", "SMEMBERS KEY"),
    ("ZADD KEY NUMBER ELEMENT", "ZRANGE KEY 0 -1"),
    ("XADD KEY 0-* field ELEMENT", "XRANGE KEY - +"),
];
/// Runs each argument as a command.
const SCRIPT: &str = "for _, line in ipairs(ARGV) do
    local words = {}
    for word in line:gmatch('%S+') do words[#words + 1] = word end
    redis.call(unpack(words))
end
return 1";
const ELEMENT_BYTES: usize = 300;
/// After this many numbers, the client checks the collections and replaces them.
const NUMBERS_MAX: usize = 2_000;
const BATCH: usize = 4;

struct Collections<'a> {
    client: &'a Client<'a>,
    session: Session<'a>,
    rng: StdRng,
    hash_tag: u32,
    /// Indexed by the number that was added.
    additions: Vec<Addition>,
}

struct Addition {
    is_atomic: bool,
    /// For each collection.
    outcomes: Vec<Outcome>,
}

pub fn start<'a>(client: &'a Client<'a>, mut rng: StdRng) -> NewWorkload<'a> {
    let session = client.session(&mut rng);
    Ok(Box::new(Collections { client, session, hash_tag: rng.r#gen(), rng, additions: Vec::new() }))
}

impl Collections<'_> {
    fn keys(&self) -> [String; COLLECTIONS.len()] {
        std::array::from_fn(|at| format!("{{{}}}collection{at}", self.hash_tag))
    }

    fn requests_to_add(&mut self, number: usize) -> Vec<Request> {
        let keys = self.keys();
        let element = format!("{number:.<ELEMENT_BYTES$}");
        let lines = COLLECTIONS.iter().zip(&keys).map(|((add, _), key)| {
            add.replace("KEY", key).replace("NUMBER", &number.to_string()).replace("ELEMENT", &element)
        });
        match self.rng.gen_range(0..3) {
            0 => lines.map(|line| request!("{line}")).collect(),
            1 => vec![Request::Transaction(lines.map(|line| words(&line)).collect())],
            _ => {
                let head = ["EVAL".to_owned(), SCRIPT.to_owned(), keys.len().to_string()];
                vec![Request::Single(head.into_iter().chain(keys.clone()).chain(lines).map(Vec::from).collect())]
            }
        }
    }

    /// The numbers in each collection, at one moment.
    fn read(&mut self) -> anyhow::Result<Vec<Vec<usize>>> {
        fn number_in(element: &Reply) -> anyhow::Result<usize> {
            element.elements().last().map_or_else(|| number(element)?.context("a null element"), number_in)
        }
        let reads = COLLECTIONS.iter().zip(self.keys());
        let reads = reads.map(|((_, read), key)| words(&read.replace(" KEY", &format!(" {key}"))));
        let replies = self.session.retry(&Request::Transaction(reads.collect()))?;
        replies.elements().iter().map(|reply| reply.elements().iter().map(number_in).collect()).collect()
    }
}

impl Workload for Collections<'_> {
    fn step(&mut self) -> anyhow::Result<()> {
        if self.additions.len() >= NUMBERS_MAX {
            self.check_data()?;
            self.session.retry(&request!("UNLINK {}", self.keys().join(" ")))?;
            self.additions.clear();
            self.hash_tag = self.rng.r#gen();
        }
        let batch: Vec<_> = (self.additions.len()..).take(BATCH).map(|number| self.requests_to_add(number)).collect();
        let outcomes = self.session.pipeline(batch.concat())?;
        for outcome in &outcomes {
            let parts = outcome.reply()?.map_or(&[][..], Reply::elements);
            ensure!(!parts.iter().any(|part| matches!(part, Reply::Error(_))), "a part of a transaction failed");
        }
        let mut rest = outcomes.as_slice();
        for requests in batch {
            let own = rest.split_off(..requests.len()).context("too few outcomes")?;
            let outcomes = own.iter().cycle().take(COLLECTIONS.len()).cloned().collect();
            self.additions.push(Addition { is_atomic: requests.len() == 1, outcomes });
        }
        if outcomes.contains(&Outcome::InDoubt) {
            self.client.wait_out_in_flight_requests()?;
        }
        Ok(())
    }

    fn check_data(&mut self) -> anyhow::Result<()> {
        let keys = self.keys();
        let collections = self.read()?;
        let swapped = collections[0].windows(2).find(|pair| pair[0] >= pair[1]);
        ensure!(swapped.is_none(), "{} has {swapped:?} out of order", keys[0]);
        let mut first_seen: Vec<Option<bool>> = vec![None; self.additions.len()];
        for (at, (key, numbers)) in keys.iter().zip(&collections).enumerate() {
            let stored: BTreeSet<usize> = numbers.iter().copied().collect();
            ensure!(stored.len() == numbers.len(), "{key} holds a number twice");
            // An eviction takes the whole collection, so all numbers after the oldest one must be there.
            let evicted =
                if self.client.tenant.may_evict_any_key() { stored.first().unwrap_or(&usize::MAX) } else { &0 };
            for (number, addition) in self.additions.iter().enumerate().filter(|(number, _)| number >= evicted) {
                let is_stored = stored.contains(&number);
                match addition.outcomes[at] {
                    Outcome::Executed(_) => ensure!(is_stored, "{key} lacks {number}, which was acknowledged"),
                    Outcome::Refused => ensure!(!is_stored, "{key} holds {number}, which was refused"),
                    Outcome::InDoubt => {}
                }
                let is_uniform = *first_seen[number].get_or_insert(is_stored) == is_stored;
                ensure!(is_uniform || !addition.is_atomic, "the atomic addition of {number} took effect in part");
            }
        }
        Ok(())
    }
}
