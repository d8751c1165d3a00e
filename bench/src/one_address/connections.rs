//! Measures the CPU time per request of a pair's members, and of their sidecar, by the number of busy connections.
//! `docs/benchmarks/features.md` has the method.

use std::cell::RefCell;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use super::deployment::{Deployment, PASSWORD, Topology, connect};
use super::{BASELINE, Column, Entry, ROUNDS, Row, Target, column, row};
use crate::benchmarks::{Bench, CONNECTIONS, in_parallel, interleave, per};
use crate::client::{Client, StopAfter};
use crate::load::{Protocol, Request};
use crate::results::{Comparison, Measure};
use crate::servers::REPLY_TIMEOUT;

pub(crate) const MEMBERS_NAME: &str = "members";
pub(crate) const SIDECAR_NAME: &str = "sidecar";
pub(crate) const BUSY_READS_NAME: &str = "GET, 50 connections";
const MEMBERS: Row = row(MEMBERS_NAME, Topology::OneShard, Entry::Sidecar, None);
const BEFORE: Row = row("members, before", Topology::OneShardBefore, Entry::Sidecar, None);
const LOADS: [Column; 12] = [
    column("GET, 1 connection", Request::Get, 1, 1, 64),
    column("GET, 8 connections", Request::Get, 8, 1, 64),
    column(BUSY_READS_NAME, Request::Get, 50, 1, 64),
    column("GET, 200 connections", Request::Get, 200, 1, 64),
    column("SET, 1 connection", Request::Set, 1, 1, 64),
    column("SET, 8 connections", Request::Set, 8, 1, 64),
    column("SET, 50 connections", Request::Set, 50, 1, 64),
    column("SET, 200 connections", Request::Set, 200, 1, 64),
    column("GET of 16 KiB, 8 connections", Request::Get, 8, 1, 16 << 10),
    column("SET of 16 KiB, 8 connections", Request::Set, 8, 1, 16 << 10),
    column("GET of 256 KiB, 8 connections", Request::Get, 8, 1, 256 << 10),
    column("SET of 256 KiB, 8 connections", Request::Set, 8, 1, 256 << 10),
];
const PAGES: [(&str, usize); 2] = [("page, 1 at a time", 1), ("page, 50 at a time", CONNECTIONS)];
const READS_PER_PAGE: usize = 5;

pub(crate) fn run(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let rows = [&BASELINE, &MEMBERS].into_iter().chain(bench.programs.before.as_ref().map(|_| &BEFORE));
    let started = rows.map(|row| Ok((row, Deployment::start(bench.programs, row.topology)?)));
    let started = started.collect::<anyhow::Result<Vec<_>>>()?;
    let targets: Vec<_> = started.iter().map(|(row, deployment)| Target { bench, row, deployment }).collect();
    let mut measures = Vec::new();
    for column in LOADS.iter().filter(|column| bench.is_selected(column.name)) {
        measures.push(measure(bench, column.name, &targets, |target| {
            target.fill(column)?;
            let mut client =
                Client::connect(target.deployment.port(target.row.entry)?, Protocol::Resp, column.clients, 1)?;
            let load = target.load(column);
            Ok(move || Ok(client.closed_loop(load, 1, StopAfter::Time(bench.duration))?.operations))
        })?);
    }
    for (name, clients) in PAGES.into_iter().filter(|(name, _)| bench.is_selected(name)) {
        measures.push(measure(bench, name, &targets, |target| {
            let port = target.deployment.port(target.row.entry)?;
            prepare_pages(port)?;
            Ok(move || serve_pages(port, clients, bench.duration))
        })?);
    }
    Ok(measures)
}

/// `prepare` returns a function that sends a round's load to the target, and counts the answered requests or pages.
fn measure<F: FnMut() -> anyhow::Result<u64>>(
    bench: &Bench<'_>,
    name: &str,
    targets: &[Target<'_>],
    prepare: impl Fn(&Target<'_>) -> anyhow::Result<F>,
) -> anyhow::Result<Measure> {
    let mut senders = Vec::new();
    for target in targets {
        let mut send = prepare(target)?;
        // In this round, connections that write move to the primary.
        send()?;
        senders.push((target, RefCell::new(send)));
    }
    let compared = Comparison::Pair(MEMBERS.name.to_owned(), BASELINE.name.to_owned());
    let mut costs = Measure { compared, ..Measure::new(name) };
    for (_, (Target { row, deployment, .. }, send)) in interleave(&senders, bench.rounds(ROUNDS)) {
        let members_ns = deployment.cpu_ns()?;
        let sidecar_ns = deployment.sidecar_cpu_ns()?;
        let count = send.borrow_mut()()?;
        deployment.await_replicas()?;
        costs.record(row.name, per(deployment.cpu_ns()? - members_ns, count) / 1e3);
        if row.entry == Entry::Sidecar {
            let cost = per(deployment.sidecar_cpu_ns()? - sidecar_ns, count) / 1e3;
            costs.record(&row.name.replace(MEMBERS_NAME, SIDECAR_NAME), cost);
        }
    }
    Ok(costs)
}

fn prepare_pages(port: u16) -> anyhow::Result<()> {
    let mut admin = connect(port, None)?;
    let user = ["SETUSER", "page", "on", &format!(">{PASSWORD}"), "~*", "+@all"];
    Ok(redis::pipe().cmd("ACL").arg(&user).set("page", "value").exec(&mut admin)?)
}

/// Each client connects, logs in, reads keys one at a time and disconnects, again and again.
fn serve_pages(port: u16, clients: usize, duration: Duration) -> anyhow::Result<u64> {
    let login = redis::cmd("AUTH").arg("page").arg(PASSWORD).get_packed_command();
    let read = redis::cmd("GET").arg("page").get_packed_command();
    let until = Instant::now() + duration;
    let counts = in_parallel(&vec![(); clients], |()| {
        let mut pages = 0;
        while Instant::now() < until {
            let mut stream = TcpStream::connect(("127.0.0.1", port))?;
            stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
            ask(&mut stream, &login, b"+OK\r\n")?;
            (0..READS_PER_PAGE).try_for_each(|_| ask(&mut stream, &read, b"$5\r\nvalue\r\n"))?;
            pages += 1;
        }
        Ok(pages)
    })?;
    Ok(counts.into_iter().sum())
}

fn ask<const N: usize>(stream: &mut TcpStream, request: &[u8], expected: &[u8; N]) -> anyhow::Result<()> {
    let mut reply = [0; N];
    stream.write_all(request)?;
    stream.read_exact(&mut reply)?;
    anyhow::ensure!(reply == *expected, "unexpected reply: {}", reply.escape_ascii());
    Ok(())
}
