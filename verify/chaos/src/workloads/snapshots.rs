//! Makes the primaries write snapshots, because a round logs too little to start one.
//!
//! A member that is killed then restarts from a snapshot that overlapped with the other workloads.

use std::time::Duration;

use rand::rngs::StdRng;
use ringmaster_ring::SlotRange;

use super::{Client, NewWorkload, Workload};
use crate::request::request;
use crate::scans::{Scan, Scans};
use crate::session::Session;

const PAUSE: Duration = Duration::from_millis(500);

struct Snapshots<'a> {
    scans: &'a Scans,
    session: Session<'a>,
}

pub fn start<'a>(client: &'a Client<'a>, _: StdRng) -> NewWorkload<'a> {
    Ok(Box::new(Snapshots { scans: &client.cluster.scans, session: client.proxy_session() }))
}

impl Workload for Snapshots<'_> {
    fn step(&mut self) -> anyhow::Result<()> {
        let outcome = self.session.call(request!("INFO persistence"))?;
        let info = outcome.reply()?.map(|info| String::from_utf8_lossy(info.text())).unwrap_or_default();
        let is_running = info.contains("rdb_bgsave_in_progress:1");
        self.scans.set_slots(Scan::Snapshot, Vec::from_iter(is_running.then_some(SlotRange::ALL)));
        if !is_running {
            std::thread::sleep(PAUSE);
            // A member refuses if it has no storage, is loading, or has begun a snapshot by itself.
            self.session.call(request!("BGSAVE"))?;
        }
        Ok(())
    }
}
