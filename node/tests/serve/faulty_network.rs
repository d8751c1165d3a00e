//! A cluster whose sidecar reaches it through a relay, which can hold back and cut the trunks. To the sidecar, that is
//! how a crashed or a paused member looks.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::ops::Deref;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, RwLock, RwLockWriteGuard};
use std::time::{Duration, Instant};

use ringmaster_node::{ClientStats, SampleValue};
use ringmaster_sidecar::Loss;
use ringmaster_sidecar::frames::{Decoder, Kind, number};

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

/// One trunk of the sidecar.
pub struct Trunk {
    sidecar: TcpStream,
    member: TcpStream,
    state: Mutex<TrunkState>,
}

#[derive(Default)]
struct TrunkState {
    holds: Option<Direction>,
    held: Vec<u8>,
    /// The tunnels with held requests that the member has not closed.
    waiting: BTreeSet<u64>,
    /// The member has sent `Data` on a link since the trunk began to hold its output back.
    has_replied: bool,
}

pub struct FaultySite {
    site: Site,
    trunks: Arc<Mutex<Vec<Arc<Trunk>>>>,
    pause: Arc<RwLock<()>>,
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
        let trunks = Arc::default();
        let pause = Arc::default();
        let site = Site::with_relays(shape, port_of, |member| relay(member, Arc::clone(&trunks), Arc::clone(&pause)));
        site.route_to(1);
        Self { site, trunks, pause, closes: RefCell::default() }
    }

    /// A connection that a member has accepted.
    pub fn connect(&self) -> Client {
        let mut client = self.site.connect();
        assert_eq!(client.ask("PING"), "PONG");
        client
    }

    /// Holds one direction of all present trunks back.
    pub fn hold(&self, direction: Direction) -> Held {
        let trunks = std::mem::take(&mut *self.trunks.lock().unwrap());
        trunks.iter().for_each(|trunk| trunk.state.lock().unwrap().holds = Some(direction));
        Held(trunks, direction)
    }

    /// Stops all trunks, as a paused sidecar would, until the result is dropped.
    pub fn pause(&self) -> RwLockWriteGuard<'_, ()> {
        self.pause.write().unwrap()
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

/// Listens on the returned port, leads each trunk to the port `member`, and adds it to `trunks`.
fn relay(member: u16, trunks: Arc<Mutex<Vec<Arc<Trunk>>>>, pause: Arc<RwLock<()>>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for sidecar in listener.incoming().flatten() {
            let Ok(mut member) = TcpStream::connect(("127.0.0.1", member)) else { continue };
            let mut greeting = String::new();
            drop(BufReader::new(&sidecar).read_line(&mut greeting));
            let mut trunks = trunks.lock().unwrap();
            drop(member.write_all(greeting.as_bytes()));
            trunks.push(Trunk::start(sidecar, member, &pause));
        }
    });
    port
}

/// Trunks of which one direction is held back.
pub struct Held(Vec<Arc<Trunk>>, Direction);

impl Held {
    /// Waits until a request was held back, or until a member has replied or blocked.
    pub fn until_lost(&self) {
        let any = |holds: fn(&TrunkState) -> bool| self.0.iter().any(|trunk| holds(&trunk.state.lock().unwrap()));
        let began = Instant::now();
        until("something is held back", || match self.1 {
            Direction::Requests => any(|state| !state.waiting.is_empty()),
            Direction::Replies => any(|state| state.has_replied) || began.elapsed() > REPLY_PATIENCE,
        });
    }

    /// Ends the trunks for the sidecar. Their members notice nothing until this value is dropped.
    pub fn cut(&self) {
        self.0.iter().for_each(|trunk| drop(trunk.sidecar.shutdown(Shutdown::Both)));
    }

    /// Delivers the held requests, as if their members had been paused, and waits until the members end their links.
    pub fn deliver_late(self) {
        for trunk in &self.0 {
            let mut late = std::mem::take(&mut trunk.state.lock().unwrap().held);
            for tunnel in &trunk.state.lock().unwrap().waiting {
                Kind::Select.encode(&tunnel.to_be_bytes(), &mut late);
                Kind::Credit.encode(&i64::MAX.to_be_bytes(), &mut late);
                Kind::Finish.encode(&[], &mut late);
            }
            drop((&trunk.member).write_all(&late));
            let has_ended = || trunk.state.lock().unwrap().waiting.is_empty() || Arc::strong_count(trunk) == 1;
            until("the member has ended the links", has_ended);
        }
    }
}

impl Trunk {
    fn start(sidecar: TcpStream, member: TcpStream, pause: &Arc<RwLock<()>>) -> Arc<Self> {
        [&sidecar, &member].iter().for_each(|stream| stream.set_nodelay(true).unwrap());
        let trunk = Arc::new(Self { sidecar, member, state: Mutex::default() });
        for direction in [Direction::Requests, Direction::Replies] {
            let trunk = Arc::clone(&trunk);
            let pause = Arc::clone(pause);
            std::thread::spawn(move || trunk.copy(direction, &pause));
        }
        trunk
    }

    fn copy(&self, direction: Direction, pause: &RwLock<()>) {
        let (mut from, mut to) = if direction == Direction::Requests {
            (&self.sidecar, &self.member)
        } else {
            (&self.member, &self.sidecar)
        };
        let mut buffer = vec![0; 64 << 10];
        let mut decoder = Decoder::default();
        let mut links = BTreeMap::<u64, Decoder>::new();
        let mut tunnel = 0;
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            drop(pause.read());
            let bytes = &buffer[..count];
            let mut state = self.state.lock().unwrap();
            let is_held = state.holds == Some(direction);
            let fed = decoder.feed(bytes, |kind, payload| {
                match (kind, direction) {
                    (Kind::Open | Kind::Select, _) => tunnel = number(payload)?,
                    // A watch does not end with its input.
                    (Kind::Data, Direction::Requests) if payload.windows(7).any(|word| word == b" watch ") => {}
                    (Kind::Data, Direction::Requests) if is_held => _ = state.waiting.insert(tunnel),
                    (Kind::End, Direction::Replies) => _ = state.waiting.remove(&tunnel),
                    (Kind::Data, Direction::Replies) => links.entry(tunnel).or_default().feed(payload, |kind, _| {
                        state.has_replied |= is_held && kind == Kind::Data;
                        Ok(())
                    })?,
                    _ => {}
                }
                Ok(())
            });
            fed.unwrap();
            if is_held && direction == Direction::Requests {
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
        self.0.iter().for_each(|trunk| drop(trunk.member.shutdown(Shutdown::Both)));
    }
}
