//! Moves a token between keys while a member sends an RDB file. A complete file must have the token exactly once.

use std::io::BufRead;

use anyhow::ensure;
use rand::Rng;
use rand::rngs::StdRng;
use ringmaster_engine::RdbReader;
use ringmaster_ring::Feature;

use super::{Client, NewWorkload, Workload};
use crate::cluster::{Connection, unless_disconnected};
use crate::request::{Request, words};
use crate::session::{Session, write};

const KEYS: usize = 8;
const MOVES_PER_FILE: usize = 50;

struct Exports<'a> {
    client: &'a Client<'a>,
    session: Session<'a>,
    prefix: String,
    rng: StdRng,
}

pub fn start<'a>(client: &'a Client<'a>, mut rng: StdRng) -> NewWorkload<'a> {
    let prefix = format!("{}token:", client.key_prefix(&mut rng));
    Ok(Box::new(Exports { client, session: client.session(&mut rng), prefix, rng }))
}

impl Exports<'_> {
    /// Returns whether the move was acknowledged.
    fn move_token(&mut self) -> anyhow::Result<bool> {
        let prefix = &self.prefix;
        let mut commands = Vec::from_iter((0..KEYS).map(|key| words(&format!("DEL {prefix}{key}"))));
        commands.push(words(&format!("SET {prefix}{} 1", self.rng.gen_range(0..KEYS))));
        self.session.call(Request::Transaction(commands))?.is_acknowledged()
    }

    fn request_file(&self, port: u16) -> anyhow::Result<Connection> {
        let mut connection = self.client.cluster.connect(port)?;
        write(&mut connection.stream, &[words("AUTH default default"), words("SYNC")])?;
        Ok(connection)
    }

    /// `None` if the member refused, or did not finish the file.
    fn count_tokens(&self, file: &mut dyn BufRead) -> Option<usize> {
        // The reply to AUTH, and the marker that precedes the file.
        for _ in 0..2 {
            file.skip_until(b'\n').ok()?;
        }
        let mut reader = RdbReader::new(file).ok()?;
        let mut tokens = 0;
        while let Some(key) = reader.next_key().ok()? {
            tokens += usize::from(key.name.starts_with(self.prefix.as_bytes()));
        }
        Some(tokens)
    }
}

impl Workload for Exports<'_> {
    fn step(&mut self) -> anyhow::Result<()> {
        if !self.session.ring().has(Feature::ExportSnapshots) {
            return Ok(());
        }
        // Each file reads a whole shard, which would dominate the round.
        if !self.move_token()? || !self.rng.gen_ratio(1, 20) {
            return Ok(());
        }
        let cluster = self.client.cluster;
        let Some(port) = cluster.topology().any_copy().map(|process| process.client_port) else { return Ok(()) };
        let Some(mut connection) = unless_disconnected(self.request_file(port))? else { return Ok(()) };
        for _ in 0..MOVES_PER_FILE {
            self.move_token()?;
        }
        let Some(tokens) = self.count_tokens(&mut connection.stream) else { return Ok(()) };
        self.client.history.record(format_args!("the file of {port} has {tokens} tokens"));
        // In cluster mode, the file may be that of another shard.
        let may_be_absent = cluster.scenario.cluster_mode || self.client.tenant.may_evict_any_key();
        ensure!(tokens == 1 || tokens == 0 && may_be_absent, "an RDB file has the token {tokens} times");
        Ok(())
    }
}
