//! The commands of the Sentinel port. None reads data, users or messages.
//!
//! Any credentials are accepted unchecked: clients send the data port's password, the old Sentinels' or none, and the
//! reply must not reveal which is right. Subscriptions are confirmed but never get messages, because the address never
//! changes.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use ringmaster_engine::{Protocol, ReplyBuf, lookup, text_of};

use crate::commands::sentinel;
use crate::state::REDIS_VERSION;
use crate::state::options::SentinelConfig;
use crate::state::registry::Client;
use crate::state::thread::Thread;

/// The memory limit for one connection's subscriptions, and the overhead that each counts besides its name.
const SUBSCRIBED_BYTES_MAX: usize = 16 << 10;
const SUBSCRIPTION_BYTES: usize = 64;

pub(super) struct SentinelSession<'a> {
    pub(super) thread: &'a Thread,
    pub(super) client: &'a Client,
    pub(super) has_ended: bool,
    config: &'a SentinelConfig,
    channels: BTreeSet<Vec<u8>>,
    patterns: BTreeSet<Vec<u8>>,
}

impl<'a> SentinelSession<'a> {
    pub(super) fn new(thread: &'a Thread, config: &'a SentinelConfig, client: &'a Client) -> Self {
        Self { thread, client, has_ended: false, config, channels: BTreeSet::new(), patterns: BTreeSet::new() }
    }

    pub(super) fn execute(&mut self, request: &[&[u8]], reply: &mut ReplyBuf) {
        let Some((name, args)) = request.split_first() else { return };
        let now_ms = self.thread.shared.clock.now_ms();
        match lookup(name) {
            Some(spec) => self.client.record_command(spec, now_ms),
            None => self.client.record_end_of_wait(now_ms),
        }
        if let Err(error) = self.run(&text_of(name).to_ascii_lowercase(), args, reply) {
            reply.error(&error);
        }
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.channels.iter().chain(&self.patterns).map(|name| name.len() + SUBSCRIPTION_BYTES).sum()
    }

    fn run(&mut self, name: &str, args: &[&[u8]], reply: &mut ReplyBuf) -> Result<(), String> {
        match (name, args) {
            ("sentinel", _) => sentinel::answer(self.thread, self.config, args, reply)?,
            ("auth", [_] | [_, _]) => reply.ok(),
            ("hello", _) => self.hello(args, reply)?,
            ("client", [subcommand, args @ ..]) => self.client(subcommand, args, reply)?,
            ("ping", [] | [_]) if self.client.is_subscriber() && reply.protocol() == Protocol::Resp2 => {
                reply.array(2);
                reply.bulk(b"pong");
                reply.bulk(args.first().copied().unwrap_or_default());
            }
            ("ping", []) => reply.simple("PONG"),
            ("ping" | "echo", [message]) => reply.bulk(message),
            ("info", _) => reply.verbatim("txt", self.info(args).as_bytes()),
            ("role", []) => {
                reply.array(2);
                reply.bulk(b"sentinel");
                reply.array(1);
                reply.bulk(self.config.name.as_bytes());
            }
            ("subscribe" | "psubscribe", [_, ..]) => self.subscribe(name, args, reply)?,
            ("unsubscribe" | "punsubscribe", _) => self.unsubscribe(name, args, reply),
            ("quit", _) => {
                self.has_ended = true;
                reply.ok();
            }
            ("auth" | "client" | "ping" | "echo" | "role" | "subscribe" | "psubscribe", _) => {
                return Err(format!("ERR wrong number of arguments for '{name}' command"));
            }
            _ => {
                let address = self.address();
                return Err(format!("ERR unknown command '{name:.64}' on the Sentinel port: the data is at {address}"));
            }
        }
        Ok(())
    }

    fn hello(&self, args: &[&[u8]], reply: &mut ReplyBuf) -> Result<(), String> {
        let (protocol, mut options) = match args {
            [] => (reply.protocol(), args),
            [b"2", options @ ..] => (Protocol::Resp2, options),
            [b"3", options @ ..] => (Protocol::Resp3, options),
            _ => return Err("NOPROTO unsupported protocol version".to_owned()),
        };
        while let [option, rest @ ..] = options {
            options = match (option.to_ascii_lowercase().as_slice(), rest) {
                (b"auth", [_, _, rest @ ..]) => rest,
                (b"setname", [name, rest @ ..]) => {
                    self.client.names.lock().name = printable(name)?;
                    rest
                }
                _ => return Err("ERR Syntax error in HELLO option".to_owned()),
            };
        }
        let version = if protocol == Protocol::Resp3 { 3 } else { 2 };
        self.client.info.resp.store(version, Ordering::Relaxed);
        reply.set_protocol(protocol);
        reply.map(6);
        ["server", "redis", "version", REDIS_VERSION, "proto"].iter().for_each(|word| reply.bulk(word.as_bytes()));
        reply.integer(version.into());
        reply.bulk(b"id");
        reply.integer(self.client.id.cast_signed());
        ["mode", "sentinel", "modules"].iter().for_each(|word| reply.bulk(word.as_bytes()));
        reply.array(0);
        Ok(())
    }

    fn client(&self, subcommand: &[u8], args: &[&[u8]], reply: &mut ReplyBuf) -> Result<(), String> {
        let mut names = self.client.names.lock();
        let mut set = |field: &mut String, value| {
            *field = printable(value)?;
            reply.ok();
            Ok::<_, String>(())
        };
        match (subcommand.to_ascii_lowercase().as_slice(), args) {
            (b"setname", [name]) => set(&mut names.name, name)?,
            (b"setinfo", [key, value]) if key.eq_ignore_ascii_case(b"lib-name") => set(&mut names.lib_name, value)?,
            (b"setinfo", [key, value]) if key.eq_ignore_ascii_case(b"lib-ver") => set(&mut names.lib_ver, value)?,
            // Libraries send these on every connection. They have no effect where there are no keys.
            (b"capa" | b"no-evict" | b"no-touch" | b"tracking", [_, ..]) => reply.ok(),
            (b"getname", []) if names.name.is_empty() => reply.null(),
            (b"getname", []) => reply.bulk(names.name.as_bytes()),
            (b"id", []) => reply.integer(self.client.id.cast_signed()),
            _ => return Err(format!("ERR unknown subcommand '{:.64}' on the Sentinel port", text_of(subcommand))),
        }
        Ok(())
    }

    fn info(&self, sections: &[&[u8]]) -> String {
        let server = format!(
            "# Server\r\nredis_version:{REDIS_VERSION}\r\nredis_mode:sentinel\r\nrun_id:{}\r\ntcp_port:{}\r\n",
            sentinel::id(self.thread),
            self.client.laddr.port(),
        );
        let primaries = format!(
            "# Sentinel\r\nsentinel_masters:1\r\nsentinel_tilt:0\r\n\
             master0:name={},status=ok,address={},slaves=0,sentinels={}\r\n",
            self.config.name,
            self.address(),
            sentinel::sentinel_count(self.thread),
        );
        let is_named = |name: &str| sections.iter().any(|section| section.eq_ignore_ascii_case(name.as_bytes()));
        let is_all = sections.is_empty() || ["all", "default", "everything"].into_iter().any(is_named);
        let texts = [("server", server), ("sentinel", primaries)].into_iter();
        texts.filter(|(name, _)| is_all || is_named(name)).map(|(_, text)| text).collect::<Vec<_>>().join("\r\n")
    }

    fn address(&self) -> String {
        format!("{}:{}", self.config.announce.0, self.config.announce.1)
    }

    fn subscribe(&mut self, command: &str, names: &[&[u8]], reply: &mut ReplyBuf) -> Result<(), String> {
        let added: usize = names.iter().map(|name| name.len() + SUBSCRIPTION_BYTES).sum();
        if self.held_bytes() + added > SUBSCRIBED_BYTES_MAX {
            return Err("ERR too many subscriptions on the Sentinel port".to_owned());
        }
        for name in names {
            self.subscriptions(command).insert(name.to_vec());
            self.confirm(command, Some(name), reply);
        }
        Ok(())
    }

    fn unsubscribe(&mut self, command: &str, names: &[&[u8]], reply: &mut ReplyBuf) {
        let names: Vec<Vec<u8>> = match names {
            [] => self.subscriptions(command).iter().cloned().collect(),
            _ => names.iter().map(|name| name.to_vec()).collect(),
        };
        if names.is_empty() {
            self.confirm(command, None, reply);
        }
        for name in names {
            self.subscriptions(command).remove(&name);
            self.confirm(command, Some(&name), reply);
        }
    }

    fn subscriptions(&mut self, command: &str) -> &mut BTreeSet<Vec<u8>> {
        if command.starts_with('p') { &mut self.patterns } else { &mut self.channels }
    }

    fn confirm(&self, command: &str, name: Option<&[u8]>, reply: &mut ReplyBuf) {
        self.client.info.channels.store(self.channels.len(), Ordering::Relaxed);
        self.client.info.patterns.store(self.patterns.len(), Ordering::Relaxed);
        reply.push(3);
        reply.bulk(command.as_bytes());
        match name {
            Some(name) => reply.bulk(name),
            None => reply.null(),
        }
        reply.count(self.channels.len() + self.patterns.len());
    }
}

/// Validates a client's name. `CLIENT LIST` separates its fields by spaces, so names must not contain any.
fn printable(name: &[u8]) -> Result<String, &'static str> {
    let is_printable = name.iter().all(u8::is_ascii_graphic);
    is_printable.then(|| text_of(name)).ok_or("ERR Client names cannot contain spaces, newlines or special characters.")
}
