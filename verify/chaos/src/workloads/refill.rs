//! Flushes a database or a tag, and refills it at once. The flush must delete every earlier key, and no later one.

use anyhow::ensure;
use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use ringmaster_ring::{DENIED_COMMANDS, Feature};

use super::{Client, NewWorkload, Workload};
use crate::cluster::wait_for;
use crate::request::{Outcome, number, request};
use crate::scenario::pick;
use crate::session::Session;

const KEYS: usize = 24;

struct Refill<'a> {
    client: &'a Client<'a>,
    sessions: [Session<'a>; 2],
    rng: StdRng,
    version: usize,
}

pub fn start<'a>(client: &'a Client<'a>, mut rng: StdRng) -> NewWorkload<'a> {
    Ok(Box::new(Refill { client, sessions: [client.proxy_session(), client.session(&mut rng)], rng, version: 0 }))
}

impl Workload for Refill<'_> {
    fn step(&mut self) -> anyhow::Result<()> {
        let Self { client, sessions, rng, version } = self;
        // Each flush locks whole shards, which would dominate the round.
        if !rng.gen_ratio(1, 8) {
            return Ok(());
        }
        *version += 1;
        sessions.shuffle(rng);
        let [first, second] = sessions;
        if first.is_cluster_client() && !first.ring().has(Feature::FormerSlots) {
            // Older members forget which slots have left their shard.
            wait_for("the topology", || Ok(client.cluster.refresh_topology()))?;
            first.reconnect();
        }
        let ring = &client.cluster.topology().ring;
        if ring.has(Feature::DeniedCommands) && ring.config.is_of_resource(DENIED_COMMANDS) {
            let outcome = second.call(request!("FLUSHALL"))?;
            ensure!(
                !matches!(outcome, Outcome::Executed(reply) if !reply.is_error("NOPERM")),
                "FLUSHALL was not denied"
            );
        }
        let flush = request!("{}", pick(rng, &["FLUSHDB", "FLUSHDB ASYNC", "FLUSHTAG refill"]));
        let keys: Vec<usize> = (0..KEYS).filter(|_| rng.r#gen()).collect();
        let sets = keys.iter().map(|key| request!("SET refill:{key} {version} TAGS 1 refill")).collect();
        let outcomes = if first.is_cluster_client() || rng.gen_ratio(1, 3) {
            [first.pipeline(vec![flush])?, second.pipeline(sets)?].concat()
        } else {
            first.pipeline([vec![flush], sets].concat())?
        };
        if !outcomes[0].is_acknowledged()? || outcomes.contains(&Outcome::InDoubt) {
            return client.wait_out_in_flight_requests();
        }
        let mut expected = [None; KEYS];
        for (key, outcome) in keys.iter().zip(&outcomes[1..]) {
            expected[*key] = outcome.is_acknowledged()?.then_some(*version);
        }
        let reads = second.pipeline((0..KEYS).map(|key| request!("GET refill:{key}")).collect())?;
        for (key, read) in reads.iter().enumerate() {
            match read.reply()?.map(number).transpose()? {
                Some(None) if !client.tenant.may_evict_any_key() => {
                    ensure!(expected[key].is_none(), "refill:{key} was acknowledged after the flush, and is gone");
                }
                Some(found @ Some(_)) => ensure!(found == expected[key], "refill:{key} survived the flush"),
                _ => {}
            }
        }
        Ok(())
    }
}
