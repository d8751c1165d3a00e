//! Abusive client workloads, for measuring how much they raise the latency of a well-behaved client.
//!
//! The server has one thread, which both clients share, and the memory of a 1 GiB pod. Each abusive workload runs until
//! it is stopped, and reconnects if the server closes its connection.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::load::{Load, Request};
use crate::servers::{Kind, MemoryLimit, Server};

/// The server's memory limit and eviction policy, as in a pod.
pub(crate) const MEMORY: MemoryLimit = MemoryLimit { max_bytes: 1 << 30, policy: "allkeys-lru" };
/// The measured client's requests per second, and its number of connections.
pub(crate) const RATE: u64 = 2_000;
pub(crate) const CONNECTIONS: usize = 20;
/// The measured client only writes, because keys that it would read may have been evicted.
pub(crate) const LOAD: Load = Load { keys: 100_000, ..Request::Set.load() };

const IDLE_CONNECTIONS: usize = 9_900;
const VALUE_BYTES: usize = 512 << 20;
const ENDLESS_SCRIPT: &str = "while true do end";
const COMMANDS_QUEUED: usize = 1_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Abuse {
    FullMemory,
    IdleConnections,
    NeverReads,
    HugeValue,
    LongTransaction,
    EndlessScript,
}

impl Abuse {
    pub(crate) const ALL: [Self; 6] = [
        Self::FullMemory,
        Self::IdleConnections,
        Self::NeverReads,
        Self::HugeValue,
        Self::LongTransaction,
        Self::EndlessScript,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::FullMemory => "writes into full memory",
            Self::IdleConnections => "9,900 connections that do nothing",
            Self::NeverReads => "a client that never reads",
            Self::HugeValue => "values of 512 MB",
            Self::LongTransaction => "MULTI with 1,000,000 commands",
            Self::EndlessScript => "a script that loops for ever",
        }
    }

    /// Whether other clients get replies at all. During an endless script, Valkey replies to no client for 5 s, and
    /// then to all with BUSY.
    pub(crate) fn is_measurable_on(self, kind: Kind) -> bool {
        self != Self::EndlessScript || !kind.is_competitor()
    }

    /// Puts the server into the state that this workload needs.
    pub(crate) fn prepare(self, server: &Server) -> anyhow::Result<()> {
        match self {
            Self::FullMemory => {
                let mut stream = connect(server.port)?;
                for number in 0..110_000 {
                    write_set(&mut stream, number, 10_000)?;
                    drain(&mut stream)?;
                }
            }
            Self::EndlessScript => drop(server.load_script(ENDLESS_SCRIPT)?),
            _ => {}
        }
        Ok(())
    }

    /// Runs this workload until `stop` is set.
    pub(crate) fn run(self, port: u16, stop: &AtomicBool) {
        let mut idle = Vec::new();
        while !stop.load(Ordering::Relaxed) {
            // Start again, whether the last run finished or failed.
            let outcome = self.run_once(port, stop, &mut idle);
            if outcome.is_err() {
                std::thread::sleep(Duration::from_millis(10));
            }
        }
    }

    fn run_once(self, port: u16, stop: &AtomicBool, idle: &mut Vec<TcpStream>) -> anyhow::Result<()> {
        let is_running = || !stop.load(Ordering::Relaxed);
        let mut stream = connect(port)?;
        match self {
            Self::FullMemory => {
                let mut number = 200_000;
                while is_running() {
                    write_set(&mut stream, number, 10_000)?;
                    drain(&mut stream)?;
                    number += 1;
                }
            }
            Self::IdleConnections => {
                while is_running() {
                    if idle.len() < IDLE_CONNECTIONS {
                        idle.push(connect(port)?);
                    } else {
                        std::thread::sleep(Duration::from_millis(10));
                    }
                }
            }
            Self::NeverReads => {
                write_set(&mut stream, 0, 1 << 20)?;
                while is_running() {
                    write_all(&mut stream, b"GET abuse:0\r\n", stop)?;
                }
            }
            Self::HugeValue => {
                stream.write_all(format!("*3\r\n$3\r\nSET\r\n$7\r\nabuse:0\r\n${VALUE_BYTES}\r\n").as_bytes())?;
                let chunk = vec![b'v'; 1 << 20];
                for _ in 0..VALUE_BYTES / chunk.len() {
                    write_all(&mut stream, &chunk, stop)?;
                }
                write_all(&mut stream, b"\r\n", stop)?;
                await_reply(&mut stream, stop)?;
            }
            Self::LongTransaction => {
                let chunk = b"*2\r\n$4\r\nINCR\r\n$5\r\nabuse\r\n".repeat(1_000);
                stream.write_all(b"MULTI\r\n")?;
                for _ in 0..COMMANDS_QUEUED / 1_000 {
                    write_all(&mut stream, &chunk, stop)?;
                    drain(&mut stream)?;
                }
                write_all(&mut stream, b"EXEC\r\n", stop)?;
                await_reply(&mut stream, stop)?;
            }
            Self::EndlessScript => {
                stream.write_all(format!("EVAL \"{ENDLESS_SCRIPT}\" 0\r\n").as_bytes())?;
                await_reply(&mut stream, stop)?;
            }
        }
        Ok(())
    }
}

fn connect(port: u16) -> anyhow::Result<TcpStream> {
    let stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(Duration::from_millis(20)))?;
    stream.set_write_timeout(Some(Duration::from_millis(20)))?;
    Ok(stream)
}

fn write_set(stream: &mut TcpStream, number: u32, value_bytes: usize) -> anyhow::Result<()> {
    let key = format!("abuse:{number}");
    let mut request = format!("*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n${value_bytes}\r\n", key.len()).into_bytes();
    request.resize(request.len() + value_bytes, b'v');
    request.extend_from_slice(b"\r\n");
    Ok(write_all(stream, &request, &AtomicBool::new(false))?)
}

/// Writes all bytes, retrying after timeouts until `stop` is set.
fn write_all(stream: &mut TcpStream, mut rest: &[u8], stop: &AtomicBool) -> std::io::Result<()> {
    while !rest.is_empty() {
        match stream.write(rest) {
            Ok(count) => rest = rest.get(count..).unwrap_or_default(),
            Err(error) if is_timeout(&error) && !stop.load(Ordering::Relaxed) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Discards the replies that have arrived, without blocking.
fn drain(stream: &mut TcpStream) -> anyhow::Result<()> {
    stream.set_nonblocking(true)?;
    let mut buffer = [0; 64 << 10];
    let drained = loop {
        match stream.read(&mut buffer) {
            Ok(0) => break Err(ErrorKind::UnexpectedEof.into()),
            Ok(_) => {}
            Err(error) if is_timeout(&error) => break Ok(()),
            Err(error) => break Err(error),
        }
    };
    stream.set_nonblocking(false)?;
    Ok(drained?)
}

/// Waits for the first byte of a reply, then discards all input that has arrived.
fn await_reply(stream: &mut TcpStream, stop: &AtomicBool) -> anyhow::Result<()> {
    let mut first = [0; 1];
    while !stop.load(Ordering::Relaxed) {
        match stream.read(&mut first) {
            Ok(0) => return Err(std::io::Error::from(ErrorKind::UnexpectedEof).into()),
            Ok(_) => return drain(stream),
            Err(error) if is_timeout(&error) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

fn is_timeout(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut)
}
