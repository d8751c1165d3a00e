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
use ringmaster_testkit::ports::free_port;

use crate::support::cluster::{InProcessCluster, SHAPE, Shape, TIMEOUT};

const SHARD: ShardId = ShardId(0);
const ADDRESS_COUNT: u16 = 3;
/// Jedis and Lettuce give up after this many redirects of one request.
const REDIRECTIONS_MAX: usize = 5;
/// How long a retired member redirects clients before it exits.
const LINGER: Duration = Duration::from_millis(300);

fn host(index: u16) -> String {
    format!("127.0.1.{}", index + 1)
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
    start_address: String,
    /// Whether a request starts at the address of the last redirect, as in most clients. Lettuce always starts at its
    /// original address.
    remembers: bool,
}

impl Client {
    fn ask(&mut self, words: &[&str]) -> Result<String, String> {
        let mut address = self.start_address.clone();
        let mut redirects = Vec::new();
        for _ in 0..=REDIRECTIONS_MAX {
            // Try twice, because a closed connection is only noticed at its next use.
            let reply = self.ask_at(&address, words).or_else(|_| self.ask_at(&address, words));
            let reply = reply.map_err(|error| format!("{address}: {error}"))?;
            let Some(moved) = reply.strip_prefix("-MOVED ") else { return Ok(reply) };
            moved.split(' ').next_back().unwrap().clone_into(&mut address);
            redirects.push(address.clone());
            if self.remembers {
                self.start_address.clone_from(&address);
            }
        }
        Err(format!("sent around: {redirects:?}"))
    }

    fn ask_at(&mut self, address: &str, words: &[&str]) -> std::io::Result<String> {
        let mut connection = match self.connections.remove(address) {
            Some(connection) => connection,
            None => {
                let stream = TcpStream::connect(address)?;
                stream.set_nodelay(true)?;
                stream.set_read_timeout(Some(TIMEOUT))?;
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
type WriterResult = Result<(usize, Duration), String>;

/// Writes keys in a loop until `stop` is set.
fn write_until(stop: &AtomicBool, address: String, name: usize) -> WriterResult {
    let mut client = Client { connections: BTreeMap::new(), start_address: address, remembers: name.is_multiple_of(2) };
    let mut count = 0;
    let mut longest = Duration::ZERO;
    while !stop.load(Ordering::Relaxed) {
        let key = format!("{name}-{}", count % 100);
        let began = Instant::now();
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
    use_guest_port: bool,
}

impl Addresses {
    /// Routes each address to the member that the ring assigns to it, or else to the primary.
    fn update_routes(&self, cluster: &InProcessCluster) {
        for (index, target) in (0..).zip(&self.targets) {
            let AddressTarget { member, is_fallback } =
                cluster.ring().address_target(SHARD, StableAddress(index)).unwrap();
            let member = cluster.members.iter().find(|known| known.id == member).unwrap();
            let port = if is_fallback && self.use_guest_port { member.guest_port } else { member.port() };
            target.store(port, Ordering::Relaxed);
        }
    }

    fn replace(&self, cluster: &mut InProcessCluster, member: MemberId) {
        let spare = cluster.start_spare(member);
        self.update_routes(cluster);
        if cluster.ring().is_primary(member) {
            let takes_over = |ring: &Ring| ring.is_primary(spare);
            cluster.propose_until("the spare takes over", takes_over, |ring| {
                let to = Holder { member: spare, boot: ring.members[&spare].boot().unwrap() };
                Command::on_shard(ring, SHARD, ShardChange::Handover { to }).unwrap()
            });
            cluster.until("the spare serves", |ring| ring.shards[&SHARD].pending_from.is_none());
        }
        cluster.until("its vote has moved", |ring| {
            ring.members[&member].voter().is_none_or(|voter| !ring.voters.contains(&voter))
        });
        let is_retired = |ring: &Ring| !ring.members[&member].is_active();
        cluster.propose_until("the member is retired", is_retired, |ring| {
            let if_version = ring.members[&member].version;
            Command::Retire { member, if_version }
        });
        self.update_routes(cluster);
        std::thread::sleep(LINGER);
        cluster.members.iter_mut().find(|known| known.id == member).unwrap().kill();
    }
}

/// Replaces all members `times` times, while two clients use each address. Without the members' shared secret, a former
/// primary redirects immediately instead of forwarding.
fn replace_all(test: &'static str, times: usize, use_guest_port: bool, have_secret: bool) -> Vec<WriterResult> {
    let mut cluster = InProcessCluster::new(test, Shape { shards: 1, have_secret, ..SHAPE });
    cluster.until("both members are in sync", |ring| ring.shards[&SHARD].in_sync.len() == 2);
    let port = free_port();
    let addresses = Addresses { targets: (0..ADDRESS_COUNT).map(|_| Arc::default()).collect(), use_guest_port };
    addresses.update_routes(&cluster);
    for (index, target) in (0..).zip(&addresses.targets) {
        relay(&host(index), port, Arc::clone(target));
    }
    let are_published = |ring: &Ring| !ring.stable_addresses.addresses.hosts.is_empty();
    cluster.propose_until("the addresses are advertised", are_published, |ring| {
        let hosts = BTreeMap::from([(SHARD, (0..ADDRESS_COUNT).map(host).collect())]);
        let addresses = StableAddressTable { port, hosts, names: String::new() };
        Command::SetStableAddresses { if_version: ring.stable_addresses.version, addresses }
    });
    // A member that does not have the stable addresses yet would redirect a client to a pod's own address, which is not
    // stable.
    cluster.until("every member knows the addresses", |_| {
        cluster.members.iter().all(|member| member.control.view().ring().is_some_and(|ring| are_published(&ring)))
    });
    let stop = Arc::new(AtomicBool::new(false));
    let clients = (0..ADDRESS_COUNT).flat_map(|index| [host(index), host(index)]).enumerate();
    let writers: Vec<_> = clients
        .map(|(name, host)| {
            let stop = Arc::clone(&stop);
            std::thread::spawn(move || write_until(&stop, format!("{host}:{port}"), name))
        })
        .collect();
    let present = |cluster: &InProcessCluster| cluster.ring().members_of(SHARD).map(|(id, _)| id).collect::<Vec<_>>();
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
    let results = replace_all("addresses", 2, true, true);
    println!("requests, and the longest: {results:?}");
    for result in results {
        assert!(result.unwrap().0 > 0);
    }
}

/// Shows why the guest port is needed.
#[test]
fn without_the_guest_port_a_client_at_an_unassigned_address_is_redirected_in_a_loop() {
    let results = replace_all("guests", 1, false, false);
    let is_redirect_loop = |result: &WriterResult| result.as_ref().is_err_and(|why| why.starts_with("sent around"));
    assert!(results.iter().any(is_redirect_loop), "{results:?}");
}
