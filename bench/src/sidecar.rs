//! Compares the sidecar, at its port and at its Unix socket, with HAProxy in TCP mode: memory with idle connections, and
//! CPU time per request in microseconds, at the relay and at the member behind it. All relays have one thread, and lead to
//! the same member.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Context as _;
use ringmaster_testkit::ports::free_port;
use ringmaster_testkit::process::KillOnDrop;

use crate::benchmarks::{Bench, SMALL_CACHE, interleave, per};
use crate::cpu::ROUNDS;
use crate::load::{Load, Request};
use crate::results::{Comparison, Measure};
use crate::servers::{Kind, Programs, REPLY_TIMEOUT, retry, spawn};
use crate::usage::{cpu_ns, status_field};
use crate::valkey_benchmark::{SteadyLoad, endless, fill};

const KEYS: u64 = 1_000;
const IDLE_CONNECTIONS: usize = 1_000;
/// The bytes of a value, and the pipeline depth.
const SHAPES: [(usize, usize); 3] = [(100, 1), (100, 16), (100_000, 1)];
const SIDECAR: &str = "sidecar";
const AT_SOCKET: &str = "sidecar, Unix socket";
const HAPROXY: &str = "HAProxy";

struct Relay {
    name: &'static str,
    port: u16,
    /// The load uses this instead of the port.
    socket: Option<PathBuf>,
    process: KillOnDrop,
}

pub(crate) fn run(bench: &Bench<'_>) -> anyhow::Result<Vec<Measure>> {
    let member = bench.programs.start(Kind::Ringmaster, SMALL_CACHE)?;
    let mut relays =
        vec![start_sidecar(bench.programs, SIDECAR, member.port)?, start_haproxy(bench.programs, member.port)?];
    let mut measures = Vec::from(idle_memory(&relays)?);
    let sidecar = start_sidecar(bench.programs, AT_SOCKET, member.port)?;
    relays.push(Relay { socket: Some(bench.programs.folder.join(format!("{}.sock", sidecar.port))), ..sidecar });
    for (value_bytes, depth) in SHAPES {
        for request in [Request::Get, Request::Set] {
            let row = format!("{} of {value_bytes} bytes, P={depth}", request.name());
            if !bench.is_selected(&row) {
                continue;
            }
            let load = Load { keys: KEYS, value_bytes, ..request.load() };
            fill(bench, &member, load)?;
            let [mut at_relay, mut at_member] = ["relay", "member"].map(|at| comparison(format!("{row}, at the {at}")));
            for (_, relay) in interleave(&relays, bench.rounds(ROUNDS)) {
                let mut command = endless(bench, relay.port, load, depth);
                if let Some(socket) = &relay.socket {
                    command.arg("-s").arg(socket);
                }
                let mut steady = SteadyLoad::start(bench, &member, &mut command)?;
                let read_ns = || Ok([cpu_ns(relay.process.id())?, cpu_ns(member.pid)?]);
                let [relay_us, member_us] = steady.costs_us(bench.duration, read_ns)?;
                at_relay.record(relay.name, relay_us);
                at_member.record(relay.name, member_us);
            }
            measures.extend([at_relay, at_member]);
        }
    }
    Ok(measures)
}

/// Each relay's resident memory, once each of many connections has had a reply.
fn idle_memory(relays: &[Relay]) -> anyhow::Result<[Measure; 2]> {
    let [mut resident, mut anonymous] = ["MiB resident", "MiB without shared files"]
        .map(|what| comparison(format!("{IDLE_CONNECTIONS} idle connections, {what}")));
    for relay in relays {
        let _connections = (0..IDLE_CONNECTIONS).map(|_| connect(relay.port)).collect::<anyhow::Result<Vec<_>>>()?;
        resident.record(relay.name, per(status_field(relay.process.id(), "VmRSS")?, 1 << 10));
        anonymous.record(relay.name, per(status_field(relay.process.id(), "RssAnon")?, 1 << 10));
    }
    Ok([resident, anonymous])
}

fn connect(port: u16) -> anyhow::Result<TcpStream> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
    stream.write_all(b"CLIENT SETNAME idle\r\n")?;
    let mut reply = [0; 5];
    stream.read_exact(&mut reply)?;
    anyhow::ensure!(&reply == b"+OK\r\n", "unexpected reply: {}", reply.escape_ascii());
    Ok(stream)
}

fn comparison(name: String) -> Measure {
    Measure { compared: Comparison::Pair(SIDECAR.to_owned(), HAPROXY.to_owned()), ..Measure::new(name) }
}

fn start_sidecar(programs: &Programs, name: &'static str, member_port: u16) -> anyhow::Result<Relay> {
    let port = free_port();
    let mut command = Command::new(&programs.node);
    command.args(["sidecar", "--http-port=0", "--log=warn", &format!("{port}=127.0.0.1:{member_port}")]);
    start_relay(programs, name, port, command.arg("--sockets").arg(&programs.folder))
}

fn start_haproxy(programs: &Programs, member_port: u16) -> anyhow::Result<Relay> {
    let port = free_port();
    let file = programs.folder.join("haproxy.cfg");
    let config = format!(
        "global\n nbthread 1\n maxconn 2000\nlisten cache\n mode tcp\n bind 127.0.0.1:{port}\n timeout connect 5s\n \
         timeout client 1h\n timeout server 1h\n server member 127.0.0.1:{member_port}\n"
    );
    fs::write(&file, config)?;
    start_relay(programs, HAPROXY, port, Command::new(&programs.haproxy).args(["-db", "-f"]).arg(file))
}

fn start_relay(programs: &Programs, name: &'static str, port: u16, command: &mut Command) -> anyhow::Result<Relay> {
    let process = spawn(command, &programs.folder.join(format!("{name}.log")))?;
    retry(|| connect(port)).with_context(|| format!("{name} does not serve"))?;
    Ok(Relay { name, port, socket: None, process })
}
