//! A cluster whose sidecar reaches it through a relay, which can hold back and cut the links. To the sidecar, that is
//! how a crashed or a paused member looks.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ringmaster_node::{ClientStats, SampleValue};
use ringmaster_ring::ShardId;
use ringmaster_sidecar::Loss;
use ringmaster_sidecar::frames::{Decoder, Kind};
use ringmaster_testkit::sidecar::Sidecar;

use super::harness::{Client, until};
use crate::support::cluster::{InProcessCluster, Member, Shape};

/// How long to wait for output that a blocked request never causes.
const REPLY_PATIENCE: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Requests,
    Replies,
}

/// One link of the sidecar.
pub struct Link {
    sidecar: TcpStream,
    member: TcpStream,
    state: Mutex<LinkState>,
}

#[derive(Default)]
struct LinkState {
    holds: Option<Direction>,
    held: Vec<u8>,
    /// The member has sent `Data` since the link began to hold its output back.
    has_replied: bool,
}

pub struct FaultySite {
    pub sidecar: Sidecar,
    pub cluster: InProcessCluster,
    links: Arc<Mutex<Vec<Arc<Link>>>>,
    service: Arc<AtomicU16>,
    port_of: fn(&Member) -> u16,
}

impl FaultySite {
    pub fn new(shape: Shape, port_of: fn(&Member) -> u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let site = Self {
            sidecar: Sidecar::start(move || Some(port), None),
            cluster: InProcessCluster::new("faults", shape),
            links: Arc::default(),
            service: Arc::default(),
            port_of,
        };
        site.route_to(1);
        let links = Arc::clone(&site.links);
        let service = Arc::clone(&site.service);
        std::thread::spawn(move || {
            for sidecar in listener.incoming().flatten() {
                let Ok(member) = TcpStream::connect(("127.0.0.1", service.load(Ordering::SeqCst))) else { continue };
                let mut greeting = [0; 64];
                let is_watch = sidecar.peek(&mut greeting).is_ok() && greeting.windows(5).any(|word| word == b"watch");
                let mut links = links.lock().unwrap();
                let link = Link::start(sidecar, member);
                links.extend((!is_watch).then_some(link));
            }
        });
        assert_eq!(site.direct().ask("DEL a b"), "0");
        site
    }

    /// Leads new links to this member.
    pub fn route_to(&self, member: usize) {
        self.service.store((self.port_of)(&self.cluster.members[member - 1]), Ordering::SeqCst);
    }

    /// A connection that a member has accepted.
    pub fn connect(&self) -> Client {
        let mut client = Client::connect(self.sidecar.port);
        assert_eq!(client.ask("PING"), "PONG");
        client
    }

    pub fn direct(&self) -> Client {
        Client::connect(self.cluster.primary_of(ShardId(0)).proxy_port())
    }

    /// Holds one direction of all present links back.
    pub fn hold(&self, direction: Direction) -> Held {
        let links = std::mem::take(&mut *self.links.lock().unwrap());
        links.iter().for_each(|link| link.state.lock().unwrap().holds = Some(direction));
        Held(links, direction)
    }

    /// The reasons of all closes that the sidecar and the members have counted.
    pub fn closes(&self) -> Vec<&'static str> {
        let lost = self.sidecar.counters.lost.iter().map(|count| count.load(Ordering::SeqCst));
        let samples = self.cluster.members.iter().flat_map(|member| member.shared().samples());
        let refused = samples.flat_map(|sample| match sample.value {
            SampleValue::ByReason(counts) => counts,
            _ => Vec::new(),
        });
        let counts = Loss::ALL.into_iter().zip(lost).chain(refused);
        counts.flat_map(|(reason, count)| std::iter::repeat_n(reason, count as usize)).collect()
    }
}

/// Links of which one direction is held back.
pub struct Held(Vec<Arc<Link>>, Direction);

impl Held {
    /// Waits until a request was held back, or until a member has replied or blocked.
    pub fn until_lost(&self) {
        let any = |holds: fn(&LinkState) -> bool| self.0.iter().any(|link| holds(&link.state.lock().unwrap()));
        let began = Instant::now();
        until("something is held back", || match self.1 {
            Direction::Requests => any(|state| !state.held.is_empty()),
            Direction::Replies => any(|state| state.has_replied) || began.elapsed() > REPLY_PATIENCE,
        });
    }

    /// Ends the links for the sidecar. Their members notice nothing until this value is dropped.
    pub fn cut(&self) {
        self.0.iter().for_each(|link| drop(link.sidecar.shutdown(Shutdown::Both)));
    }

    /// Delivers the held requests, as if their members had been paused, and waits until the members end the links.
    pub fn deliver_late(self) {
        for link in self.0.iter().filter(|link| !link.state.lock().unwrap().held.is_empty()) {
            drop((&link.member).write_all(&link.state.lock().unwrap().held));
            drop(link.member.shutdown(Shutdown::Write));
            until("the member has ended the link", || Arc::strong_count(link) == 1);
        }
    }
}

impl Link {
    fn start(sidecar: TcpStream, member: TcpStream) -> Arc<Self> {
        [&sidecar, &member].iter().for_each(|stream| stream.set_nodelay(true).unwrap());
        let link = Arc::new(Self { sidecar, member, state: Mutex::default() });
        for direction in [Direction::Requests, Direction::Replies] {
            let link = Arc::clone(&link);
            std::thread::spawn(move || link.copy(direction));
        }
        link
    }

    fn copy(&self, direction: Direction) {
        let (mut from, mut to) = if direction == Direction::Requests {
            (&self.sidecar, &self.member)
        } else {
            (&self.member, &self.sidecar)
        };
        let mut buffer = vec![0; 64 << 10];
        let mut decoder = Decoder::default();
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            let bytes = &buffer[..count];
            let mut state = self.state.lock().unwrap();
            let is_held = state.holds == Some(direction);
            if direction == Direction::Replies {
                let fed = decoder.feed(bytes, |kind, _| {
                    state.has_replied |= is_held && kind == Kind::Data;
                    Ok(())
                });
                fed.unwrap();
            } else if is_held {
                state.held.extend_from_slice(bytes);
            }
            drop(state);
            if !is_held {
                drop(to.write_all(bytes));
            }
        }
        if self.state.lock().unwrap().holds.is_none() {
            drop(to.shutdown(Shutdown::Write));
        }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.0.iter().for_each(|link| drop(link.member.shutdown(Shutdown::Both)));
    }
}
