//! Runs `top` beside all other workloads and events, so that members sample keys and name the clients that they forward.

use std::time::Duration;

use anyhow::ensure;
use rand::rngs::StdRng;

use super::{Client, NewWorkload, Workload};
use crate::request::request;

const PAUSE: Duration = Duration::from_secs(3);

struct Top<'a> {
    client: &'a Client<'a>,
    has_report: bool,
}

pub fn start<'a>(client: &'a Client<'a>, _: StdRng) -> NewWorkload<'a> {
    Ok(Box::new(Top { client, has_report: false }))
}

impl Workload for Top<'_> {
    fn step(&mut self) -> anyhow::Result<()> {
        // Events may keep every member from answering.
        if let Ok(report) = self.client.cluster.playground.run(&["top", "--seconds", "1", "--count", "100"]) {
            self.has_report = true;
            self.client.history.record(format_args!("{report}"));
            let users = report.split("\n\n").filter_map(|table| table.strip_prefix("Users by time\n"));
            for user in users.flat_map(|table| table.lines().skip(1)).filter_map(|row| row.split('"').nth(1)) {
                let is_known = self.client.cluster.scenario.tenants.iter().any(|tenant| tenant.name == user);
                ensure!(is_known, "top names the user {user:?}");
            }
        }
        std::thread::sleep(PAUSE);
        self.client.proxy_session().retry(&request!("EXISTS top")).map(drop)
    }

    fn check_data(&mut self) -> anyhow::Result<()> {
        ensure!(self.has_report, "top has never succeeded");
        Ok(())
    }
}
