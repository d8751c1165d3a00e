//! Runs the copy check repeatedly, so that it overlaps with every other workload and event.
//!
//! In some rounds the workload first corrupts a value on one copy. The final digests are then equal only if that copy
//! was repaired.

use std::time::Duration;

use rand::rngs::StdRng;
use ringmaster_engine::Protocol;

use super::{Client, NewWorkload, Workload};
use crate::request::request;
use crate::scenario::ALTERED_KEY;
use crate::session::{Route, Session};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const INTACT: &str = "intact";

struct CopyChecks<'a> {
    client: &'a Client<'a>,
}

pub fn start<'a>(client: &'a Client<'a>, _: StdRng) -> NewWorkload<'a> {
    let mut session = client.proxy_session();
    // The filler may have taken all memory already.
    session.call(request!("SET {ALTERED_KEY} {INTACT}"))?;
    let exists = !session.retry(&request!("GET {ALTERED_KEY}"))?.is_null();
    if exists && client.cluster.scenario.alters_a_copy {
        // The first request routes a cluster client to the key's shard.
        let requests = vec![request!("EXISTS {ALTERED_KEY}"), request!("DEBUG ALTER-COPY {ALTERED_KEY}")];
        Session::new(client, Route::Replica, Protocol::Resp2).pipeline(requests)?[1].reply()?;
    }
    Ok(Box::new(CopyChecks { client }))
}

impl Workload for CopyChecks<'_> {
    fn step(&mut self) -> anyhow::Result<()> {
        // Events interrupt checks, so a failure means nothing. The monitor finds false reports in the members' logs.
        self.client.history.record(format_args!("{:?}", self.client.cluster.check_copies()));
        // Replacing a replica cannot repair a corrupted primary. The runbook's remedy is to delete the key.
        let mut session = self.client.proxy_session();
        let value = session.retry(&request!("GET {ALTERED_KEY}"))?;
        if !value.is_null() && value.text() != INTACT.as_bytes() {
            session.retry(&request!("DEL {ALTERED_KEY}"))?;
        }
        std::thread::sleep(CHECK_INTERVAL);
        Ok(())
    }
}
