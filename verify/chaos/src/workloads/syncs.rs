//! Writes a key and waits until the disks have it, as Redisson does with every lock.

use anyhow::ensure;
use rand::rngs::StdRng;
use ringmaster_differential::reply::Reply;
use ringmaster_ring::Feature;

use super::{Client, NewWorkload, Workload};
use crate::history::short_reply;
use crate::request::request;
use crate::session::Session;

struct Syncs<'a> {
    session: Session<'a>,
    has_storage: bool,
}

pub fn start<'a>(client: &'a Client<'a>, _: StdRng) -> NewWorkload<'a> {
    Ok(Box::new(Syncs { session: client.proxy_session(), has_storage: client.cluster.scenario.has_storage() }))
}

impl Workload for Syncs<'_> {
    fn step(&mut self) -> anyhow::Result<()> {
        if !self.session.ring().has(Feature::SyncRequests) {
            return Ok(());
        }
        let local = i64::from(self.has_storage);
        // Without a timeout, a request that no member answers is a finding.
        let outcomes = self.session.pipeline(vec![request!("SET synced 1"), request!("WAITAOF {local} 0 0")])?;
        let Some(reply) = outcomes.last().map(|outcome| outcome.reply()).transpose()?.flatten() else { return Ok(()) };
        let is_right = matches!(reply, Reply::Array(counts) if counts.first() == Some(&Reply::Integer(local)));
        ensure!(is_right, "WAITAOF {local} 0 0 got {}", short_reply(reply));
        Ok(())
    }
}
