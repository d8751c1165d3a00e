//! The server certificate for clients, and the CAs that verify client certificates.
//!
//! A thread reloads both every few seconds, so serving threads never touch the disk. A certificate and key never
//! replace a pair that more clients would accept, and open connections keep their sessions.

mod clients;

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use clients::ClientVerifier;
use parking_lot::Mutex;
use ringmaster_ring::MemberId;
use ringmaster_runtime::env::wall_now_ms;
use ringmaster_runtime::peer::Secrets;
use ringmaster_runtime::peer::keys::{MemberConnector, MemberKeys};
use ringmaster_tls::{Certificate, CertificateFiles, CertificateProblem, ClientCertificates};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{Error, ServerConfig, ServerConnection};

const RELOAD_INTERVAL: Duration = Duration::from_secs(5);
/// Rejected certificates are logged at most this often.
const WARN_INTERVAL_MS: u64 = 1_000;
/// The placeholder for a member's number in [`Tls::name_of`].
const MEMBER: &str = "{member}";

/// The member's side of TLS.
#[derive(Debug)]
pub struct Tls {
    files: CertificateFiles,
    /// The name under which clients reach a member, with [`MEMBER`] for its number.
    host: String,
    me: MemberId,
    current: Arc<CurrentCertificate>,
    /// The configuration that requests no client certificate.
    for_clients: Arc<ServerConfig>,
    verifier: Option<ClientVerifier>,
    pub(crate) for_members: Arc<ServerConfig>,
    pub(crate) to_members: MemberConnector,
    failures: AtomicU64,
    without_certificate: AtomicU64,
    warned_ms: AtomicU64,
    refusals: AtomicU64,
}

/// The certificate presented to clients. Without one their handshakes fail, but the member otherwise keeps working, so
/// a wrong Secret does not cost its data or its vote.
#[derive(Debug)]
struct CurrentCertificate(Mutex<Option<Certificate>>);

impl ResolvesServerCert for CurrentCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.0.lock().as_ref().map(|certificate| Arc::clone(&certificate.key))
    }
}

impl Tls {
    /// `host` is the name under which clients reach a member, with `{member}` for the member's number. Loads the
    /// certificate, even one that clients will reject, since that is better than none. If there is none yet,
    /// [`reload`](Self::reload) loads it later.
    ///
    /// # Errors
    /// The keys for connections between members are unusable.
    pub fn new(
        files: CertificateFiles,
        clients: Option<ClientCertificates>,
        host: &str,
        me: MemberId,
        secrets: &Secrets,
    ) -> Result<Self, Error> {
        let provider = ringmaster_tls::server_provider();
        let current = Arc::new(CurrentCertificate(Mutex::new(None)));
        let resolver: Arc<dyn ResolvesServerCert> = Arc::clone(&current) as _;
        let for_clients = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(resolver);
        let is_mutual = clients.as_ref().is_some_and(|clients| clients.are_required);
        let keys = if is_mutual { MemberKeys::mutual(secrets) } else { MemberKeys::new(secrets) };
        let MemberKeys { server: for_members, connector: to_members } = keys?;
        let tls = Self {
            files,
            host: host.to_owned(),
            me,
            current,
            for_clients: Arc::new(for_clients),
            for_members,
            to_members,
            verifier: clients.map(ClientVerifier::new),
            without_certificate: AtomicU64::new(0),
            warned_ms: AtomicU64::new(0),
            failures: AtomicU64::new(0),
            refusals: AtomicU64::new(0),
        };
        let problem = match tls.reload() {
            Ok(_) => tls.current.0.lock().as_ref().and_then(|certificate| tls.problem(certificate)),
            Err(problem) => Some(problem),
        };
        if let Some(problem) = problem {
            tracing::error!(reason = problem.reason(), "clients cannot use TLS as they should: {problem}");
        }
        if let Err(problem) = tls.reload_client_ca() {
            tracing::error!("client certificates cannot be verified: {problem}");
        }
        Ok(tls)
    }

    pub(crate) fn requires_certificates(&self) -> bool {
        self.verifier.as_ref().is_some_and(|verifier| verifier.options.are_required)
    }

    /// None while certificates are required and no CA bundle could be read.
    pub(crate) fn for_clients(&self) -> Option<Arc<ServerConfig>> {
        let verifying = self.verifier.as_ref().and_then(ClientVerifier::config);
        verifying.or_else(|| (!self.requires_certificates()).then(|| Arc::clone(&self.for_clients)))
    }

    /// Counts a client's completed handshake, and returns the user names in its certificate.
    pub(crate) fn identify(&self, session: &ServerConnection) -> Vec<String> {
        let Some([certificate, ..]) = session.peer_certificates() else {
            self.without_certificate.fetch_add(1, Ordering::Relaxed);
            return Vec::new();
        };
        let field = self.verifier.as_ref().and_then(|verifier| verifier.options.user_from);
        field.map(|field| field.values(certificate)).unwrap_or_default()
    }

    /// The client gets only a TLS alert, so the log has to say what is wrong with its certificate.
    pub(crate) fn record_failure(&self, error: &io::Error, addr: SocketAddr) {
        self.failures.fetch_add(1, Ordering::Relaxed);
        let now_ms = wall_now_ms();
        match error.get_ref().and_then(|cause| ringmaster_tls::explain(cause.downcast_ref()?)) {
            Some(why) if now_ms.abs_diff(self.warned_ms.load(Ordering::Relaxed)) >= WARN_INTERVAL_MS => {
                self.warned_ms.store(now_ms, Ordering::Relaxed);
                tracing::warn!(%addr, "rejected a client: {why}");
            }
            _ => tracing::debug!(%error, %addr, "no TLS"),
        }
    }

    /// Returns whether the bundle has changed. After an error, the last readable bundle stays in use.
    fn reload_client_ca(&self) -> Result<bool, CertificateProblem> {
        self.verifier.as_ref().map_or(Ok(false), |verifier| verifier.reload(&self.for_clients))
    }

    /// The name under which clients reach a member over TLS.
    pub(crate) fn name_of(&self, member: MemberId) -> String {
        self.host.replace(MEMBER, &member.to_string())
    }

    /// Whether the current certificate covers `host`.
    pub(crate) fn covers(&self, host: &str) -> bool {
        self.current.0.lock().as_ref().is_some_and(|current| current.matches_host(host))
    }

    /// Starts a thread that reloads the files until this is dropped.
    ///
    /// # Errors
    /// The thread cannot be spawned.
    pub fn watch_files(self: &Arc<Self>) -> io::Result<()> {
        let tls = Arc::downgrade(self);
        std::thread::Builder::new().name("certificate".into()).spawn(move || follow_files(&tls))?;
        Ok(())
    }

    /// The current certificate's validity period, in seconds since 1970.
    pub(crate) fn validity_s(&self) -> Option<(u64, u64)> {
        self.current.0.lock().as_ref().map(|current| (current.not_before_s, current.not_after_s))
    }

    /// The name, help text and value of each TLS counter.
    pub(crate) fn counters(&self) -> [(&'static str, &'static str, u64); 3] {
        let [failures, refusals, anonymous] =
            [&self.failures, &self.refusals, &self.without_certificate].map(|count| count.load(Ordering::Relaxed));
        [
            ("tls_handshake_failures", "Connections that ended while they agreed on TLS", failures),
            ("tls_refusals", "Connections turned away: without TLS", refusals),
            ("tls_connections_without_certificate", "TLS connections accepted without a client certificate", anonymous),
        ]
    }

    pub(crate) fn count_refusal(&self) {
        self.refusals.fetch_add(1, Ordering::Relaxed);
    }

    fn problem(&self, certificate: &Certificate) -> Option<CertificateProblem> {
        certificate.problem(&self.name_of(self.me), wall_now_ms() / 1_000)
    }

    /// Loads the certificate from the files, unless it is worse than the current one. Returns whether the certificate
    /// changed.
    ///
    /// # Errors
    /// The problem with the files' content. The current certificate stays in use.
    pub fn reload(&self) -> Result<bool, CertificateProblem> {
        let (chain, key) = self.files.read()?;
        let next = Certificate::parse(&chain, &key)?;
        let current = self.current.0.lock().clone();
        if let Some(current) = current {
            let problem = self.problem(&current);
            if next.key.cert == current.key.cert {
                return problem.map_or(Ok(false), Err);
            }
            if let Some(worse) = self.problem(&next).filter(|next| severity(Some(next)) > severity(problem.as_ref())) {
                return Err(worse);
            }
        }
        *self.current.0.lock() = Some(next);
        Ok(true)
    }
}

/// How many clients refuse a certificate with this problem: none, some or all.
fn severity(problem: Option<&CertificateProblem>) -> u8 {
    match problem {
        None => 0,
        Some(CertificateProblem::LacksName { .. }) => 1,
        Some(_) => 2,
    }
}

fn follow_files(tls: &Weak<Tls>) {
    let mut logged = None;
    let mut last_reload = Ok(false);
    loop {
        std::thread::sleep(RELOAD_INTERVAL);
        let Some(tls) = tls.upgrade() else { return };
        let reload = tls.reload_client_ca();
        match &reload {
            Ok(true) => tracing::info!("loaded a new CA bundle for client certificates"),
            Err(problem) if reload != last_reload => tracing::warn!("ignoring the CA bundle for clients: {problem}"),
            Ok(false) | Err(_) => {}
        }
        last_reload = reload;
        let problem = match tls.reload() {
            Ok(true) => {
                tracing::info!("clients are shown another certificate from now on");
                None
            }
            Ok(false) => None,
            Err(problem) => Some(problem),
        };
        // Compare only the reason: the message changes as the time since expiry grows.
        let reason = problem.as_ref().map(CertificateProblem::reason);
        if let Some(problem) = problem.filter(|_| logged != reason) {
            tracing::warn!(reason = problem.reason(), "the certificate is to be renewed: {problem}");
        }
        logged = reason;
    }
}
