//! A producer and a worker that never retry share a list or a stream. Each job is worked off once, unless a request that
//! took it is in doubt.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use rand::Rng;
use rand::rngs::StdRng;
use ringmaster_differential::reply::Reply;

use super::{Client, NewWorkload, Workload};
use crate::request::{Outcome, Request, number, request};
use crate::session::Session;

struct Queue<'a> {
    client: &'a Client<'a>,
    producer: Session<'a>,
    worker: Session<'a>,
    key: String,
    is_stream: bool,
    jobs: usize,
    /// The acknowledged jobs that the worker has not got, and the jobs that it has.
    queued: BTreeSet<usize>,
    done: BTreeSet<usize>,
    doubts: usize,
}

pub fn start_list<'a>(client: &'a Client<'a>, rng: StdRng) -> NewWorkload<'a> {
    start(client, rng, false)
}

pub fn start_stream<'a>(client: &'a Client<'a>, rng: StdRng) -> NewWorkload<'a> {
    start(client, rng, true)
}

fn start<'a>(client: &'a Client<'a>, mut rng: StdRng, is_stream: bool) -> NewWorkload<'a> {
    let [mut producer, worker] = [(); 2].map(|()| client.session(&mut rng));
    let key = format!("queue:{}", rng.r#gen::<u32>());
    // An evicted stream would lose its group.
    let is_stream = is_stream && client.tenant.full_at_bytes.is_none() && !client.tenant.may_get_oom;
    if is_stream {
        producer.retry(&request!("XGROUP CREATE {key} workers 0 MKSTREAM"))?;
    }
    let (queued, done) = Default::default();
    Ok(Box::new(Queue { client, producer, worker, key, is_stream, jobs: 0, queued, done, doubts: 0 }))
}

impl Queue<'_> {
    fn take(&self) -> Request {
        match self.is_stream {
            true => request!("XREADGROUP GROUP workers one COUNT 1 BLOCK 200 NOACK STREAMS {} >", self.key),
            false => request!("BLPOP {} 0.2", self.key),
        }
    }

    /// Returns false if the queue was empty.
    fn record(&mut self, taken: &Outcome) -> anyhow::Result<bool> {
        self.doubts += usize::from(*taken == Outcome::InDoubt);
        let Some(reply) = taken.reply()? else { return Ok(true) };
        let last = std::iter::successors(Some(reply), |reply| reply.elements().last()).last();
        let Some(job) = number(last.unwrap_or(&Reply::Null))? else { return Ok(false) };
        self.queued.remove(&job);
        self.done.insert(job).then_some(true).with_context(|| format!("job {job} ran twice"))
    }
}

impl Workload for Queue<'_> {
    /// The worker blocks first. Then it gets two jobs, so that a second waiter would find one.
    fn step(&mut self) -> anyhow::Result<()> {
        self.worker.send(vec![self.take()])?;
        for job in [self.jobs + 1, self.jobs + 2] {
            let push = match self.is_stream {
                true => request!("XADD {} MAXLEN ~ 10000 * job {job}", self.key),
                false => request!("RPUSH {} {job}", self.key),
            };
            self.jobs = job;
            self.queued.extend(self.producer.call(push)?.is_acknowledged()?.then_some(job));
        }
        let first = self.worker.receive()?.remove(0);
        let second = self.worker.call(self.take())?;
        [first, second].iter().try_for_each(|taken| self.record(taken).map(drop))
    }

    fn check_data(&mut self) -> anyhow::Result<()> {
        loop {
            let taken = self.worker.call(self.take())?;
            if !self.record(&taken)? {
                break;
            }
        }
        let may_be_gone = self.queued.len() <= self.doubts || self.client.tenant.may_evict_any_key();
        ensure!(may_be_gone, "jobs {:?} are lost, and {} requests were in doubt", self.queued, self.doubts);
        Ok(())
    }
}
