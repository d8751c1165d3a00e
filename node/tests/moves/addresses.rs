//! Replaces all members of a shard, twice, while clients know only three stable addresses. A relay stands in for each
//! address's Service: it routes new connections to the member that the ring assigns to the address, and leaves open
//! connections alone.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::time::{Duration, Instant};

use ringmaster_ring::{
    AddressTarget, Command, Holder, MemberId, Ring, ShardChange, ShardId, StableAddress, StableAddressTable,
};

use crate::support::cluster::{Cluster, PATIENCE, SHAPE, Shape};
use crate::support::ports::free_port;

const SHARD: ShardId = ShardId(0);
const PLACES: u16 = 3;
/// Jedis and Lettuce give up after this many redirects of one request.
const REDIRECTIONS_MAX: usize = 5;
/// How long a retired member redirects clients before it exits.
const LINGER: Duration = Duration::from_millis(300);

fn host(place: u16) -> String {
    format!("127.0.1.{}", place + 1)
}

/// Listens on an address, and relays each new connection to the port that `target` holds at that moment.
fn relay(host: &str, port: u16, target: Arc<AtomicU16>) {
    let listener = TcpListener::bind((host, port)).unwrap();
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            // If the member is not listening, drop the client's connection.
            let Ok(member) = TcpStream::connect(("127.0.0.1", target.load(Ordering::Relaxed))) else { continue };
            for stream in [&client, &member] {
                stream.set_nodelay(true).unwrap();
            }
            let back = (member.try_clone().unwrap(), client.try_clone().unwrap());
            for (mut from, mut to) in [(client, member), back] {
                std::thread::spawn(move || {
                    let _ended = std::io::copy(&mut from, &mut to);
                    let _gone = to.shutdown(Shutdown::Write);
                });
            }
        }
    });
}

/// A cluster client that never refreshes the topology, like Lettuce with its default settings.
struct Client {
    connections: BTreeMap<String, BufReader<TcpStream>>,
    known: String,
    /// Whether a request starts at the address of the last redirect, as in most clients. Lettuce always starts at its
    /// original address.
    remembers: bool,
}

impl Client {
    fn ask(&mut self, words: &[&str]) -> Result<String, String> {
        let mut address = self.known.clone();
        let mut way = Vec::new();
        for _ in 0..=REDIRECTIONS_MAX {
            // Try twice, because a closed connection is only noticed at its next use.
            let reply = self.ask_at(&address, words).or_else(|_| self.ask_at(&address, words));
            let reply = reply.map_err(|error| format!("{address}: {error}"))?;
            let Some(moved) = reply.strip_prefix("-MOVED ") else { return Ok(reply) };
            moved.split(' ').next_back().unwrap().clone_into(&mut address);
            way.push(address.clone());
            if self.remembers {
                self.known.clone_from(&address);
            }
        }
        Err(format!("sent around: {way:?}"))
    }

    fn ask_at(&mut self, address: &str, words: &[&str]) -> std::io::Result<String> {
        let mut connection = match self.connections.remove(address) {
            Some(connection) => connection,
            None => {
                let stream = TcpStream::connect(address)?;
                stream.set_nodelay(true)?;
                stream.set_read_timeout(Some(PATIENCE))?;
                BufReader::new(stream)
            }
        };
        connection.get_mut().write_all(format!("{}\r\n", words.join(" ")).as_bytes())?;
        let mut line = String::new();
        if connection.read_line(&mut line)? == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        self.connections.insert(address.to_owned(), connection);
        Ok(line.trim_end().to_owned())
    }
}

/// The number of answered requests and the longest latency, or the reason why a request failed.
type Served = Result<(usize, Duration), String>;

/// Writes keys in a loop until `stop` is set.
fn write_until(stop: &AtomicBool, address: String, name: usize) -> Served {
    let mut client = Client { connections: BTreeMap::new(), known: address, remembers: name.is_multiple_of(2) };
    let (mut count, mut longest) = (0, Duration::ZERO);
    while !stop.load(Ordering::Relaxed) {
        let (key, began) = (format!("{name}-{}", count % 100), Instant::now());
        assert_eq!(client.ask(&["SET", &key, "value"])?, "+OK");
        longest = longest.max(began.elapsed());
        count += 1;
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok((count, longest))
}

/// The stable addresses, and the operator's handling of them.
struct Addresses {
    targets: Vec<Arc<AtomicU16>>,
    /// Whether unassigned addresses route to the guest port, which tells a member that the client used such an address.
    know_guests: bool,
}

impl Addresses {
    /// Routes each address to the member that the ring assigns to it, or else to the primary.
    fn lead(&self, cluster: &Cluster) {
        for (place, target) in (0..).zip(&self.targets) {
            let AddressTarget { member, is_fallback: stands_in } =
                cluster.ring().address_target(SHARD, StableAddress(place)).unwrap();
            let member = cluster.members.iter().find(|known| known.id == member).unwrap();
            let port = if stands_in && self.know_guests { member.guest_port } else { member.port() };
            target.store(port, Ordering::Relaxed);
        }
    }

    fn replace(&self, cluster: &mut Cluster, member: MemberId) {
        let spare = cluster.start_spare(member);
        self.lead(cluster);
        if cluster.ring().is_primary(member) {
            let takes_over = |ring: &Ring| ring.is_primary(spare);
            cluster.insist("the spare takes over", takes_over, |ring| {
                let to = Holder { member: spare, boot: ring.members[&spare].boot().unwrap() };
                Command::on_shard(ring, SHARD, ShardChange::Handover { to }).unwrap()
            });
            cluster.until("the spare serves", |ring| ring.shards[&SHARD].pending_from.is_none());
        }
        cluster.until("its vote has moved", |ring| {
            ring.members[&member].voter().is_none_or(|voter| !ring.voters.contains(&voter))
        });
        let is_retired = |ring: &Ring| !ring.members[&member].is_active();
        cluster.insist("the member is retired", is_retired, |ring| {
            let if_version = ring.members[&member].version;
            Command::Retire { member, if_version }
        });
        self.lead(cluster);
        std::thread::sleep(LINGER);
        cluster.members.iter_mut().find(|known| known.id == member).unwrap().kill();
    }
}

/// Replaces all members `times` times, while two clients use each address. Without the members' shared secret, a former
/// primary redirects immediately instead of forwarding.
fn replace_all(test: &'static str, times: usize, know_guests: bool, have_secret: bool) -> Vec<Served> {
    let mut cluster = Cluster::new(test, Shape { shards: 1, have_secret, ..SHAPE });
    cluster.until("both members are in sync", |ring| ring.shards[&SHARD].in_sync.len() == 2);
    let port = free_port();
    let addresses = Addresses { targets: (0..PLACES).map(|_| Arc::default()).collect(), know_guests };
    addresses.lead(&cluster);
    for (place, target) in (0..).zip(&addresses.targets) {
        relay(&host(place), port, Arc::clone(target));
    }
    let are_named = |ring: &Ring| !ring.places.addresses.hosts.is_empty();
    cluster.insist("clients are told of the addresses", are_named, |ring| {
        let hosts = BTreeMap::from([(SHARD, (0..PLACES).map(host).collect())]);
        let addresses = StableAddressTable { port, hosts, names: String::new() };
        Command::NamePlaces { if_version: ring.places.version, addresses }
    });
    // A member that does not have the stable addresses yet would redirect a client to a pod's own address, which is not
    // stable.
    cluster.until("every member knows the addresses", |_| {
        cluster.members.iter().all(|member| member.control.view().ring().is_some_and(|ring| are_named(&ring)))
    });
    let stop = Arc::new(AtomicBool::new(false));
    let clients = (0..PLACES).flat_map(|place| [host(place), host(place)]).enumerate();
    let writers: Vec<_> = clients
        .map(|(name, host)| {
            let stop = Arc::clone(&stop);
            std::thread::spawn(move || write_until(&stop, format!("{host}:{port}"), name))
        })
        .collect();
    let present = |cluster: &Cluster| cluster.ring().members_of(SHARD).map(|(id, _)| id).collect::<Vec<_>>();
    let founders = present(&cluster);
    for _ in 0..times {
        for member in present(&cluster) {
            addresses.replace(&mut cluster, member);
        }
    }
    stop.store(true, Ordering::Relaxed);
    assert!(present(&cluster).iter().all(|id| !founders.contains(id)));
    writers.into_iter().map(|writer| writer.join().unwrap()).collect()
}

#[test]
fn no_request_fails_while_all_members_behind_three_addresses_are_replaced() {
    let served = replace_all("addresses", 2, true, true);
    println!("requests, and the longest: {served:?}");
    for served in served {
        assert!(served.unwrap().0 > 0);
    }
}

/// Shows why the guest port is needed.
#[test]
fn a_client_is_sent_around_where_its_member_does_not_know_that_it_is_a_guest() {
    let served = replace_all("guests", 1, false, false);
    let is_sent_around = |served: &Served| served.as_ref().is_err_and(|why| why.starts_with("sent around"));
    assert!(served.iter().any(is_sent_around), "{served:?}");
}
