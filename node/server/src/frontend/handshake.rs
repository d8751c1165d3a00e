//! Detects TLS on a new connection, and performs the handshake.
//!
//! A handshake begins with byte 22, which no request does, so one port serves clients with and without TLS. Members
//! that forward requests use the same port, and are recognized by the server name that they send (SNI).

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringmaster_engine::ParseLimits;
use ringmaster_ring::TlsUse;
use ringmaster_runtime::peer::keys::{MEMBERS_NAME, begins_with_tls};
use rustls::server::Acceptor;
use tokio::net::TcpStream;
use tokio_rustls::LazyConfigAcceptor;

use crate::frontend::connection::Connection;
use crate::net::input::Input;
use crate::net::stream::ClientStream;
use crate::state::registry::{Client, Registration};
use crate::state::thread::Thread;
use crate::state::tls::Tls;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client that lacks the required TLS gets error replies before it is disconnected.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client has to read the alert of a failed handshake.
const ALERT_TIMEOUT: Duration = Duration::from_secs(1);
const REFUSAL: &[u8] = b"-ERR this cluster needs TLS: use rediss://\r\n";

/// Serves a new client of a member that offers TLS.
pub(crate) async fn serve(thread: Rc<Thread>, tls: Arc<Tls>, socket: TcpStream, registration: Registration) {
    let Some(stream) = negotiate(&tls, socket, &registration.client).await else { return };
    if lacks_required_tls(&thread, &stream) {
        tls.count_refusal();
        refuse(stream).await;
        return drop(registration);
    }
    Box::new(Connection::new(thread, stream, registration)).run().await;
}

/// Waits for a client's first byte, and performs the TLS handshake if the client starts one. Returns `None` if the
/// handshake fails or the connection must be closed.
pub(crate) async fn negotiate(tls: &Tls, socket: TcpStream, client: &Client) -> Option<ClientStream> {
    let opened = tokio::select! {
        biased;
        () = client.close_requested() => return None,
        opened = open(tls, socket, client) => opened,
    };
    let stream = opened.inspect_err(|error| tls.record_failure(error, client.addr.effective()));
    stream.ok().inspect(|stream| client.over_tls.store(stream.is_over_tls(), Ordering::Relaxed))
}

/// Whether TLS is required and the client does not use it.
pub(crate) fn lacks_required_tls(thread: &Thread, stream: &ClientStream) -> bool {
    let by_ring = || thread.rings.newest().is_some_and(|topology| topology.ring.settings.tls == TlsUse::Required);
    !stream.is_over_tls() && (thread.shared.tls.as_ref().is_some_and(|tls| tls.requires_certificates()) || by_ring())
}

/// Tells a RESP client that it has to use TLS.
pub(super) async fn refuse(stream: ClientStream) {
    drop(tokio::time::timeout(REFUSAL_TIMEOUT, reject_requests(stream)).await);
}

/// Replies to every request with the TLS error. Most libraries send some setup requests first, and hide their errors.
async fn reject_requests(mut stream: ClientStream) -> io::Result<()> {
    let limits = ParseLimits::AUTHENTICATED.unauthenticated();
    let mut input = Input::new();
    loop {
        stream.readable().await?;
        match stream.try_read_buf(input.read_buffer()) {
            Ok(0) => return Ok(()),
            Ok(count) => input.record_read(count),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            Err(error) => return Err(error),
        }
        let mut replies = Vec::new();
        loop {
            input.parse_ahead(&limits);
            let Some(len) = input.request().map_err(io::Error::other)? else { break };
            input.consume(len);
            replies.extend_from_slice(REFUSAL);
        }
        input.forget(None);
        stream.try_write(&replies)?;
    }
}

/// Waits for the first byte. A client that sends nothing has no handshake timeout, just as when TLS is off.
async fn open(tls: &Tls, socket: TcpStream, client: &Client) -> io::Result<ClientStream> {
    if !begins_with_tls(&socket).await {
        return Ok(ClientStream::Plain(socket));
    }
    // Boxed, because the future is large and would otherwise take up memory for the lifetime of every connection.
    let handshake = Box::pin(accept_tls(tls, socket, client));
    tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await?
}

async fn accept_tls(tls: &Tls, socket: TcpStream, client: &Client) -> io::Result<ClientStream> {
    let begun = LazyConfigAcceptor::new(Acceptor::default(), socket).await?;
    let is_member = begun.client_hello().server_name() == Some(MEMBERS_NAME);
    let config = if is_member { Some(Arc::clone(&tls.for_members)) } else { tls.for_clients() };
    let config = config.ok_or_else(|| io::Error::other("there is no CA bundle for client certificates"))?;
    let (socket, session) = match begun.into_stream(config).into_fallible().await {
        Ok(stream) => stream.into_inner(),
        Err((error, socket)) => {
            // With TLS 1.3 the client is already sending requests. Closing now would reset the connection and lose
            // the alert.
            let mut stream = ClientStream::Plain(socket);
            stream.shutdown_write();
            drop(tokio::time::timeout(ALERT_TIMEOUT, stream.discard_to_end(4 << 10)).await);
            return Err(error);
        }
    };
    if !is_member {
        client.certified_names.get_or_init(|| tls.identify(&session));
    }
    Ok(ClientStream::over_tls(socket, session))
}
