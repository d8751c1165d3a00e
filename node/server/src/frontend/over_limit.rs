//! Handles a connection that arrives while `maxclients` is reached.
//!
//! It is refused, unless its first request proves that it comes from another member, whose client was counted there.

use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringmaster_engine::ParseLimits;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::connection::Connection;
use super::handshake::{lacks_required_tls, negotiate};
use crate::net::input::Input;
use crate::net::stream::ClientStream;
use crate::proxy::introduction::Introduction;
use crate::state::registry::Registration;
use crate::state::thread::Thread;

const REFUSAL: &[u8] = b"-ERR max number of clients reached\r\n";
/// How long the peer has for its first byte, and then for its first request.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) async fn serve(thread: Rc<Thread>, socket: TcpStream, peer: SocketAddr) {
    let mut stream = match register(&thread, &socket, peer) {
        Some(registration) if timeout(FIRST_REQUEST_TIMEOUT, socket.peek(&mut [0])).await.is_ok() => {
            let opened = match &thread.shared.tls {
                Some(tls) => negotiate(tls, socket, &registration.client).await,
                None => Some(ClientStream::Plain(socket)),
            };
            let Some(mut stream) = opened else { return };
            if let Ok(Ok(input)) = timeout(FIRST_REQUEST_TIMEOUT, first_request(&mut stream)).await
                && is_introduction(&thread, &input)
                && !lacks_required_tls(&thread, &stream)
            {
                thread.counters.connections_accepted().add(1);
                registration.client.is_unlisted.store(false, Ordering::Relaxed);
                return Box::new(Connection::new(thread, stream, registration).with_input(input)).run().await;
            }
            stream
        }
        _ => ClientStream::Plain(socket),
    };
    thread.counters.connections_refused().add(1);
    // The peer may have gone already. One small write into an empty socket buffer does not wait.
    if stream.writable().await.is_ok() {
        let _ = stream.try_write(REFUSAL);
    }
}

/// `None` if there are no other members, or no room for their connections.
fn register(thread: &Thread, socket: &TcpStream, peer: SocketAddr) -> Option<Registration> {
    let shared = &thread.shared;
    thread.rings.newest().filter(|topology| shared.secrets.is_some() && topology.ring.members.len() > 1)?;
    let local = socket.local_addr().ok()?;
    let forwarded_max = thread.limits().forwarded_max();
    let registration = shared.registry.admit_as_forwarded(peer, local, shared.clock.now_ms(), forwarded_max)?;
    registration.client.is_unlisted.store(true, Ordering::Relaxed);
    Some(registration)
}

async fn first_request(stream: &mut ClientStream) -> io::Result<Input> {
    let mut input = Input::new();
    while input.request().map_err(io::Error::other)?.is_none() {
        stream.readable().await?;
        match stream.try_read_buf(input.read_buffer()) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(count) => input.record_read(count),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
        input.parse_ahead(&ParseLimits::AUTHENTICATED.unauthenticated());
    }
    Ok(input)
}

fn is_introduction(thread: &Thread, input: &Input) -> bool {
    let shared = &thread.shared;
    let args = input.args().collect::<Vec<_>>();
    let [b"CLIENT", b"FORWARDED", _, signed @ ..] = args.as_slice() else { return false };
    shared.secrets.as_ref().is_some_and(|secrets| Introduction::read(signed, shared.holder, secrets).is_some())
}
