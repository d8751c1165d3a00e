//! The load generator. One thread sends requests on several connections, in a closed or an open loop, and checks every
//! reply.
//!
//! In a closed loop, a connection sends its next batch once the previous one is fully answered. In an open loop,
//! requests are sent at fixed times, even if earlier ones are unanswered. Their latency counts from the scheduled time,
//! so that a stalled server cannot hide the stall by slowing the client down (Tene: "coordinated omission").

use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};

use crate::load::{ExpectedReply, Load, Protocol, append_command};

/// The run fails if the server sends no reply for this long.
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) struct Client {
    protocol: Protocol,
    epoll: std::os::fd::OwnedFd,
    connections: Vec<Connection>,
    /// State of the random number generator that picks the requests.
    random: u64,
    scratch: Vec<u8>,
}

struct Connection {
    stream: TcpStream,
    out: Vec<u8>,
    written: usize,
    input: Vec<u8>,
    pending: VecDeque<(ExpectedReply, Option<Instant>)>,
}

/// The requests that a closed loop sends.
pub(crate) trait Requests: Copy {
    /// Appends the request with this number to `out`, and returns the expected reply.
    fn append(self, protocol: Protocol, number: u64, out: &mut Vec<u8>) -> ExpectedReply;
}

impl Requests for Load {
    fn append(self, protocol: Protocol, number: u64, out: &mut Vec<u8>) -> ExpectedReply {
        self.encode(protocol, number, out)
    }
}

/// When a closed loop ends.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StopAfter {
    /// Stop sending after this long.
    Time(Duration),
    /// Send the requests numbered `0..count`, each once.
    Count(u64),
}

/// How many operations a closed loop completed, and how long it took.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LoopResult {
    pub(crate) operations: u64,
    pub(crate) elapsed: Duration,
}

impl Client {
    pub(crate) fn connect(port: u16, protocol: Protocol, connections: usize, seed: u64) -> anyhow::Result<Self> {
        Self::connect_to((Ipv4Addr::LOCALHOST, port).into(), protocol, connections, seed)
    }

    pub(crate) fn connect_to(
        at: SocketAddr,
        protocol: Protocol,
        connections: usize,
        seed: u64,
    ) -> anyhow::Result<Self> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let mut all = Vec::with_capacity(connections);
        for number in 0..connections {
            let stream = TcpStream::connect(at).context("cannot connect to the server")?;
            stream.set_nodelay(true)?;
            stream.set_nonblocking(true)?;
            let data = epoll::EventData::new_u64(number as u64);
            // Level-triggered, and for input only: requests usually fit the socket's send buffer.
            epoll::add(&epoll, &stream, data, epoll::EventFlags::IN)?;
            all.push(Connection { stream, out: Vec::new(), written: 0, input: Vec::new(), pending: VecDeque::new() });
        }
        Ok(Self { protocol, epoll, connections: all, random: seed | 1, scratch: vec![0; 256 << 10] })
    }

    /// Sends `AUTH` on every connection. The replies are checked when the next load runs.
    pub(crate) fn authenticate(&mut self, user: &str, password: &str) -> anyhow::Result<()> {
        self.connections.iter_mut().try_for_each(|connection| {
            append_command(&mut connection.out, &[b"AUTH", user.as_bytes(), password.as_bytes()]);
            connection.pending.push_back((ExpectedReply::Exactly(b"+OK\r\n"), None));
            connection.write()
        })
    }

    /// Sends batches of `depth` requests on every connection until `stop_after` is reached, then waits for the last
    /// reply.
    pub(crate) fn closed_loop(
        &mut self,
        requests: impl Requests,
        depth: usize,
        stop_after: StopAfter,
    ) -> anyhow::Result<LoopResult> {
        let began = Instant::now();
        let mut operations = 0;
        let mut next = 0;
        let mut is_sending = true;
        let mut active: Vec<usize> = (0..self.connections.len()).collect();
        let mut last_reply_at = Instant::now();
        loop {
            is_sending &= !matches!(stop_after, StopAfter::Time(duration) if began.elapsed() >= duration);
            for &at in &active {
                let connection = self.connections.get_mut(at).context("no such connection")?;
                for _ in 0..if connection.pending.is_empty() { depth } else { 0 } {
                    is_sending &= !matches!(stop_after, StopAfter::Count(count) if next >= count);
                    if !is_sending {
                        break;
                    }
                    let number = match stop_after {
                        StopAfter::Count(_) => next,
                        StopAfter::Time(_) => next_random(&mut self.random),
                    };
                    next += 1;
                    let expect = requests.append(self.protocol, number, &mut connection.out);
                    connection.pending.push_back((expect, None));
                }
                connection.write()?;
            }
            if !is_sending && self.connections.iter().all(|connection| connection.pending.is_empty()) {
                return Ok(LoopResult { operations, elapsed: began.elapsed() });
            }
            let (ready, answered) = self.read(Duration::from_millis(100), |_| {})?;
            active = ready;
            operations += answered;
            if answered > 0 {
                last_reply_at = Instant::now();
            } else {
                anyhow::ensure!(last_reply_at.elapsed() < REPLY_TIMEOUT, "the server does not answer");
                // Resume writing any batch that did not fit the socket's buffer.
                active = (0..self.connections.len()).collect();
            }
        }
    }

    /// Sends `rate` requests per second for `duration`, in batches of `depth`, round-robin over the connections.
    /// Returns the latencies in nanoseconds.
    pub(crate) fn open_loop(
        &mut self,
        load: Load,
        depth: u64,
        rate: u64,
        duration: Duration,
    ) -> anyhow::Result<Vec<u64>> {
        // The kernel would otherwise end each wait up to 50 µs late.
        rustix::thread::set_current_timer_slack(Some(NonZeroU64::MIN))?;
        let began = Instant::now();
        let total = (rate * u64::try_from(duration.as_millis())? / 1_000).next_multiple_of(depth);
        let due_at = |number: u64| began + Duration::from_nanos(number.saturating_mul(1_000_000_000) / rate.max(1));
        let mut latencies = Vec::with_capacity(usize::try_from(total)?);
        let mut sent = 0;
        while (latencies.len() as u64) < total {
            let now = Instant::now();
            while sent < total && due_at(sent) <= now {
                let at = usize::try_from(sent / depth)? % self.connections.len();
                let connection = self.connections.get_mut(at).context("no such connection")?;
                for _ in 0..depth {
                    let expect = load.encode(self.protocol, next_random(&mut self.random), &mut connection.out);
                    connection.pending.push_back((expect, Some(due_at(sent))));
                }
                connection.write()?;
                sent += depth;
            }
            let wait =
                if sent < total { due_at(sent).saturating_duration_since(Instant::now()) } else { REPLY_TIMEOUT };
            // Use `poll`: epoll's timeout is in whole milliseconds, which would delay requests by up to that much.
            match poll(&mut [PollFd::new(&self.epoll, PollFlags::IN)], Some(&Timespec::try_from(wait)?)) {
                Ok(_) | Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
            self.read(Duration::ZERO, |due| {
                let latency = due.map_or(0, |due| due.elapsed().as_nanos());
                latencies.push(u64::try_from(latency).unwrap_or(u64::MAX));
            })?;
            anyhow::ensure!(
                began.elapsed() < duration + REPLY_TIMEOUT,
                "the server cannot keep up with {rate} a second"
            );
        }
        Ok(latencies)
    }

    /// Waits for input and checks the replies in it. Returns the connections that had input, and the number of replies.
    fn read(&mut self, wait: Duration, mut on_reply: impl FnMut(Option<Instant>)) -> anyhow::Result<(Vec<usize>, u64)> {
        let timeout = Timespec::try_from(wait)?;
        let mut events = Vec::with_capacity(self.connections.len());
        match epoll::wait(&self.epoll, rustix::buffer::spare_capacity(&mut events), Some(&timeout)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        let mut ready = Vec::with_capacity(events.len());
        let mut count = 0;
        for event in &events {
            let at = usize::try_from(event.data.u64())?;
            let connection = self.connections.get_mut(at).context("no such connection")?;
            ready.push(at);
            match connection.stream.read(&mut self.scratch) {
                Ok(0) => anyhow::bail!("the server closed a connection"),
                Ok(read) => connection.input.extend_from_slice(self.scratch.get(..read).unwrap_or_default()),
                Err(error) if error.kind() == ErrorKind::WouldBlock => continue,
                Err(error) => return Err(error.into()),
            }
            let mut consumed = 0;
            while let Some((expect, due)) = connection.pending.front() {
                let rest = connection.input.get(consumed..).unwrap_or_default();
                let Some(len) = (if rest.is_empty() { None } else { expect.check(self.protocol, rest)? }) else {
                    break;
                };
                consumed += len;
                on_reply(*due);
                count += 1;
                connection.pending.pop_front();
            }
            connection.input.drain(..consumed);
        }
        Ok((ready, count))
    }
}

impl Connection {
    fn write(&mut self) -> anyhow::Result<()> {
        while let Some(rest) = self.out.get(self.written..).filter(|rest| !rest.is_empty()) {
            match self.stream.write(rest) {
                Ok(count) => self.written += count,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
        self.out.clear();
        self.written = 0;
        Ok(())
    }
}

/// xorshift64.
fn next_random(state: &mut u64) -> u64 {
    *state ^= *state << 13;
    *state ^= *state >> 7;
    *state ^= *state << 17;
    *state >> 8
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::Request;
    use std::net::TcpListener;

    /// Starts a server that pauses after each read, then replies +OK to every SET in it. Returns its port.
    fn serve(pause: Duration) -> u16 {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut buf = [0; 4096];
            let mut lines = 0;
            while let Ok(count @ 1..) = stream.read(&mut buf) {
                std::thread::sleep(pause);
                lines += buf[..count].windows(4).filter(|window| window == b"SET\r").count();
                for _ in 0..lines {
                    stream.write_all(b"+OK\r\n").unwrap();
                }
                lines = 0;
            }
        });
        port
    }

    #[test]
    fn a_stall_adds_latency_to_all_requests_due_during_it() {
        let pause = Duration::from_millis(50);
        let mut client = Client::connect(serve(pause), Protocol::Resp, 1, 1).unwrap();
        let latencies = client.open_loop(Request::Set.load(), 1, 200, Duration::from_millis(300)).unwrap();
        assert_eq!(latencies.len(), 60);
        let over = latencies.iter().filter(|ns| **ns >= 40_000_000).count();
        assert!(over > 10, "{over} of 60 waited for most of a pause");
    }

    #[test]
    fn a_closed_loop_sends_each_numbered_request_once() {
        let mut client = Client::connect(serve(Duration::ZERO), Protocol::Resp, 1, 1).unwrap();
        let result = client.closed_loop(Request::Set.load(), 3, StopAfter::Count(10)).unwrap();
        assert_eq!(result.operations, 10);
    }
}
