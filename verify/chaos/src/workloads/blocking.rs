//! A worker blocks on a list, and a producer pushes a job. The job must reach the worker or stay in the list.

use anyhow::ensure;
use rand::Rng;
use rand::rngs::StdRng;
use ringmaster_differential::reply::Reply;

use super::{Client, NewWorkload, Workload};
use crate::request::{Outcome, number, request};
use crate::session::Session;

struct Blocking<'a> {
    may_be_evicted: bool,
    worker: Session<'a>,
    producer: Session<'a>,
    rng: StdRng,
    job: usize,
    is_blocked: bool,
}

pub fn start<'a>(client: &'a Client<'a>, mut rng: StdRng) -> NewWorkload<'a> {
    let worker = client.session(&mut rng);
    let producer = client.session(&mut rng);
    let may_be_evicted = client.tenant.may_evict_any_key();
    Ok(Box::new(Blocking { may_be_evicted, worker, producer, rng, job: 0, is_blocked: false }))
}

impl Blocking<'_> {
    fn push(&mut self) -> anyhow::Result<()> {
        let job = self.job;
        if !self.producer.call(request!("RPUSH jobs:{job} {job}"))?.is_acknowledged()? {
            self.worker.reconnect();
            return Ok(());
        }
        let popped = self.worker.receive()?.remove(0);
        let remaining = self.producer.retry(&request!("LRANGE jobs:{job} 0 -1"))?;
        let received: Option<&Reply> = popped.reply()?.and_then(|reply| reply.elements().last());
        let jobs = received.into_iter().chain(remaining.elements()).map(number).collect::<anyhow::Result<Vec<_>>>()?;
        let may_be_gone = popped == Outcome::InDoubt || self.may_be_evicted;
        ensure!(jobs == [Some(job)] || jobs.is_empty() && may_be_gone, "job {job} became {jobs:?}");
        Ok(())
    }
}

impl Workload for Blocking<'_> {
    fn step(&mut self) -> anyhow::Result<()> {
        if !std::mem::replace(&mut self.is_blocked, true) {
            self.job += 1;
            // Without a timeout, a missed wake-up hangs.
            let timeout_s = u8::from(self.may_be_evicted);
            self.worker.send(vec![request!("BLPOP jobs:{} {timeout_s}", self.job)])?;
        }
        // The worker stays blocked between steps, so that events hit a blocked client.
        if self.rng.gen_ratio(1, 3) {
            self.is_blocked = false;
            self.push()?;
        }
        Ok(())
    }
}
