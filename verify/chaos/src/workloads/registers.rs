//! Clients of RESP, memcached and HTTP read and write the same keys, whose histories must be linearizable.

mod linearizability;

use std::time::Instant;

use anyhow::bail;
use base64::Engine as _;
use rand::Rng;
use rand::rngs::StdRng;
use ringmaster_differential::reply::Reply;
use ringmaster_testkit::http;

use linearizability::Operation;
pub use linearizability::Registers;

use super::memcached::{self, exchange_line};
use super::{Client, NewWorkload, Workload};
use crate::cluster::{Connection, unless_disconnected};
use crate::request::{Outcome, Request, in_script, number, request, words};
use crate::session::Session;

const MEMCACHED_OOM: &str = "SERVER_ERROR out of memory storing object";

struct RegisterClient<'a> {
    client: &'a Client<'a>,
    transport: Transport<'a>,
    rng: StdRng,
}

enum Transport<'a> {
    Resp(Session<'a>),
    Memcached(Option<Connection>),
    Http,
}

pub fn start_resp<'a>(client: &'a Client<'a>, mut rng: StdRng) -> NewWorkload<'a> {
    Ok(Box::new(RegisterClient { client, transport: Transport::Resp(client.session(&mut rng)), rng }))
}

pub fn start_memcached<'a>(client: &'a Client<'a>, rng: StdRng) -> NewWorkload<'a> {
    Ok(Box::new(RegisterClient { client, transport: Transport::Memcached(None), rng }))
}

pub fn start_http<'a>(client: &'a Client<'a>, rng: StdRng) -> NewWorkload<'a> {
    Ok(Box::new(RegisterClient { client, transport: Transport::Http, rng }))
}

impl Workload for RegisterClient<'_> {
    fn step(&mut self) -> anyhow::Result<()> {
        let Self { client, transport, rng } = self;
        let (key, value) = client.registers.next_key_and_value();
        let write = rng.r#gen::<bool>().then_some(value);
        let started = Instant::now();
        let record_outcome = |result: anyhow::Result<Outcome>| -> anyhow::Result<Outcome> {
            let outcome = unless_disconnected(result)?.unwrap_or(Outcome::InDoubt);
            client.history.record(format_args!("{key}, writing {write:?} -> {outcome:?}"));
            client.count(&outcome);
            Ok(outcome)
        };
        let outcome = match transport {
            Transport::Resp(session) => session.call(resp_request(rng, &key, write))?,
            Transport::Memcached(connection) => record_outcome(over_memcached(client, connection, &key, write))?,
            Transport::Http => record_outcome(over_http(client, &key, write))?,
        };
        self.record(key, started, write, &outcome)
    }

    fn check_data(&mut self) -> anyhow::Result<()> {
        for key in self.client.registers.keys() {
            let Transport::Resp(session) = &mut self.transport else { break };
            let started = Instant::now();
            let reply = session.retry(&request!("GET {key}"))?;
            self.record(key, started, None, &Outcome::Executed(reply))?;
        }
        Ok(())
    }
}

impl RegisterClient<'_> {
    fn record(&self, key: String, started: Instant, write: Option<usize>, outcome: &Outcome) -> anyhow::Result<()> {
        if *outcome == Outcome::Refused {
            return Ok(());
        }
        let Client { name, tenant, registers, .. } = self.client;
        let reply = outcome.reply()?;
        let read = reply.filter(|reply| !matches!(reply, Reply::Simple(_))).map(number).transpose()?;
        // As in memcached, a `set` that runs out of memory deletes the old value. Its reply may be lost.
        let is_unstored = reply.is_some_and(|reply| reply.text() == MEMCACHED_OOM.as_bytes());
        let is_set_in_doubt = matches!(self.transport, Transport::Memcached(_)) && write.is_some() && reply.is_none();
        let may_vanish = is_unstored || is_set_in_doubt && tenant.may_get_oom || tenant.may_evict_any_key();
        let write = write.filter(|_| !is_unstored);
        let finished = reply.map(|_| Instant::now());
        registers.record(key, Operation { client: name.clone(), started, finished, read, write, may_vanish });
        Ok(())
    }
}

/// A write also returns the previous value.
fn resp_request(rng: &mut StdRng, key: &str, write: Option<usize>) -> Request {
    let (eval, command) = match write {
        Some(value) => ("EVAL", words(&format!("SET {key} {value} GET"))),
        None => ("EVAL_RO", words(&format!("GET {key}"))),
    };
    Request::Single(if rng.gen_ratio(1, 4) { in_script(eval, &[key.as_bytes()], &command) } else { command })
}

/// Keeps the connection only after a success.
fn over_memcached(
    client: &Client<'_>,
    cached: &mut Option<Connection>,
    key: &str,
    write: Option<usize>,
) -> anyhow::Result<Outcome> {
    let Some(mut connection) = memcached::reuse_or_connect(client, cached)? else { return Ok(Outcome::Refused) };
    let request = write.map_or_else(|| format!("mg {key} v\r\n"), |value| memcached::set(key, &value.to_string()));
    let line = exchange_line(&mut connection, &request)?;
    let reply = match line.split(' ').next() {
        Some("STORED") => Reply::Simple(line),
        Some("EN") => Reply::Null,
        Some("VA") => Reply::Bulk(exchange_line(&mut connection, "")?.into()),
        Some("SERVER_ERROR") if line == MEMCACHED_OOM && client.tenant.may_get_oom => Reply::Simple(line),
        Some("SERVER_ERROR") if line != MEMCACHED_OOM => return Ok(Outcome::InDoubt),
        _ => bail!("unexpected reply: {line}"),
    };
    *cached = Some(connection);
    Ok(Outcome::Executed(reply))
}

fn over_http(client: &Client<'_>, key: &str, write: Option<usize>) -> anyhow::Result<Outcome> {
    let topology = client.cluster.topology();
    let Some(process) = topology.any_copy() else { return Ok(Outcome::Refused) };
    let login = base64::prelude::BASE64_STANDARD.encode(format!("{0}:{0}", client.tenant.name));
    let (method, body) = write.map_or(("GET", String::new()), |value| ("PUT", value.to_string()));
    let headers = &[("authorization", &*format!("Basic {login}")), ("content-type", "application/json")];
    let request = http::Request { method, path: &format!("/keys/{key}"), headers, body: body.as_bytes() };
    let (status, body) = client.cluster.send_http(process.http_api_port, &request)?;
    Ok(match (status, String::from_utf8_lossy(&body).into_owned()) {
        (200, value) => Outcome::Executed(Reply::Bulk(value.into())),
        (204, body) => Outcome::Executed(Reply::Simple(body)),
        (404, _) => Outcome::Executed(Reply::Null),
        (503, _) => Outcome::InDoubt,
        (507, _) if client.tenant.may_get_oom => Outcome::Refused,
        (status, body) => bail!("unexpected response: {status} {body}"),
    })
}
