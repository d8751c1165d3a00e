//! A cluster client that sends every command to the primary, and follows redirects when the primary changes.
//!
//! The client retries only requests that were refused: with MOVED, or with READONLY if they have no key. If a handover
//! overlapped the request, three more replies count as refusals: EXECABORT for a transaction, a null reply to an EXEC
//! after WATCH, and UNBLOCKED for a blocking command. A closed connection is a failure, because this test crashes no
//! member.
//!
//! Any member may answer a command without keys, and a replica keeps the scripts that it receives to itself. Script
//! commands must therefore go to the primary. A former primary forwards commands with keys, but redirects WATCH, so the
//! client uses WATCH to find the primary.

use std::collections::BTreeMap;

use anyhow::Context;
use ringmaster_engine::{Flags, Keys, Protocol, lookup};

use crate::cluster::Cluster;
use crate::reply::Reply;
use crate::target::{Command, Connection, Endpoint, Step, StepResult, Target, command, watch};

/// The maximum number of commands with keys in one pipeline.
const PIPELINE_MAX: usize = 10;
/// After this many refusals in a row, the client concludes that there is no primary.
const REFUSALS_MAX: u32 = 1_000;

pub struct ClusterClient<'a> {
    cluster: &'a Cluster,
    protocol: Protocol,
    /// The last known address of the primary.
    primary: String,
    /// Two connections to each member.
    connections: BTreeMap<String, [Connection; 2]>,
    refusals: u32,
}

impl<'a> ClusterClient<'a> {
    pub fn new(cluster: &'a Cluster, primary: String, protocol: Protocol) -> anyhow::Result<Self> {
        Ok(Self { cluster, protocol, primary, connections: BTreeMap::new(), refusals: 0 })
    }

    pub fn diverged_slots(&self) -> anyhow::Result<Vec<String>> {
        self.cluster.diverged_slots()
    }

    fn primary_connections(&mut self) -> anyhow::Result<&mut [Connection; 2]> {
        if !self.connections.contains_key(&self.primary) {
            let primary = Endpoint::Tcp(self.primary.clone());
            let connections = [Connection::open(&primary, self.protocol)?, Connection::open(&primary, self.protocol)?];
            self.connections.insert(self.primary.clone(), connections);
        }
        self.connections.get_mut(&self.primary).context("no connection")
    }

    /// If the reply redirects to another member, records that member as the primary and returns true.
    fn follow_redirect(&mut self, reply: &Reply) -> anyhow::Result<bool> {
        if let Reply::Error(text) = reply
            && let Some(moved) = text.strip_prefix("MOVED ")
        {
            let (_, address) = moved.split_once(' ').context("MOVED to nowhere")?;
            self.primary = address.to_owned();
        } else if reply.is_error("READONLY") {
            let [connection, _] = self.primary_connections()?;
            let slots = connection.call(&command(&[b"CLUSTER", b"SLOTS"]))?;
            let node = slots.elements().first().and_then(|range| range.elements().get(2));
            let (host, port) = node
                .and_then(|node| node.elements().first().zip(node.elements().get(1)))
                .context("CLUSTER SLOTS names no primary")?;
            let port = port.integer().context("CLUSTER SLOTS names no port")?;
            self.primary = format!("{}:{port}", String::from_utf8_lossy(host.text()));
        } else {
            self.refusals = 0;
            return Ok(false);
        }
        self.refusals += 1;
        anyhow::ensure!(self.refusals < REFUSALS_MAX, "nobody is primary, says {reply}");
        Ok(true)
    }

    /// Sends commands on the connection with the given index, and resends the refused ones until all are executed.
    fn send_all(&mut self, index: usize, commands: &[Command]) -> anyhow::Result<Vec<Reply>> {
        let mut replies: Vec<Option<Reply>> = vec![None; commands.len()];
        loop {
            let pending: Vec<usize> = (0..commands.len()).filter(|at| replies[*at].is_none()).collect();
            if pending.is_empty() {
                return Ok(replies.into_iter().flatten().collect());
            }
            let requests: Vec<Command> = pending.iter().map(|at| commands[*at].clone()).collect();
            let connection = &mut self.primary_connections()?[index];
            connection.send(&requests)?;
            let received: Vec<Reply> =
                pending.iter().map(|_| connection.read_reply()).collect::<anyhow::Result<_>>()?;
            for (at, reply) in pending.into_iter().zip(received) {
                if !self.follow_redirect(&reply)? {
                    replies[at] = Some(reply);
                }
            }
        }
    }

    fn send_one(&mut self, index: usize, command: &Command) -> anyhow::Result<Reply> {
        let replies = self.send_all(index, std::slice::from_ref(command))?;
        replies.into_iter().next().context("no reply")
    }

    /// Whether the presumed primary really is the primary. If not, follows its redirect.
    fn is_at_primary(&mut self) -> anyhow::Result<bool> {
        let [connection, _] = self.primary_connections()?;
        let reply = watch(connection, &[b"{k}".to_vec()])?;
        connection.call(&command(&[b"UNWATCH"]))?;
        Ok(!self.follow_redirect(&reply)?)
    }

    fn find_primary(&mut self) -> anyhow::Result<()> {
        while !self.is_at_primary()? {}
        Ok(())
    }

    /// Executes a script command on the primary. If a handover happens at the same time, a replica may have answered
    /// instead.
    fn send_script_command(&mut self, request: &Command) -> anyhow::Result<Reply> {
        self.find_primary()?;
        let reply = self.send_one(0, request)?;
        match request.as_slice() {
            _ if self.is_at_primary()? => Ok(reply),
            [name, ..] if name == b"SCRIPT" => self.send_script_command(request),
            // The script may have written, so do not run it again. Load it, so that the new primary still has it.
            [name, body, ..] if name == b"EVAL" => {
                self.send_script_command(&command(&[b"SCRIPT", b"LOAD", body]))?;
                Ok(reply)
            }
            _ => Ok(reply),
        }
    }

    fn transaction(&mut self, commands: &[Command]) -> anyhow::Result<StepResult> {
        loop {
            if commands.iter().any(is_script_command) {
                self.find_primary()?;
            }
            let handovers = self.cluster.handovers().finished_count();
            let (refused, exec) = self.primary_connections()?[0].transaction(commands)?;
            if !self.was_refused(handovers, &refused, &exec)? {
                return Ok(StepResult::Transaction { refused, exec });
            }
        }
    }

    /// Whether a transaction has to be sent again.
    fn was_refused(&mut self, handovers: u64, refused: &[Reply], exec: &Reply) -> anyhow::Result<bool> {
        for reply in refused.iter().chain([exec]) {
            if self.follow_redirect(reply)? {
                return Ok(true);
            }
        }
        Ok(refused.is_empty() && exec.is_error("EXECABORT") && self.cluster.handovers().overlapped(handovers))
    }

    fn watched_transaction(
        &mut self,
        keys: &[Vec<u8>],
        concurrent: Option<&Command>,
        commands: &[Command],
    ) -> anyhow::Result<StepResult> {
        let handovers = self.cluster.handovers().finished_count();
        loop {
            let reply = watch(&mut self.primary_connections()?[0], keys)?;
            if self.follow_redirect(&reply)? {
                continue;
            }
            let watched_at = self.primary.clone();
            let concurrent = concurrent.map(|command| self.send_one(1, command)).transpose()?;
            // EXEC must go to the member that received WATCH.
            self.primary = watched_at;
            let (refused, exec) = self.primary_connections()?[0].transaction(commands)?;
            let fails = self.was_refused(handovers, &refused, &exec)?
                || exec.is_null() && self.cluster.handovers().overlapped(handovers);
            return match concurrent {
                None if fails => continue,
                // The watched key was changed, so the transaction must not run, whether or not it was refused.
                Some(concurrent) if fails => {
                    let exec = if self.protocol == Protocol::Resp3 { Reply::Null } else { Reply::NullArray };
                    Ok(StepResult::Watched { concurrent: Some(concurrent), exec })
                }
                concurrent => Ok(StepResult::Watched { concurrent, exec }),
            };
        }
    }

    fn blocking_call(&mut self, command: &Command, waker: &Command) -> anyhow::Result<StepResult> {
        let handovers = self.cluster.handovers().finished_count();
        let blocked_at = self.primary.clone();
        let [first, second] = self.primary_connections()?;
        first.start_blocking(command, second)?;
        let waker = self.send_one(1, waker)?;
        let blocked = self.connections.get_mut(&blocked_at).context("no connection")?;
        let reply = blocked[0].read_reply()?;
        let unblocked = reply.is_error("UNBLOCKED") && self.cluster.handovers().overlapped(handovers);
        let command = if self.follow_redirect(&reply)? || unblocked { self.send_one(0, command)? } else { reply };
        Ok(StepResult::Blocking { command, waker })
    }
}

impl Target for ClusterClient<'_> {
    fn perform(&mut self, steps: &[Step]) -> anyhow::Result<Vec<StepResult>> {
        let mut results = Vec::with_capacity(steps.len());
        let mut batch: Vec<Command> = Vec::new();
        for step in steps {
            match step {
                Step::One(command) if has_keys(command) && batch.len() < PIPELINE_MAX => {
                    batch.push(command.clone());
                    continue;
                }
                _ => {
                    results.extend(self.send_all(0, &batch)?.into_iter().map(StepResult::One));
                    batch.clear();
                }
            }
            match step {
                Step::One(command) if has_keys(command) => batch.push(command.clone()),
                Step::One(command) if is_script_command(command) => {
                    results.push(StepResult::One(self.send_script_command(command)?))
                }
                Step::One(command) => results.push(StepResult::One(self.send_one(0, command)?)),
                Step::Transaction(commands) => results.push(self.transaction(commands)?),
                Step::Watched { keys, concurrent, commands } => {
                    results.push(self.watched_transaction(keys, concurrent.as_ref(), commands)?);
                }
                Step::Blocking { command, waker } => results.push(self.blocking_call(command, waker)?),
                Step::PubSub { .. } => anyhow::bail!("channels are not followed"),
            }
        }
        results.extend(self.send_all(0, &batch)?.into_iter().map(StepResult::One));
        Ok(results)
    }
}

/// Whether a command has keys. Any member may answer a keyless command, so it is sent alone, after all earlier commands
/// have completed.
fn has_keys(command: &Command) -> bool {
    let args: Vec<&[u8]> = command.iter().map(Vec::as_slice).collect();
    lookup(&command[0])
        .filter(|spec| spec.keys != Keys::None)
        .and_then(|spec| spec.keys_of(&args).ok()?.next())
        .is_some()
}

/// Whether a command reads or changes the script cache or the functions, and has no key that routes it to the primary.
fn is_script_command(command: &Command) -> bool {
    lookup(&command[0]).is_some_and(|spec| matches!(spec.name, "script" | "function") || spec.flags.has(Flags::SCRIPT))
        && !has_keys(command)
}
