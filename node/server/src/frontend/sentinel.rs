//! A connection to the Sentinel port.
//!
//! The port requires no password, so its requests never reach the dispatcher. `session` implements all of its commands.

mod session;

use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use ringmaster_engine::{ParseLimits, ParseStatus, Protocol, ReplyBuf, RequestParser};
use session::SentinelSession;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::http_api::socket::Socket;
use crate::net::stream::ClientStream;
use crate::state::registry::{Client, MemoryUsage, Registration};
use crate::state::retirement::poll_close_due;
use crate::state::thread::Thread;

/// Enough arguments to subscribe to each kind of Sentinel event.
const LIMITS: ParseLimits = ParseLimits { bulk_bytes_max: 4 << 10, args_max: 64, ..ParseLimits::AUTHENTICATED };
/// Replies are sent after each read, so this bounds them too.
const READ_BYTES: u64 = 2 << 10;

pub(super) const TOO_MANY: &[u8] = b"-ERR max number of clients reached\r\n";

/// Serves a client until either side closes the connection.
pub(super) async fn serve(thread: Rc<Thread>, stream: ClientStream, registration: Registration) {
    let (Some(config), client) = (&thread.config.sentinel, &registration.client) else { return };
    let socket = Socket::new(stream, Rc::clone(&thread), Arc::clone(client));
    tokio::select! {
        () = client.close_requested() => {}
        _ = answer_all(SentinelSession::new(&thread, config, client), socket) => {}
    }
}

async fn answer_all(mut session: SentinelSession<'_>, mut socket: Socket) -> io::Result<()> {
    let mut input = Vec::new();
    let mut parser = RequestParser::new();
    let mut reply = ReplyBuf::new(Protocol::Resp2);
    while !session.has_ended {
        let mut limited = (&mut socket).take(READ_BYTES);
        session.has_ended = tokio::select! {
            biased;
            count = limited.read_buf(&mut input) => count? == 0,
            () = until_retired(session.thread, session.client) => true,
        };
        while !session.has_ended {
            match parser.advance(&input, &LIMITS) {
                Ok(ParseStatus::Incomplete) => break,
                Ok(ParseStatus::Complete { consumed }) => {
                    session.execute(&parser.args(&input).collect::<Vec<_>>(), &mut reply);
                    input.drain(..consumed);
                }
                Err(error) => {
                    session.thread.counters.protocol_errors().add(1);
                    reply.error(&format!("ERR {error}"));
                    session.has_ended = true;
                }
            }
        }
        let total = input.capacity() + parser.held_bytes() + reply.capacity() + session.held_bytes();
        session.client.record_memory(MemoryUsage { total, ..MemoryUsage::default() });
        socket.write_all(reply.as_bytes()).await?;
        reply.clear();
        tokio::task::yield_now().await;
    }
    socket.shutdown().await
}

/// Returns when the member is retired and the idle client should reconnect to another member.
async fn until_retired(thread: &Thread, client: &Client) {
    let mut timer = None;
    poll_fn(|cx| {
        client.register(cx.waker());
        poll_close_due(cx, thread, client, &mut timer)
    })
    .await;
}
