//! Clients that count and never retry. Each reply must be the next number, unless an earlier request is in doubt.

use anyhow::{Context, ensure};
use rand::Rng;
use rand::rngs::StdRng;
use ringmaster_differential::reply::Reply;

use super::memcached::{exchange_line, reuse_or_connect};
use super::{Client, NewWorkload, Workload};
use crate::cluster::{Connection, unless_disconnected};
use crate::request::{Outcome, Request, in_script, request, words};
use crate::session::Session;

const PIPELINE_MAX: usize = 40;

/// What a client knows of its counter.
struct Count {
    key: String,
    value: usize,
    /// How many increments may have run unseen, or may still run.
    doubts: usize,
    may_be_evicted: bool,
}

impl Count {
    fn new(client: &Client<'_>, rng: &mut StdRng) -> Self {
        let may_be_evicted = client.tenant.may_evict_any_key();
        Self { key: format!("count:{}", rng.r#gen::<u32>()), value: 0, doubts: 0, may_be_evicted }
    }

    fn record(&mut self, outcome: &Outcome) -> anyhow::Result<()> {
        self.doubts += usize::from(*outcome == Outcome::InDoubt);
        let Some(reply) = outcome.reply()? else { return Ok(()) };
        let Reply::Integer(value) = reply.elements().first().unwrap_or(reply) else {
            anyhow::bail!("INCR got {reply}")
        };
        let value = usize::try_from(*value)?;
        ensure!(value > self.value || self.may_be_evicted, "an increment was lost: {value} follows {}", self.value);
        let unseen = value.saturating_sub(self.value + 1);
        self.doubts = self.doubts.checked_sub(unseen).with_context(|| format!("{value} follows {}", self.value))?;
        self.value = value;
        Ok(())
    }
}

struct Resp<'a> {
    session: Session<'a>,
    count: Count,
    rng: StdRng,
    depth_max: usize,
}

pub fn start_single<'a>(client: &'a Client<'a>, rng: StdRng) -> NewWorkload<'a> {
    Ok(start_resp(client, rng, 1))
}

pub fn start_pipelined<'a>(client: &'a Client<'a>, rng: StdRng) -> NewWorkload<'a> {
    Ok(start_resp(client, rng, PIPELINE_MAX))
}

fn start_resp<'a>(client: &'a Client<'a>, mut rng: StdRng, depth_max: usize) -> Box<dyn Workload + 'a> {
    Box::new(Resp { session: client.session(&mut rng), count: Count::new(client, &mut rng), rng, depth_max })
}

impl Workload for Resp<'_> {
    fn step(&mut self) -> anyhow::Result<()> {
        let key = &self.count.key;
        let increment = words(&format!("INCR {key}"));
        let depth = self.rng.gen_range(1..=self.depth_max);
        let draw = |_| match self.rng.gen_range(0..4) {
            0 => Request::Single(in_script("EVAL", &[key.as_bytes()], &increment)),
            1 => Request::Transaction(vec![increment.clone()]),
            _ => request!("INCR {key}"),
        };
        let outcomes = self.session.pipeline((0..depth).map(draw).collect())?;
        outcomes.iter().try_for_each(|outcome| self.count.record(outcome))
    }
}

struct Memcached<'a> {
    client: &'a Client<'a>,
    connection: Option<Connection>,
    count: Count,
}

pub fn start_memcached<'a>(client: &'a Client<'a>, mut rng: StdRng) -> NewWorkload<'a> {
    Ok(Box::new(Memcached { client, connection: None, count: Count::new(client, &mut rng) }))
}

impl Memcached<'_> {
    fn increment(&mut self) -> anyhow::Result<Outcome> {
        let connection = unless_disconnected(reuse_or_connect(self.client, &mut self.connection))?.flatten();
        let Some(mut connection) = connection else { return Ok(Outcome::Refused) };
        // This creates a missing counter with the value 1.
        let request = format!("ma {} N0 J1 v\r\n", self.count.key);
        let mut exchange = || match exchange_line(&mut connection, &request)? {
            head if head.starts_with("VA ") => Ok(exchange_line(&mut connection, "")?),
            error => Ok(error),
        };
        let line = unless_disconnected(exchange())?;
        self.client.history.record(format_args!("{} -> {line:?}", request.trim_end()));
        self.connection = line.is_some().then_some(connection);
        let value = line.and_then(|line| line.parse().ok());
        Ok(value.map_or(Outcome::InDoubt, |value| Outcome::Executed(Reply::Integer(value))))
    }
}

impl Workload for Memcached<'_> {
    fn step(&mut self) -> anyhow::Result<()> {
        let outcome = self.increment()?;
        self.client.count(&outcome);
        self.count.record(&outcome)
    }
}
