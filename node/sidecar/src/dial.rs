//! Opens connections to the target. A Service may lead to a lost or departing member, so attempts race each other.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use rustls::pki_types::ServerName;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_rustls::TlsConnector;

use crate::frames::{self, Decoder, Greeting, Kind, Purpose, Suggestion};
use crate::link::{Link, Stream};
use crate::nodes::Node;
use crate::{DIAL_TIMEOUT, Target};

/// The pause between two attempts. After the quick ones, it grows.
const QUICK_INTERVAL: Duration = Duration::from_millis(100);
const QUICK_ATTEMPTS: u32 = 16;
const INTERVAL_MAX: Duration = Duration::from_secs(1);
/// How many attempts, of all connections, may race one that is already under way.
const EXTRA_ATTEMPTS_MAX: usize = 256;
/// How many connections dial a suggested member at a time, and how long each attempt may take.
const SUGGESTED_ATTEMPTS_MAX: usize = 8;
const SUGGESTED_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a new connection tries its node's home before it dials the target.
const HOME_TIMEOUT: Duration = Duration::from_millis(250);
/// A name is looked up again after this time, or after the shorter one if attempts fail.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(30);
const LOOKUP_INTERVAL_MIN: Duration = Duration::from_secs(1);
const ATTEMPTS_BEFORE_LOOKUP: u32 = 3;
/// A header, and the number of the member's process.
const WELCOME_BYTES_MIN: usize = 12;
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Keeps idle links in the tables of firewalls, and ends those whose member the ring does not miss.
const KEEPALIVE: Duration = Duration::from_secs(60);

/// The member has answered the greeting with an error: it does not support frames, or refuses the client for now.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Refused;

pub(crate) struct Dialer {
    target: Target,
    names: Arc<Mutex<Lookup>>,
    failure: Mutex<Failure>,
    extra_attempts: Semaphore,
    suggested_attempts: Semaphore,
    /// How many nodes cluster clients are shown, if the relay listens as nodes. The first member chooses, and the number
    /// then stays, because many clients report an error when a node disappears.
    nodes: Option<OnceLock<u8>>,
    /// For the address of a node, its *home*: the last suggested member that has accepted one of its links.
    homes: Mutex<BTreeMap<SocketAddr, Suggestion>>,
}

/// The last lookup of the target's name. Connections never wait for a later one, since the DNS server may have been
/// on the node that was lost.
#[derive(Default)]
struct Lookup {
    addresses: Vec<SocketAddr>,
    began: Option<Instant>,
}

#[derive(Default)]
struct Failure {
    last: Option<io::Error>,
    reported: Option<Instant>,
}

impl Dialer {
    pub(crate) fn new(target: Target, listens_as_nodes: bool) -> Self {
        Self {
            target,
            names: Arc::default(),
            failure: Mutex::default(),
            extra_attempts: Semaphore::new(EXTRA_ATTEMPTS_MAX),
            suggested_attempts: Semaphore::new(SUGGESTED_ATTEMPTS_MAX),
            nodes: listens_as_nodes.then(OnceLock::new),
            homes: Mutex::default(),
        }
    }

    /// Dials until a member answers the greeting. A node's connection tries the node's home first.
    pub(crate) async fn link(&self, greeting: Greeting) -> Result<Link, Refused> {
        let home = lock(&self.homes).get(&greeting.address).cloned();
        if let Some(home) = home.filter(|_| greeting.purpose == Purpose::Serve) {
            match timeout(HOME_TIMEOUT, Box::pin(self.link_to(&home, greeting))).await {
                Ok(Some(link)) => return Ok(link),
                Ok(None) | Err(_) => self.forget_home(greeting.address),
            }
        }
        self.race(|attempt| async move { self.greet(self.connect(attempt, true).await?, greeting).await }).await
    }

    /// Dials until a member accepts the greeting.
    pub(crate) async fn accepted_link(&self, greeting: Greeting) -> Link {
        let refused = |Refused| io::Error::other("the member has refused the greeting");
        self.race(
            |attempt| async move { self.greet(self.connect(attempt, true).await?, greeting).await?.map_err(refused) },
        )
        .await
    }

    /// Dials a member at its own address, once. That may fail, since only the target has to be reachable.
    pub(crate) async fn suggested_link(&self, member: &Suggestion, greeting: Greeting) -> Option<Link> {
        let _permit = self.suggested_attempts.acquire().await;
        let link = timeout(SUGGESTED_TIMEOUT, self.link_to(member, greeting)).await.ok()??;
        if Node::at(greeting.address.ip()).is_some() {
            lock(&self.homes).insert(greeting.address, member.clone());
        }
        Some(link)
    }

    pub(crate) fn forget_home(&self, address: SocketAddr) {
        lock(&self.homes).remove(&address);
    }

    async fn link_to(&self, member: &Suggestion, greeting: Greeting) -> Option<Link> {
        let name = (self.target.address)().filter(|_| self.target.is_service)?;
        let socket = TcpStream::connect((member.host.as_str(), member.port)).await.ok()?;
        let link = self.greet(self.prepare(socket, &name, true).await.ok()?, greeting).await.ok()?.ok()?;
        (link.process == member.process).then_some(link)
    }

    /// Dials until a connection is open.
    pub(crate) async fn stream(&self, may_add_tls: bool) -> Stream {
        self.race(|attempt| self.connect(attempt, may_add_tls)).await
    }

    /// Logs why the last attempt has failed, unless that was done a moment ago.
    pub(crate) fn report_failure(&self) {
        let mut failure = lock(&self.failure);
        if failure.reported.is_none_or(|reported| reported.elapsed() >= REPORT_INTERVAL) {
            failure.reported = Some(Instant::now());
            let describe = |error: io::Error| {
                let of_certificate = error.get_ref().and_then(|cause| ringmaster_tls::explain(cause.downcast_ref()?));
                of_certificate.unwrap_or_else(|| error.to_string())
            };
            let cause = failure.last.take().map_or_else(|| "no answer".to_owned(), describe);
            tracing::warn!(target = (self.target.address)(), cause, "closed a connection: no member accepts it");
        }
    }

    /// One attempt at a time waits long, in case its member is only slow. Short extra ones look for another member.
    async fn race<T, F: Future<Output = io::Result<T>>>(&self, attempt: impl Fn(u32) -> F) -> T {
        let mut attempts = FuturesUnordered::new();
        let mut long_attempts = 0_u32;
        let mut next = Instant::now();
        let mut address = None;
        let mut has_new_address = || std::mem::replace(&mut address, (self.target.address)()) != address;
        let mut round = 0_u32;
        loop {
            let interval = (QUICK_INTERVAL * round.saturating_sub(QUICK_ATTEMPTS - 1).max(1)).min(INTERVAL_MAX);
            let is_long = !self.target.is_service && has_new_address() || long_attempts == 0;
            // A second attempt at the same member would only add to the load of a slow path, such as a port forwarding.
            let permit = (!is_long && self.target.is_service).then(|| self.extra_attempts.try_acquire().ok()).flatten();
            if is_long || permit.is_some() {
                let limited = timeout(if is_long { DIAL_TIMEOUT } else { interval * 5 / 2 }, attempt(round));
                attempts.push(limited.map(move |outcome| (outcome, permit)));
                long_attempts += u32::from(is_long);
            }
            round = round.saturating_add(1);
            next += interval;
            loop {
                tokio::select! {
                    biased;
                    Some((outcome, permit)) = attempts.next() => {
                        long_attempts -= u32::from(permit.is_none());
                        match outcome {
                            Ok(Ok(opened)) => return opened,
                            Ok(Err(error)) => lock(&self.failure).last = Some(error),
                            Err(_) => {}
                        }
                    }
                    () = sleep_until(next) => break,
                }
            }
        }
    }

    async fn connect(&self, attempt: u32, may_add_tls: bool) -> io::Result<Stream> {
        let name = (self.target.address)().ok_or_else(|| io::Error::other("no member is available"))?;
        self.prepare(TcpStream::connect(self.resolve(&name, attempt).await?).await?, &name, may_add_tls).await
    }

    async fn greet(&self, mut stream: Stream, greeting: Greeting) -> io::Result<Result<Link, Refused>> {
        let nodes = self.nodes.as_ref().map(|nodes| nodes.get().copied().unwrap_or(0));
        stream.write_all(Greeting { nodes, ..greeting }.to_string().as_bytes()).await?;
        stream.flush().await?;
        let Some(welcome) = read_welcome(&mut stream).await? else { return Ok(Err(Refused)) };
        let process = frames::number(&welcome)?;
        let chosen = welcome.get(size_of_val(&process)).copied().unwrap_or(1);
        if nodes == Some(0) && self.nodes.as_ref().is_some_and(|nodes| *nodes.get_or_init(|| chosen) != chosen) {
            return Err(io::Error::other("another member has chosen the number of nodes first"));
        }
        Ok(Ok(Link::new(stream, process)))
    }

    /// Sets a new socket up. With TLS, the certificate must be valid for the host of `name`.
    async fn prepare(&self, socket: TcpStream, name: &str, may_add_tls: bool) -> io::Result<Stream> {
        socket.set_nodelay(true)?;
        SockRef::from(&socket).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE))?;
        let Some(config) = self.target.tls.as_ref().filter(|_| may_add_tls) else { return Ok(Box::new(socket)) };
        let host = name.rsplit_once(':').map_or(name, |(host, _)| host).trim_matches(['[', ']']);
        let host = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let connector = TlsConnector::from(Arc::clone(&config.borrow()));
        Ok(Box::new(Box::pin(connector.connect(host, socket)).await?))
    }

    async fn resolve(&self, name: &str, attempt: u32) -> io::Result<SocketAddr> {
        if let Ok(address) = name.parse() {
            return Ok(address);
        }
        let (known, is_due) = {
            let mut lookup = lock(&self.names);
            let is_failing = attempt >= ATTEMPTS_BEFORE_LOOKUP || lookup.addresses.is_empty();
            let interval = if is_failing { LOOKUP_INTERVAL_MIN } else { LOOKUP_INTERVAL };
            let is_due = lookup.began.is_none_or(|began| began.elapsed() >= interval);
            if is_due {
                lookup.began = Some(Instant::now());
            }
            (!lookup.addresses.is_empty(), is_due)
        };
        if is_due {
            let looked_up = tokio::spawn(look_up(name.to_owned(), Arc::clone(&self.names)));
            if !known {
                looked_up.await??;
            }
        }
        let addresses = &lock(&self.names).addresses;
        let address = addresses.get(attempt as usize % addresses.len().max(1));
        address.copied().ok_or_else(|| io::Error::other("the name has no address"))
    }
}

/// The payload of the member's first frame, or `None` if it answers with something else. Later frames stay unread.
async fn read_welcome(stream: &mut Stream) -> io::Result<Option<Vec<u8>>> {
    let mut start = [0; WELCOME_BYTES_MIN];
    let count = stream.read(&mut start).await?;
    if count > 0 && start[0] != Kind::Welcome as u8 {
        return Ok(None);
    }
    let mut decoder = Decoder::default();
    let mut bytes = start.get(..count).unwrap_or_default().to_vec();
    let mut welcome = None;
    loop {
        decoder.feed(&bytes, |_, payload| {
            welcome = Some(payload.to_vec());
            Ok(())
        })?;
        if welcome.is_some() {
            return Ok(welcome);
        }
        bytes = vec![stream.read_u8().await?];
    }
}

async fn look_up(name: String, names: Arc<Mutex<Lookup>>) -> io::Result<()> {
    let addresses = lookup_host(name).await?.collect();
    lock(&names).addresses = addresses;
    Ok(())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// How many attempts begin until one succeeds, if each takes four intervals.
    async fn attempts(is_service: bool, address: impl Fn() -> String + Send + Sync + 'static) -> u32 {
        let target = Target { address: Box::new(move || Some(address())), is_service, tls: None, is_plain: false };
        let count = Cell::new(0);
        let attempt = |_| {
            count.set(count.get() + 1);
            async {
                tokio::time::sleep(QUICK_INTERVAL * 4).await;
                Ok(())
            }
        };
        Dialer::new(target, false).race(attempt).await;
        count.get()
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_race_only_if_they_may_reach_different_members() {
        assert_eq!(attempts(true, String::new).await, 4);
        assert_eq!(attempts(false, String::new).await, 1);
        let began = Instant::now();
        assert_eq!(attempts(false, move || (began.elapsed() > QUICK_INTERVAL).to_string()).await, 2);
    }

    /// The most attempts that are under way at a time while this many connections dial a silent member.
    async fn attempts_max(connections: usize) -> usize {
        let dialer =
            Dialer::new(Target { address: Box::new(|| None), is_service: true, tls: None, is_plain: false }, false);
        let sockets = Arc::new(());
        let most = Cell::new(0);
        let attempt = |_| {
            let socket = Arc::clone(&sockets);
            most.set(most.get().max(Arc::strong_count(&sockets) - 1));
            std::future::pending().map(move |()| Ok(socket))
        };
        let races = futures::future::join_all((0..connections).map(|_| dialer.race(attempt)));
        timeout(DIAL_TIMEOUT * 2, races).await.unwrap_err();
        most.get()
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_member_costs_a_few_sockets_for_each_connection_and_a_limited_number_for_all() {
        assert_eq!(attempts_max(1).await, 4);
        assert_eq!(attempts_max(1_000).await, 1_000 + EXTRA_ATTEMPTS_MAX);
    }
}
