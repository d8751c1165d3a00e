//! Writes a rising number, and then reads it at every copy. No copy may return an older one.

use anyhow::ensure;
use rand::Rng;
use rand::rngs::StdRng;
use ringmaster_engine::Protocol;

use super::{Client, NewWorkload, Workload};
use crate::request::{Outcome, number, request};
use crate::session::{Route, Session};

/// Enough keys for every shard to get one.
const KEYS: usize = 8;
/// A session moves on to a current copy after this many steps, on average.
const STEPS_PER_CONNECTION: u32 = 200;
const STEPS_PER_INFO: u32 = 10;

struct FreshReads<'a> {
    sessions: Vec<Session<'a>>,
    may_be_evicted: bool,
    rng: StdRng,
    /// The first key in use. After a write in doubt, which may still take effect, the client moves on to new keys.
    first_key: usize,
    value: usize,
}

pub fn start<'a>(client: &'a Client<'a>, rng: StdRng) -> NewWorkload<'a> {
    let scenario = &client.cluster.scenario;
    let sessions =
        (0..scenario.shards * scenario.copies).map(|index| Session::new(client, Route::Copy(index), Protocol::Resp2));
    let may_be_evicted = client.tenant.may_evict_any_key();
    Ok(Box::new(FreshReads { sessions: sessions.collect(), may_be_evicted, rng, first_key: 0, value: 0 }))
}

impl Workload for FreshReads<'_> {
    fn step(&mut self) -> anyhow::Result<()> {
        self.value += 1;
        let key = format!("fresh:{}", self.first_key + self.value % KEYS);
        let value = self.value;
        let writer = self.rng.gen_range(0..self.sessions.len());
        // The first read is in the write's pipeline, and must not overtake it, even behind a request to all copies.
        let mut pipeline = vec![request!("SET {key} {value}"), request!("GET {key}")];
        let has_info = self.rng.gen_ratio(1, STEPS_PER_INFO);
        if has_info {
            pipeline.insert(1, request!("INFO stats"));
        }
        let mut outcomes = self.sessions[writer].pipeline(pipeline)?;
        let write = outcomes.remove(0);
        outcomes.drain(..usize::from(has_info));
        if write == Outcome::InDoubt {
            self.first_key += KEYS;
        }
        if !write.is_acknowledged()? {
            return Ok(());
        }
        for session in &mut self.sessions {
            session.send(vec![request!("GET {key}")])?;
        }
        for session in &mut self.sessions {
            outcomes.extend(session.receive()?);
            if self.rng.gen_ratio(1, STEPS_PER_CONNECTION) {
                session.reconnect();
            }
        }
        for outcome in outcomes {
            let Some(read) = outcome.reply()?.map(number).transpose()? else { continue };
            ensure!(
                read == Some(value) || read.is_none() && self.may_be_evicted,
                "a stale read: {key} is {value}, not {read:?}"
            );
        }
        Ok(())
    }
}
