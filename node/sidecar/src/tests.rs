//! Tests the relay against a scripted member, for what depends on full buffers and on time.

use std::future::poll_fn;
use std::net::Ipv4Addr;

use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::*;
use crate::frames::Kind;
use crate::link::{Duplex, Stream};
use crate::memory::TOTAL_BYTES_MAX;
use crate::trunk::{Trunk, Tunnel};

const TIMEOUT: Duration = Duration::from_secs(30);
/// More than the sockets' buffers hold.
const LARGE_BYTES: usize = 24 << 20;
/// What an idle trunk keeps of its output buffer.
const IDLE_TRUNKS_BYTES_MAX: usize = 17 << 10;

/// A relay, and the members behind its Service. Each link reaches a process of its own, numbered from 1.
struct Site {
    address: SocketAddr,
    counters: Arc<Counters>,
    links: mpsc::UnboundedReceiver<Tunnel>,
    /// The process that the watch reports as retired.
    retired: watch::Sender<u64>,
    /// How many of the first trunks are no longer served.
    frozen: Arc<AtomicUsize>,
    members: tokio::task::JoinHandle<()>,
}

impl Site {
    fn new() -> Self {
        Self::with_threads(1)
    }

    /// Trunks reach the threads in turn, two for each.
    fn with_threads(threads: u8) -> Self {
        let [listener, service] = [(); 2].map(|()| listen((Ipv4Addr::LOCALHOST, 0).into()).unwrap());
        let address = listener.local_addr().unwrap();
        let counters = Arc::<Counters>::default();
        tokio::spawn(serve(vec![listener], None, target_at(&service), Arc::clone(&counters)));
        let (accepted, links) = mpsc::unbounded_channel();
        let (opened, tunnels) = mpsc::unbounded_channel();
        let (retired, of_watch) = watch::channel(0);
        let frozen = Arc::default();
        tokio::spawn(welcome(tunnels, accepted, of_watch));
        let members = tokio::spawn(accept(service, threads, opened, Arc::clone(&frozen)));
        Self { address, counters, links, retired, frozen, members }
    }

    /// Opens a connection that sends `input`. Returns the application's socket and the member's link.
    async fn connect(&mut self, input: &[u8]) -> (TcpStream, Tunnel) {
        let mut application = TcpStream::connect(self.address).await.unwrap();
        application.write_all(input).await.unwrap();
        let mut link = self.next_link().await;
        receive(&mut link, Kind::Data).await;
        (application, link)
    }

    async fn next_link(&mut self) -> Tunnel {
        soon(self.links.recv()).await.unwrap()
    }
}

fn target_at(service: &TcpListener) -> Target {
    let address = service.local_addr().unwrap().to_string();
    Target { address: Box::new(move || Some(address.clone())), is_service: true, tls: None, is_plain: false }
}

async fn accept(service: TcpListener, threads: u8, opened: mpsc::UnboundedSender<Tunnel>, frozen: Arc<AtomicUsize>) {
    let mut trunks = JoinSet::new();
    for number in 0_u8..=u8::MAX {
        let mut stream: Stream = Box::new(accept_at_port(&service).await.unwrap());
        assert!(read_greeting(&mut stream).await.contains(" trunk "));
        let trunk = Trunk::welcoming(&[&u64::MAX.to_be_bytes()[..], &[number / 2 % threads, threads]].concat());
        let opened = opened.clone();
        let frozen = Arc::clone(&frozen);
        trunks.spawn(poll_fn(move |cx| match frozen.load(Ordering::Relaxed) > number.into() {
            true => std::task::Poll::Pending,
            false => trunk.poll(cx, &mut stream, |tunnel| drop(opened.send(tunnel))),
        }));
    }
}

async fn welcome(
    mut tunnels: mpsc::UnboundedReceiver<Tunnel>,
    accepted: mpsc::UnboundedSender<Tunnel>,
    retired: watch::Receiver<u64>,
) {
    let mut process = 0_u64;
    while let Some(mut link) = tunnels.recv().await {
        let is_watch = read_greeting(&mut link).await.contains(" watch ");
        process += u64::from(!is_watch);
        link.window_bytes = 1 << 20;
        drop(send(&mut link, Kind::Welcome, &process.to_be_bytes()).await);
        if !is_watch {
            drop(accepted.send(link));
            continue;
        }
        let retired = retired.clone();
        tokio::spawn(async move {
            let listed = || retired.borrow().to_be_bytes();
            while send(&mut link, Kind::Retired, &listed()).await.is_ok() {
                sleep(Duration::from_millis(100)).await;
            }
        });
    }
}

async fn read_greeting(stream: impl AsyncRead + Unpin) -> String {
    let mut greeting = String::new();
    BufReader::new(stream).read_line(&mut greeting).await.unwrap();
    greeting
}

async fn soon<T>(future: impl Future<Output = T>) -> T {
    timeout(TIMEOUT, future).await.unwrap()
}

async fn send(link: &mut impl Duplex, kind: Kind, payload: &[u8]) -> io::Result<()> {
    let mut frames = Vec::new();
    kind.encode(payload, &mut frames);
    link.write_all(&frames).await
}

/// Skips frames up to one of this kind, and returns its payload.
async fn receive(link: &mut impl Duplex, kind: Kind) -> Vec<u8> {
    loop {
        let header = soon(link.read_u32()).await.unwrap();
        let mut payload = vec![0; header as usize & 0xff_ffff];
        link.read_exact(&mut payload).await.unwrap();
        if header >> 24 == kind as u32 {
            return payload;
        }
    }
}

/// Lets the relay's clock jump.
async fn skip(duration: Duration) {
    tokio::time::pause();
    tokio::time::advance(duration).await;
    tokio::time::resume();
}

#[tokio::test]
async fn a_crash_ends_a_pipeline_whose_replies_are_not_read_yet() {
    let mut site = Site::new();
    let (mut application, mut link) = site.connect(b"request").await;
    let replies = vec![1; LARGE_BYTES];
    timeout(Duration::from_millis(500), send(&mut link, Kind::Data, &replies)).await.unwrap_err();
    drop(link);
    drop(soon(application.write_all(&replies)).await);
    drop(soon(application.read_to_end(&mut Vec::new())).await);
    assert_eq!(site.counters.lost[Loss::PartialReply as usize].load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn a_connection_moves_from_a_retired_member_although_its_output_is_not_read() {
    let mut site = Site::new();
    let (mut application, mut link) = site.connect(b"request").await;
    let messages = Vec::from_iter((0..=250).cycle().take(LARGE_BYTES));
    site.retired.send_replace(1);
    soon(send(&mut link, Kind::Data, &messages)).await.unwrap();
    send(&mut link, Kind::Move, &[]).await.unwrap();
    let mut next = site.next_link().await;
    receive(&mut link, Kind::Ready).await;
    send(&mut link, Kind::Handover, b"ticket").await.unwrap();
    assert!(receive(&mut next, Kind::Begin).await.ends_with(b"ticket"));
    send(&mut next, Kind::Data, b"last").await.unwrap();
    let mut received = vec![0; LARGE_BYTES + 4];
    soon(application.read_exact(&mut received)).await.unwrap();
    assert!(received == [&messages[..], b"last"].concat());
}

#[tokio::test]
async fn an_application_that_never_takes_what_was_read_ahead_is_closed() {
    let mut site = Site::new();
    let (_application, mut link) = site.connect(b"request").await;
    site.retired.send_replace(1);
    soon(send(&mut link, Kind::Data, &vec![1; LARGE_BYTES])).await.unwrap();
    drop(link);
    for _ in 0..20 {
        skip(Duration::from_secs(20)).await;
        sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(site.counters.open.load(Ordering::Relaxed), 0);
    assert!(site.counters.held_bytes.load(Ordering::Relaxed) < IDLE_TRUNKS_BYTES_MAX);
}

#[tokio::test]
async fn a_silent_retired_member_is_given_up() {
    let mut site = Site::new();
    let (_application, _silent) = site.connect(b"request").await;
    site.retired.send_replace(1);
    assert_eq!(receive(&mut site.next_link().await, Kind::Data).await, b"request");
}

#[tokio::test]
async fn an_input_is_offered_again_unless_its_links_keep_ending_soon() {
    let mut site = Site::new();
    let (mut application, mut link) = site.connect(b"request").await;
    for lifetime_s in [11, 11, 11, 0] {
        skip(Duration::from_secs(lifetime_s)).await;
        drop(link);
        link = site.next_link().await;
        assert_eq!(receive(&mut link, Kind::Data).await, b"request");
    }
    drop(link);
    assert_eq!(soon(application.read(&mut [0])).await.unwrap(), 0);
}

#[tokio::test]
async fn without_any_member_a_listener_is_closed_before_an_idle_connection() {
    let mut site = Site::new();
    let mut applications = Vec::new();
    let mut links = Vec::new();
    for listens in [0, 1] {
        let (application, mut link) = site.connect(b"request").await;
        send(&mut link, Kind::Listens, &[listens]).await.unwrap();
        send(&mut link, Kind::Ack, &7_u64.to_be_bytes()).await.unwrap();
        applications.push(application);
        links.push(link);
    }
    site.members.abort();
    site.members.await.unwrap_err();
    drop(links);
    assert_eq!(soon(applications[1].read(&mut [0])).await.unwrap(), 0);
    assert_eq!(applications[0].try_read(&mut [0]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
}

#[tokio::test]
async fn with_scarce_memory_a_large_input_and_a_large_ticket_pass_without_being_kept() {
    let mut site = Site::new();
    // Other connections hold this.
    site.counters.held_bytes.store(TOTAL_BYTES_MAX + 1, Ordering::Relaxed);
    let (mut application, mut link) = site.connect(b"?").await;
    send(&mut link, Kind::Ticket, &[1; 100_000]).await.unwrap();
    send(&mut link, Kind::Ack, &1_u64.to_be_bytes()).await.unwrap();
    let input = vec![2; 200_000];
    let received = async {
        let mut received = Vec::new();
        while received.len() < input.len() {
            received.extend(receive(&mut link, Kind::Data).await);
            assert!(
                site.counters.held_bytes.load(Ordering::Relaxed) < TOTAL_BYTES_MAX + 20_000 + IDLE_TRUNKS_BYTES_MAX
            );
        }
        received
    };
    assert!(tokio::join!(received, application.write_all(&input)).0 == input);
    drop(link);
    assert_eq!(soon(application.read(&mut [0])).await.unwrap(), 0);
    assert!(site.counters.held_bytes.load(Ordering::Relaxed) < TOTAL_BYTES_MAX + IDLE_TRUNKS_BYTES_MAX);
}

#[tokio::test]
async fn connections_share_a_trunk_to_each_of_a_few_threads() {
    for (threads, connections, trunks) in [(1, 200, 1), (2, 100, 2), (8, 300, 4)] {
        let mut site = Site::with_threads(threads);
        let mut open = Vec::new();
        for _ in 0..connections {
            open.push(site.connect(b"request").await);
        }
        // A stall of the machine makes a trunk seem silent, and adds another.
        let count = site.counters.trunks.load(Ordering::Relaxed);
        assert!((trunks..trunks + 3).contains(&count), "{count} trunks to {threads} threads");
    }
}

#[tokio::test]
async fn a_silent_trunk_holds_no_new_connection_and_ends_once_its_member_is_doubted() {
    let mut site = Site::new();
    let _first = site.connect(b"first").await;
    site.frozen.store(1, Ordering::Relaxed);
    let _second = site.connect(b"second").await;
    assert_eq!(site.counters.trunks.load(Ordering::Relaxed), 2);
    site.retired.send_replace(1);
    assert_eq!(receive(&mut site.next_link().await, Kind::Data).await, b"first");
    assert_eq!(site.counters.trunks.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn an_old_trunk_gets_no_new_connection() {
    let mut site = Site::new();
    let (_application, link) = site.connect(b"request").await;
    skip(trunk::OPENING_TIME).await;
    let (_later, later_link) = site.connect(b"request").await;
    link.trunk().end();
    assert!(later_link.trunk().load().is_some());
}

#[tokio::test]
async fn a_member_that_refuses_trunks_gets_a_socket_for_each_link() {
    let [listener, service] = [(); 2].map(|()| listen((Ipv4Addr::LOCALHOST, 0).into()).unwrap());
    let mut application = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    application.write_all(b"request").await.unwrap();
    tokio::spawn(serve(vec![listener], None, target_at(&service), Arc::default()));
    let mut link = loop {
        let mut socket = accept_at_port(&service).await.unwrap();
        if read_greeting(&mut socket).await.contains(" serve ") {
            break socket;
        }
        socket.write_all(b"-ERR unknown command\r\n").await.unwrap();
    };
    send(&mut link, Kind::Welcome, &1_u64.to_be_bytes()).await.unwrap();
    assert_eq!(receive(&mut link, Kind::Data).await, b"request");
}
