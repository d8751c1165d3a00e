//! TLS on the clients' port: whether a connection begins with a handshake, and the certificate that it is shown.
//!
//! Owns the member's certificate, which a thread reads again every few seconds: serving threads touch no disk. A pair that is wrong replaces none that is
//! better, and connections that are open keep what they agreed on. A handshake begins with byte 22, which begins no request: so clients with and without TLS
//! come to the same port. Members that forward requests come there, too, and are known by the name that they ask for.

use std::io;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use ringmaster_engine::ParseLimits;
use ringmaster_ring::{MemberId, TlsUse};
use rustls::crypto::ring;
use rustls::server::{Acceptor, ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{Error, ServerConfig};
use tokio::net::TcpStream;
use tokio_rustls::LazyConfigAcceptor;

use super::connection::Connection;
use super::input::Input;
use super::registry::{Client, Registration};
use super::stream::ClientStream;
use super::thread::Thread;
use crate::certificate::{Certificate, CertificateFiles, CertificateProblem};
use crate::env::wall_now_ms;
use crate::peer::Secrets;
use crate::peer::keys::{MEMBERS_NAME, MemberKeys, ToMembers, begins_with_tls};

const HANDSHAKE_LIMIT: Duration = Duration::from_secs(10);
const READ_EVERY: Duration = Duration::from_secs(5);
/// How long a client that has to use TLS, and does not, is told so.
const REFUSED_FOR: Duration = Duration::from_secs(10);
const REFUSAL: &[u8] = b"-ERR this cluster needs TLS: use rediss://\r\n";
/// Stands for a member's number in [`Tls::name_of`].
const MEMBER: &str = "{member}";

/// The member's side of TLS.
#[derive(Debug)]
pub struct Tls {
    files: CertificateFiles,
    /// The name under which clients reach a member, with [`MEMBER`] for its number.
    host: String,
    me: MemberId,
    shown: Arc<Shown>,
    for_clients: Arc<ServerConfig>,
    for_members: Arc<ServerConfig>,
    pub(super) to_members: ToMembers,
    failures: AtomicU64,
    refusals: AtomicU64,
}

/// The certificate that clients are shown. Without one their handshakes come to nothing, and the member is of use for all else: its data and its
/// vote are not lost for a wrong Secret.
#[derive(Debug)]
struct Shown(Mutex<Option<Certificate>>);

impl ResolvesServerCert for Shown {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.0.lock().as_ref().map(|certificate| Arc::clone(&certificate.key))
    }
}

impl Tls {
    /// `host` is the name under which clients reach a member; `{member}` in it stands for the member's number. The certificate is read, and one that
    /// clients will not like is better than none. Where there is none yet, it comes with [`read_again`](Self::read_again).
    ///
    /// # Errors
    /// The keys of members cannot be used.
    pub fn new(files: CertificateFiles, host: &str, me: MemberId, secrets: &Secrets) -> Result<Self, Error> {
        let provider = Arc::new(ring::default_provider());
        let shown = Arc::new(Shown(Mutex::new(None)));
        let resolver: Arc<dyn ResolvesServerCert> = Arc::clone(&shown) as _;
        let for_clients = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(resolver);
        let MemberKeys { server: for_members, to_members } = MemberKeys::new(secrets)?;
        let tls = Self {
            files,
            host: host.to_owned(),
            me,
            shown,
            for_clients: Arc::new(for_clients),
            for_members,
            to_members,
            failures: AtomicU64::new(0),
            refusals: AtomicU64::new(0),
        };
        let problem = match tls.read_again() {
            Ok(_) => tls.shown.0.lock().as_ref().and_then(|certificate| tls.problem(certificate)),
            Err(problem) => Some(problem),
        };
        if let Some(problem) = problem {
            tracing::error!(reason = problem.reason(), "clients cannot use TLS as they should: {problem}");
        }
        Ok(tls)
    }

    /// The name under which clients reach a member over TLS.
    pub(super) fn name_of(&self, member: MemberId) -> String {
        self.host.replace(MEMBER, &member.to_string())
    }

    /// Whether the certificate that clients are shown names a host.
    pub(super) fn is_named(&self, host: &str) -> bool {
        self.shown.0.lock().as_ref().is_some_and(|shown| shown.names(host))
    }

    /// Has a thread follow the files for as long as anybody is served.
    ///
    /// # Errors
    /// The system gives no thread.
    pub fn keep(self: &Arc<Self>) -> io::Result<()> {
        let tls = Arc::downgrade(self);
        std::thread::Builder::new().name("certificate".into()).spawn(move || follow_files(&tls))?;
        Ok(())
    }

    /// From when and until when the certificate is valid that clients are shown, in seconds since 1970.
    pub(super) fn validity_s(&self) -> Option<(u64, u64)> {
        self.shown.0.lock().as_ref().map(|shown| (shown.not_before_s, shown.not_after_s))
    }

    /// Name, help and value of what it counts.
    pub(super) fn counters(&self) -> [(&'static str, &'static str, u64); 2] {
        let [failures, refusals] = [&self.failures, &self.refusals].map(|count| count.load(Ordering::Relaxed));
        [
            ("tls_handshake_failures", "Connections that ended while they agreed on TLS", failures),
            ("tls_refusals", "Connections turned away: without TLS", refusals),
        ]
    }

    pub(super) fn count_refusal(&self) {
        self.refusals.fetch_add(1, Ordering::Relaxed);
    }

    fn problem(&self, certificate: &Certificate) -> Option<CertificateProblem> {
        certificate.problem(&self.name_of(self.me), wall_now_ms() / 1_000)
    }

    /// Takes what the files hold now, unless it is worse than what is shown. Returns whether it is another certificate.
    ///
    /// # Errors
    /// What is wrong with what the files hold. What is shown stays.
    pub fn read_again(&self) -> Result<bool, CertificateProblem> {
        let (chain, key) = self.files.read()?;
        let next = Certificate::parse(&chain, &key)?;
        let shown = self.shown.0.lock().clone();
        if let Some(shown) = shown {
            let problem = self.problem(&shown);
            if next.key.cert == shown.key.cert {
                return problem.map_or(Ok(false), Err);
            }
            if let Some(worse) = self.problem(&next).filter(|next| harm(Some(next)) > harm(problem.as_ref())) {
                return Err(worse);
            }
        }
        *self.shown.0.lock() = Some(next);
        Ok(true)
    }
}

/// How many clients refuse a certificate with this problem: none, some or all.
fn harm(problem: Option<&CertificateProblem>) -> u8 {
    match problem {
        None => 0,
        Some(CertificateProblem::LacksName { .. }) => 1,
        Some(_) => 2,
    }
}

fn follow_files(tls: &Weak<Tls>) {
    let mut told = None;
    loop {
        std::thread::sleep(READ_EVERY);
        let Some(tls) = tls.upgrade() else { return };
        let problem = match tls.read_again() {
            Ok(true) => {
                tracing::info!("clients are shown another certificate from now on");
                None
            }
            Ok(false) => None,
            Err(problem) => Some(problem),
        };
        // How long ago it expired is no news.
        let reason = problem.as_ref().map(CertificateProblem::reason);
        if let Some(problem) = problem.filter(|_| told != reason) {
            tracing::warn!(reason = problem.reason(), "the certificate is to be renewed: {problem}");
        }
        told = reason;
    }
}

/// Serves a client of a member that offers TLS, from its first byte on.
pub(super) async fn welcome(thread: Rc<Thread>, tls: Arc<Tls>, socket: TcpStream, registration: Registration) {
    let Some(stream) = begin(&tls, socket, &registration.client).await else { return };
    if is_lacking(&thread, &stream) {
        tls.count_refusal();
        drop(tokio::time::timeout(REFUSED_FOR, turn_away(stream)).await);
        return drop(registration);
    }
    Box::new(Connection::new(thread, stream, registration)).run().await;
}

/// Waits for a client's first byte, and agrees on TLS if it wants that. None if the connection has come to nothing.
pub(super) async fn begin(tls: &Tls, socket: TcpStream, client: &Client) -> Option<ClientStream> {
    let opened = tokio::select! {
        biased;
        () = asked_to_close(client) => return None,
        opened = open(tls, socket) => opened,
    };
    let stream = opened.inspect_err(|error| {
        tls.failures.fetch_add(1, Ordering::Relaxed);
        tracing::debug!(%error, addr = %client.addr, "no TLS");
    });
    stream.ok().inspect(|stream| client.over_tls.store(stream.is_over_tls(), Ordering::Relaxed))
}

/// Whether a client has to use TLS, and does not.
pub(super) fn is_lacking(thread: &Thread, stream: &ClientStream) -> bool {
    !stream.is_over_tls()
        && thread.rings.newest().is_some_and(|topology| topology.ring.settings.tls == TlsUse::Required)
}

/// Answers each request by what is wrong. Most libraries send some requests of their own first, and hide that these fail.
async fn turn_away(mut stream: ClientStream) -> io::Result<()> {
    let (limits, mut input) = (ParseLimits::AUTHENTICATED.unauthenticated(), Input::new());
    loop {
        stream.readable().await?;
        match stream.try_read_buf(input.room()) {
            Ok(0) => return Ok(()),
            Ok(count) => input.note_read(count),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            Err(error) => return Err(error),
        }
        let mut replies = Vec::new();
        loop {
            input.look_ahead(&limits);
            let Some(len) = input.request().map_err(io::Error::other)? else { break };
            input.consume(len);
            replies.extend_from_slice(REFUSAL);
        }
        input.forget(None);
        stream.try_write(&replies)?;
    }
}

async fn asked_to_close(client: &Client) {
    std::future::poll_fn(|cx| {
        client.register(cx.waker());
        if client.is_to_close() { std::task::Poll::Ready(()) } else { std::task::Poll::Pending }
    })
    .await;
}

/// Waits for the first byte. Whoever says nothing stays an ordinary client, as without TLS.
async fn open(tls: &Tls, socket: TcpStream) -> io::Result<ClientStream> {
    if !begins_with_tls(&socket).await {
        return Ok(ClientStream::Plain(socket));
    }
    // Boxed, since it is large, and every connection would have room for it to its end.
    let shaken = Box::pin(shake_hands(tls, socket));
    tokio::time::timeout(HANDSHAKE_LIMIT, shaken).await?
}

async fn shake_hands(tls: &Tls, socket: TcpStream) -> io::Result<ClientStream> {
    let begun = LazyConfigAcceptor::new(Acceptor::default(), socket).await?;
    let is_member = begun.client_hello().server_name() == Some(MEMBERS_NAME);
    let config = if is_member { &tls.for_members } else { &tls.for_clients };
    let (socket, session) = begun.into_stream(Arc::clone(config)).await?.into_inner();
    Ok(ClientStream::over_tls(socket, session))
}
