//! Clients that behave like Redis Cluster clients: each request goes to the member that last served its slot, and
//! follows MOVED redirects.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use ringmaster_ring::{SLOT_COUNT, Slot};

use crate::support::cluster::TIMEOUT;

/// A cluster client, which remembers the member that last served each slot.
pub struct Client {
    connections: BTreeMap<u16, BufReader<TcpStream>>,
    port_of_slot: Vec<u16>,
    /// For each slot, whether a member has answered a request for it.
    was_served: Vec<bool>,
    /// How often a member that had served a slot redirected this client.
    pub moved: u64,
}

/// Why a request failed.
#[derive(Debug)]
pub enum RequestError {
    /// The connection broke, so it is unknown whether the request was executed.
    Disconnected,
    Error(String),
}

impl Client {
    /// Creates a client whose seed member listens on `port`.
    pub fn new(port: u16) -> Self {
        let slots = usize::from(SLOT_COUNT);
        Self { connections: BTreeMap::new(), port_of_slot: vec![port; slots], was_served: vec![false; slots], moved: 0 }
    }

    /// Sends a request whose first argument is its key, and follows redirections.
    pub fn ask<S: AsRef<str> + std::fmt::Debug>(&mut self, words: &[S]) -> Result<String, RequestError> {
        let slot = usize::from(Slot::of_key(words[1].as_ref().as_bytes()).number());
        let began = Instant::now();
        loop {
            let port = self.port_of_slot[slot];
            let reply = self.ask_at(port, words).inspect_err(|_| drop(self.connections.remove(&port)));
            let reply = reply.map_err(|_| RequestError::Disconnected)?;
            match reply.strip_prefix("-MOVED ") {
                Some(moved) => {
                    self.moved += u64::from(std::mem::take(&mut self.was_served[slot]));
                    self.port_of_slot[slot] = moved.rsplit(':').next().unwrap().parse().unwrap();
                    assert!(began.elapsed() < TIMEOUT, "{words:?} is sent around");
                }
                None if reply.starts_with('-') => return Err(RequestError::Error(reply)),
                None => {
                    self.was_served[slot] = true;
                    return Ok(reply);
                }
            }
        }
    }

    /// Sends FLUSHALL to the member on `port`.
    pub fn flush(&mut self, port: u16) {
        assert_eq!(self.ask_at(port, &["FLUSHALL"]).unwrap(), "+OK");
    }

    /// Routes the next request for the slot of `key` to `port`.
    pub fn route_to(&mut self, key: &str, port: u16) {
        self.port_of_slot[usize::from(Slot::of_key(key.as_bytes()).number())] = port;
    }

    /// Returns the reply's first line, or the contents of a bulk string.
    fn ask_at<S: AsRef<str>>(&mut self, port: u16, words: &[S]) -> std::io::Result<String> {
        let connection = match self.connections.entry(port) {
            std::collections::btree_map::Entry::Occupied(known) => known.into_mut(),
            std::collections::btree_map::Entry::Vacant(entry) => {
                let stream = TcpStream::connect(("127.0.0.1", port))?;
                stream.set_nodelay(true)?;
                stream.set_read_timeout(Some(TIMEOUT))?;
                entry.insert(BufReader::new(stream))
            }
        };
        let words = words.iter().map(AsRef::as_ref);
        let words: Vec<String> = words.map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
        connection.get_mut().write_all(format!("*{}\r\n{}", words.len(), words.concat()).as_bytes())?;
        let mut line = String::new();
        if connection.read_line(&mut line)? == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        let line = line.trim_end().to_owned();
        let Some(length) = line.strip_prefix('$').and_then(|length| length.parse::<usize>().ok()) else {
            return Ok(line);
        };
        let mut text = vec![0; length + 2];
        connection.read_exact(&mut text)?;
        text.truncate(length);
        Ok(String::from_utf8(text).unwrap())
    }
}

/// A writer's record of its increments.
#[derive(Debug, Default)]
pub struct Ledger {
    /// For each key, the number of acknowledged increments, and the number whose outcome is unknown.
    counters: BTreeMap<String, (u64, u64)>,
    /// Replies that no client should see.
    errors: Vec<String>,
    pub slowest: Duration,
}

impl Ledger {
    /// How many requests got no reply.
    pub fn unanswered(&self) -> u64 {
        self.counters.values().map(|(_, unknown)| unknown).sum()
    }
}

/// Clients that each increment their own counters, spread over the slots, until they are stopped.
pub struct Writers {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Ledger>>,
}

impl Writers {
    pub fn start(ports: &[u16], clients: usize, keys: usize) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let threads = (0..clients).map(|client| {
            let stop = Arc::clone(&stop);
            let ports = ports.to_vec();
            std::thread::spawn(move || write_until(&stop, &ports, client, keys))
        });
        Self { threads: threads.collect(), stop }
    }

    pub fn stop(self) -> Vec<Ledger> {
        self.stop.store(true, Ordering::Relaxed);
        self.threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    }
}

fn write_until(stop: &AtomicBool, ports: &[u16], client: usize, keys: usize) -> Ledger {
    let mut ledger = Ledger::default();
    let mut connection = Client::new(ports[0]);
    let names: Vec<String> = (0..keys).map(|key| format!("counter-{client}-{key}")).collect();
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let key = &names[number * 7 % keys];
        let began = Instant::now();
        let counter = ledger.counters.entry(key.clone()).or_default();
        match connection.ask(&["INCR", key]) {
            Ok(reply) => {
                counter.0 += 1;
                let count = reply.trim_start_matches(':').parse::<u64>().unwrap();
                let least = counter.0;
                if count < least {
                    ledger.errors.push(format!("{key} was {count} after {least} increments"));
                }
            }
            Err(RequestError::Disconnected) => {
                counter.1 += 1;
                connection.route_to(key, ports[number % ports.len()]);
            }
            Err(RequestError::Error(error)) => ledger.errors.push(error),
        }
        ledger.slowest = ledger.slowest.max(began.elapsed());
    }
    ledger
}

/// Compares the stored counters with the writers' ledgers. Returns the number of acknowledged increments.
pub fn check(ledgers: &[Ledger], ports: &[u16]) -> u64 {
    let mut client = Client::new(ports[0]);
    let mut acknowledged = 0;
    for ledger in ledgers {
        assert_eq!(ledger.errors, Vec::<String>::new());
        for (key, (known, unknown)) in &ledger.counters {
            let stored = match client.ask(&["GET", key]).unwrap().as_str() {
                "$-1" => 0,
                text => text.parse::<u64>().unwrap(),
            };
            assert!(
                (*known..=known + unknown).contains(&stored),
                "{key} is {stored}: {known} were acknowledged, and {unknown} not"
            );
            acknowledged += known;
        }
    }
    acknowledged
}

/// Clients that each write long values to one key, as fast as they can, until they are stopped.
pub struct Flood {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<(String, u64)>>,
}

impl Flood {
    /// Starts one client for each key.
    pub fn start(port: u16, keys: impl Iterator<Item = String>, bytes: usize) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let threads = keys.map(|key| {
            let stop = Arc::clone(&stop);
            let rest = "x".repeat(bytes);
            std::thread::spawn(move || {
                let mut client = Client::new(port);
                let mut number = 0;
                while !stop.load(Ordering::Relaxed) {
                    number += 1;
                    assert_eq!(client.ask(&["SET", &key, &format!("{number} {rest}")]).unwrap(), "+OK");
                }
                (key, number)
            })
        });
        Self { threads: threads.collect(), stop }
    }

    /// Stops the clients, and checks that each key has the last value that was written.
    pub fn stop(self, port: u16) {
        self.stop.store(true, Ordering::Relaxed);
        let mut client = Client::new(port);
        for thread in self.threads {
            let (key, number) = thread.join().unwrap();
            let value = client.ask(&["GET", &key]).unwrap();
            assert!(value.starts_with(&format!("{number} ")), "{key} has {value:.20}, and not value {number}");
        }
    }
}
