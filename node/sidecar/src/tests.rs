//! Tests the relay against a scripted member, for what depends on full buffers and on time.

use std::net::Ipv4Addr;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::*;
use crate::frames::Kind;
use crate::memory::TOTAL_BYTES_MAX;

const TIMEOUT: Duration = Duration::from_secs(30);
/// More than the sockets' buffers hold.
const LARGE_BYTES: usize = 24 << 20;

/// A relay, and the members behind its Service. Each link reaches a process of its own, numbered from 1.
struct Site {
    address: SocketAddr,
    counters: Arc<Counters>,
    links: mpsc::UnboundedReceiver<TcpStream>,
    /// The process that the watch reports as retired.
    retired: watch::Sender<u64>,
    members: tokio::task::JoinHandle<()>,
}

impl Site {
    fn new() -> Self {
        let [listener, service] = [(); 2].map(|()| listen((Ipv4Addr::LOCALHOST, 0).into()).unwrap());
        let address = listener.local_addr().unwrap();
        let target = service.local_addr().unwrap().to_string();
        let target =
            Target { address: Box::new(move || Some(target.clone())), is_service: false, tls: None, is_plain: false };
        let counters = Arc::<Counters>::default();
        tokio::spawn(serve(vec![listener], None, target, Arc::clone(&counters)));
        let (accepted, links) = mpsc::unbounded_channel();
        let (retired, of_watch) = watch::channel(0);
        let members = tokio::spawn(accept(service, accepted, of_watch));
        Self { address, counters, links, retired, members }
    }

    /// Opens a connection that sends `input`. Returns the application's socket and the member's.
    async fn connect(&mut self, input: &[u8]) -> (TcpStream, TcpStream) {
        let mut application = TcpStream::connect(self.address).await.unwrap();
        application.write_all(input).await.unwrap();
        let mut link = self.next_link().await;
        receive(&mut link, Kind::Data).await;
        (application, link)
    }

    async fn next_link(&mut self) -> TcpStream {
        soon(self.links.recv()).await.unwrap()
    }
}

async fn accept(service: TcpListener, accepted: mpsc::UnboundedSender<TcpStream>, retired: watch::Receiver<u64>) {
    let mut process = 0_u64;
    loop {
        let (mut link, _) = service.accept().await.unwrap();
        let mut greeting = String::new();
        BufReader::new(&mut link).read_line(&mut greeting).await.unwrap();
        let is_watch = greeting.contains(" watch ");
        process += u64::from(!is_watch);
        send(&mut link, Kind::Welcome, &process.to_be_bytes()).await.unwrap();
        if !is_watch {
            accepted.send(link).unwrap();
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

async fn soon<T>(future: impl Future<Output = T>) -> T {
    timeout(TIMEOUT, future).await.unwrap()
}

async fn send(link: &mut TcpStream, kind: Kind, payload: &[u8]) -> io::Result<()> {
    let mut frames = Vec::new();
    kind.encode(payload, &mut frames);
    link.write_all(&frames).await
}

/// Skips frames up to one of this kind, and returns its payload.
async fn receive(link: &mut TcpStream, kind: Kind) -> Vec<u8> {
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
    assert_eq!(site.counters.held_bytes.load(Ordering::Relaxed), 0);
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
            assert!(site.counters.held_bytes.load(Ordering::Relaxed) < TOTAL_BYTES_MAX + 20_000);
        }
        received
    };
    assert!(tokio::join!(received, application.write_all(&input)).0 == input);
    drop(link);
    assert_eq!(soon(application.read(&mut [0])).await.unwrap(), 0);
    assert_eq!(site.counters.held_bytes.load(Ordering::Relaxed), TOTAL_BYTES_MAX + 1);
}
