//! Checks that the idle time of an unread key survives maintenance and failovers.

use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use rand::rngs::StdRng;
use ringmaster_differential::reply::Reply;

use super::{Client, NewWorkload, Workload};
use crate::events::Event;
use crate::request::request;
use crate::session::Session;

/// A new copy measures idle time from a key's arrival, so the time that the key spends in transit is not counted.
const TRANSIT_TIME: Duration = Duration::from_secs(5);

struct IdleKey<'a> {
    session: Session<'a>,
    written_at: Instant,
    may_be_evicted: bool,
    /// How much lower than the true idle time the reported one may be. `None` if the idle time cannot be checked.
    shortfall_max: Option<Duration>,
}

pub fn start<'a>(client: &'a Client<'a>, mut rng: StdRng) -> NewWorkload<'a> {
    let scenario = &client.cluster.scenario;
    let pause = |(_, event): &(_, Event)| match event {
        Event::Pause { duration, .. } | Event::CutOff { duration, .. } => *duration,
        _ => Duration::ZERO,
    };
    let shortfall_max = TRANSIT_TIME + scenario.events.iter().map(pause).sum::<Duration>();
    let mut session = client.session(&mut rng);
    let is_written = session.call(request!("SET idle 1"))?.is_acknowledged()?;
    let shortfall_max = (is_written && scenario.keeps_idle_times()).then_some(shortfall_max);
    let may_be_evicted = client.tenant.may_evict_any_key();
    Ok(Box::new(IdleKey { session, written_at: Instant::now(), may_be_evicted, shortfall_max }))
}

impl Workload for IdleKey<'_> {
    fn step(&mut self) -> anyhow::Result<()> {
        std::thread::sleep(Duration::from_millis(200));
        self.check_data()
    }

    fn check_data(&mut self) -> anyhow::Result<()> {
        let Some(shortfall_max) = self.shortfall_max else {
            return self.session.retry(&request!("GET idle")).map(drop);
        };
        let elapsed = self.written_at.elapsed();
        let idle = match self.session.retry(&request!("OBJECT IDLETIME idle"))? {
            Reply::Integer(idle_s) => Duration::from_secs(idle_s.try_into()?),
            reply if reply.is_null() && self.may_be_evicted => return Ok(()),
            reply => bail!("the idle time is {reply:?}"),
        };
        ensure!(idle + shortfall_max >= elapsed, "a key has been idle for {idle:?}, {elapsed:?} after its only use");
        Ok(())
    }
}
