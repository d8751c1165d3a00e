//! A cluster whose sidecar reaches it through a relay, which can hold back and cut the links. To the sidecar, that is
//! how a crashed or a paused member looks.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::ops::Deref;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ringmaster_node::{ClientStats, SampleValue};
use ringmaster_sidecar::Loss;
use ringmaster_sidecar::frames::{Decoder, Kind};

use super::harness::{Client, until};
use super::sidecar_site::Site;
use crate::support::cluster::{Member, Shape};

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
    site: Site,
    links: Arc<Mutex<Vec<Arc<Link>>>>,
    closes: RefCell<BTreeMap<&'static str, u64>>,
}

impl Deref for FaultySite {
    type Target = Site;

    fn deref(&self) -> &Site {
        &self.site
    }
}

impl FaultySite {
    /// The Service leads to member 1.
    pub fn new(shape: Shape, port_of: fn(&Member) -> u16) -> Self {
        let links = Arc::default();
        let site = Site::with_relay(shape, port_of, |service| relay(service, Arc::clone(&links)));
        site.route_to(1);
        Self { site, links, closes: RefCell::default() }
    }

    /// A connection that a member has accepted.
    pub fn connect(&self) -> Client {
        let mut client = self.site.connect();
        assert_eq!(client.ask("PING"), "PONG");
        client
    }

    /// Holds one direction of all present links back.
    pub fn hold(&self, direction: Direction) -> Held {
        let links = std::mem::take(&mut *self.links.lock().unwrap());
        links.iter().for_each(|link| link.state.lock().unwrap().holds = Some(direction));
        Held(links, direction)
    }

    /// The reasons of the closes that the sidecar and the members have counted since the last call.
    pub fn take_closes(&self) -> Vec<&'static str> {
        let lost = self.sidecar.counters.lost.iter().map(|count| count.load(Ordering::SeqCst));
        let samples = self.cluster.members.iter().flat_map(|member| member.shared().samples());
        let refused = samples.flat_map(|sample| match sample.value {
            SampleValue::ByReason(counts) => counts,
            _ => Vec::new(),
        });
        let mut counts = BTreeMap::new();
        for (reason, count) in Loss::ALL.into_iter().zip(lost).chain(refused) {
            *counts.entry(reason).or_default() += count;
        }
        let earlier = self.closes.replace(counts.clone());
        counts.into_iter().filter(|(reason, count)| count > earlier.get(reason).unwrap_or(&0)).map(|it| it.0).collect()
    }
}

/// Listens on the returned port, leads each connection to `service`, and adds those of sessions to `links`.
fn relay(service: Arc<AtomicU16>, links: Arc<Mutex<Vec<Arc<Link>>>>) -> Arc<AtomicU16> {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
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
    Arc::new(port.into())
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
