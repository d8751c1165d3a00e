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
use crate::target::{Command, Connection, Done, Place, Step, Target, command, watch};

/// The maximum number of commands with keys in one pipeline.
const PIPELINE_MAX: usize = 10;
/// After this many refusals in a row, the client concludes that there is no primary.
const REFUSED_MAX: u32 = 1_000;

pub struct Follower<'a> {
    cluster: &'a Cluster,
    protocol: Protocol,
    /// The last known address of the primary.
    primary: String,
    /// Two connections to each member.
    open: BTreeMap<String, [Connection; 2]>,
    refused: u32,
}

impl<'a> Follower<'a> {
    pub fn begin(cluster: &'a Cluster, primary: String, protocol: Protocol) -> anyhow::Result<Self> {
        Ok(Self { cluster, protocol, primary, open: BTreeMap::new(), refused: 0 })
    }

    pub fn diverged_slots(&self) -> anyhow::Result<Vec<String>> {
        self.cluster.diverged_slots()
    }

    fn connections(&mut self) -> anyhow::Result<&mut [Connection; 2]> {
        if !self.open.contains_key(&self.primary) {
            let place = Place::Tcp(self.primary.clone());
            let connections = [Connection::open(&place, self.protocol)?, Connection::open(&place, self.protocol)?];
            self.open.insert(self.primary.clone(), connections);
        }
        self.open.get_mut(&self.primary).context("no connection")
    }

    /// If the reply redirects to another member, records that member as the primary and returns true.
    fn follows(&mut self, reply: &Reply) -> anyhow::Result<bool> {
        if let Reply::Error(text) = reply
            && let Some(moved) = text.strip_prefix("MOVED ")
        {
            let (_, address) = moved.split_once(' ').context("MOVED to nowhere")?;
            self.primary = address.to_owned();
        } else if reply.is_error("READONLY") {
            let [connection, _] = self.connections()?;
            let slots = connection.ask(&command(&[b"CLUSTER", b"SLOTS"]))?;
            let node = slots.elements().first().and_then(|range| range.elements().get(2));
            let (host, port) = node
                .and_then(|node| node.elements().first().zip(node.elements().get(1)))
                .context("CLUSTER SLOTS names no primary")?;
            let port = port.integer().context("CLUSTER SLOTS names no port")?;
            self.primary = format!("{}:{port}", String::from_utf8_lossy(host.text()));
        } else {
            self.refused = 0;
            return Ok(false);
        }
        self.refused += 1;
        anyhow::ensure!(self.refused < REFUSED_MAX, "nobody is primary, says {reply}");
        Ok(true)
    }

    /// Sends commands on the connection with the given index, and resends the refused ones until all are executed.
    fn singles(&mut self, which: usize, commands: &[Command]) -> anyhow::Result<Vec<Reply>> {
        let mut replies: Vec<Option<Reply>> = vec![None; commands.len()];
        loop {
            let left: Vec<usize> = (0..commands.len()).filter(|at| replies[*at].is_none()).collect();
            if left.is_empty() {
                return Ok(replies.into_iter().flatten().collect());
            }
            let asked: Vec<Command> = left.iter().map(|at| commands[*at].clone()).collect();
            let connection = &mut self.connections()?[which];
            connection.send(&asked)?;
            let came: Vec<Reply> = left.iter().map(|_| connection.reply()).collect::<anyhow::Result<_>>()?;
            for (at, reply) in left.into_iter().zip(came) {
                if !self.follows(&reply)? {
                    replies[at] = Some(reply);
                }
            }
        }
    }

    fn single(&mut self, which: usize, command: &Command) -> anyhow::Result<Reply> {
        let replies = self.singles(which, std::slice::from_ref(command))?;
        replies.into_iter().next().context("no reply")
    }

    /// Whether the presumed primary really is the primary. If not, follows its redirect.
    fn is_at_primary(&mut self) -> anyhow::Result<bool> {
        let [connection, _] = self.connections()?;
        let watching = watch(connection, &[b"{k}".to_vec()])?;
        connection.ask(&command(&[b"UNWATCH"]))?;
        Ok(!self.follows(&watching)?)
    }

    fn find_primary(&mut self) -> anyhow::Result<()> {
        while !self.is_at_primary()? {}
        Ok(())
    }

    /// Executes a script command on the primary. If a handover happens at the same time, a replica may have answered
    /// instead.
    fn about_scripts(&mut self, request: &Command) -> anyhow::Result<Reply> {
        self.find_primary()?;
        let reply = self.single(0, request)?;
        match request.as_slice() {
            _ if self.is_at_primary()? => Ok(reply),
            [name, ..] if name == b"SCRIPT" => self.about_scripts(request),
            // The script may have written, so do not run it again. Load it, so that the new primary still has it.
            [name, body, ..] if name == b"EVAL" => {
                self.about_scripts(&command(&[b"SCRIPT", b"LOAD", body]))?;
                Ok(reply)
            }
            _ => Ok(reply),
        }
    }

    fn transaction(&mut self, commands: &[Command]) -> anyhow::Result<Done> {
        loop {
            if commands.iter().any(is_about_scripts) {
                self.find_primary()?;
            }
            let mark = self.cluster.handovers().ended();
            let (refused, exec) = self.connections()?[0].transaction(commands)?;
            if !self.was_refused(mark, &refused, &exec)? {
                return Ok(Done::Transaction { refused, exec });
            }
        }
    }

    /// Whether a transaction has to be sent again.
    fn was_refused(&mut self, mark: u64, refused: &[Reply], exec: &Reply) -> anyhow::Result<bool> {
        for reply in refused.iter().chain([exec]) {
            if self.follows(reply)? {
                return Ok(true);
            }
        }
        Ok(refused.is_empty() && exec.is_error("EXECABORT") && self.cluster.handovers().came_between(mark))
    }

    fn watched(&mut self, keys: &[Vec<u8>], meanwhile: Option<&Command>, commands: &[Command]) -> anyhow::Result<Done> {
        let mark = self.cluster.handovers().ended();
        loop {
            let watching = watch(&mut self.connections()?[0], keys)?;
            if self.follows(&watching)? {
                continue;
            }
            let watched_at = self.primary.clone();
            let meanwhile = meanwhile.map(|command| self.single(1, command)).transpose()?;
            // EXEC must go to the member that received WATCH.
            self.primary = watched_at;
            let (refused, exec) = self.connections()?[0].transaction(commands)?;
            let fails = self.was_refused(mark, &refused, &exec)?
                || exec.is_null() && self.cluster.handovers().came_between(mark);
            return match meanwhile {
                None if fails => continue,
                // The watched key was changed, so the transaction must not run, whether or not it was refused.
                Some(meanwhile) if fails => {
                    let exec = if self.protocol == Protocol::Resp3 { Reply::Null } else { Reply::NullArray };
                    Ok(Done::Watched { meanwhile: Some(meanwhile), exec })
                }
                meanwhile => Ok(Done::Watched { meanwhile, exec }),
            };
        }
    }

    fn waiting(&mut self, command: &Command, then: &Command) -> anyhow::Result<Done> {
        let mark = self.cluster.handovers().ended();
        let waits_at = self.primary.clone();
        let [first, second] = self.connections()?;
        first.begin_to_wait(command, second)?;
        let then = self.single(1, then)?;
        let waiting = self.open.get_mut(&waits_at).context("no connection")?;
        let reply = waiting[0].reply()?;
        let unblocked = reply.is_error("UNBLOCKED") && self.cluster.handovers().came_between(mark);
        let command = if self.follows(&reply)? || unblocked { self.single(0, command)? } else { reply };
        Ok(Done::Waiting { command, then })
    }
}

impl Target for Follower<'_> {
    fn perform(&mut self, steps: &[Step]) -> anyhow::Result<Vec<Done>> {
        let mut done = Vec::with_capacity(steps.len());
        let mut together: Vec<Command> = Vec::new();
        for step in steps {
            match step {
                Step::One(command) if has_keys(command) && together.len() < PIPELINE_MAX => {
                    together.push(command.clone());
                    continue;
                }
                _ => {
                    done.extend(self.singles(0, &together)?.into_iter().map(Done::One));
                    together.clear();
                }
            }
            match step {
                Step::One(command) if has_keys(command) => together.push(command.clone()),
                Step::One(command) if is_about_scripts(command) => done.push(Done::One(self.about_scripts(command)?)),
                Step::One(command) => done.push(Done::One(self.single(0, command)?)),
                Step::Transaction(commands) => done.push(self.transaction(commands)?),
                Step::Watched { keys, meanwhile, commands } => {
                    done.push(self.watched(keys, meanwhile.as_ref(), commands)?);
                }
                Step::Waiting { command, then } => done.push(self.waiting(command, then)?),
                Step::Channels { .. } => anyhow::bail!("channels are not followed"),
            }
        }
        done.extend(self.singles(0, &together)?.into_iter().map(Done::One));
        Ok(done)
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
fn is_about_scripts(command: &Command) -> bool {
    lookup(&command[0]).is_some_and(|spec| matches!(spec.name, "script" | "function") || spec.flags.has(Flags::SCRIPT))
        && !has_keys(command)
}
