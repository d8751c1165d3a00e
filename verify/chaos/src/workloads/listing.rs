//! Lists keys through memcached. A complete listing has each key that was stored before it, and none of another tenant.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use rand::rngs::StdRng;
use ringmaster_differential::reply::Reply;

use super::memcached::{self, exchange_line};
use super::{Client, NewWorkload, Workload};
use crate::cluster::{Connection, unless_disconnected};
use crate::request::{Outcome, request};
use crate::session::Session;

const PAUSE: Duration = Duration::from_millis(250);

struct Listing<'a> {
    client: &'a Client<'a>,
    session: Session<'a>,
    connection: Option<Connection>,
    stored: BTreeSet<String>,
    has_listed: bool,
}

pub fn start<'a>(client: &'a Client<'a>, mut rng: StdRng) -> NewWorkload<'a> {
    let session = client.session(&mut rng);
    Ok(Box::new(Listing { client, session, connection: None, stored: BTreeSet::new(), has_listed: false }))
}

impl Workload for Listing<'_> {
    fn step(&mut self) -> anyhow::Result<()> {
        std::thread::sleep(PAUSE);
        let prefix = format!("listed:{}:", self.client.tenant.name);
        let key = format!("{prefix}{}", self.stored.len());
        if self.session.call(request!("SET {key} 1"))?.is_acknowledged()? {
            self.stored.insert(key);
        }
        let Some(listed) = unless_disconnected(self.list())?.flatten() else { return Ok(()) };
        self.client.history.record(format_args!("listed {} keys", listed.len()));
        self.has_listed = true;
        // A full tenant may refuse every write of this workload.
        self.client.count(&Outcome::Executed(Reply::Null));
        ensure!(listed.iter().all(|key| key.starts_with(&prefix)), "the listing has another tenant's keys: {listed:?}");
        let missing: Vec<_> = self.stored.difference(&listed).collect();
        ensure!(missing.is_empty() || self.client.tenant.may_evict_any_key(), "the listing lacks {missing:?}");
        Ok(())
    }

    fn check_data(&mut self) -> anyhow::Result<()> {
        ensure!(self.has_listed, "no listing was complete");
        Ok(())
    }
}

impl Listing<'_> {
    /// The keys of this workload in a listing. `None` if the member could not complete it.
    fn list(&mut self) -> anyhow::Result<Option<BTreeSet<String>>> {
        let Some(mut connection) = memcached::reuse_or_connect(self.client, &mut self.connection)? else {
            return Ok(None);
        };
        let mut keys = BTreeSet::new();
        let mut line = exchange_line(&mut connection, "lru_crawler mgdump all\r\n")?;
        while let Some(key) = line.strip_prefix("mg ") {
            keys.extend(key.starts_with("listed:").then(|| key.to_owned()));
            line = exchange_line(&mut connection, "")?;
        }
        ensure!(line == "EN" || line.starts_with("SERVER_ERROR"), "unexpected reply: {line}");
        self.connection = Some(connection);
        Ok((line == "EN").then_some(keys))
    }
}
