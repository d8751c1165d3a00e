//! Proxies a client to a member, and transparently switches to another member between two requests.
//!
//! A replaced member closes its connections while their clients are idle. But over a slow link such as
//! `kubectl port-forward`, the next request may already be in flight, and fails. Only the client's end of the link
//! knows that no request is in flight.

use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Notify, watch};

use super::connect;
use super::conversation::{Conversation, Messages, is_error};

const READ_BYTES: usize = 16 << 10;
/// The client waits while the connection to the next member is set up. After this timeout it stays with its current
/// member.
const SETUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Proxies a connection until either side closes. `newest` is the port of the member that clients should use.
pub(super) async fn relay(mut client: TcpStream, mut newest: watch::Receiver<Option<u16>>) -> io::Result<()> {
    let Some(mut tried) = *newest.borrow_and_update() else { return Ok(()) };
    let mut member = connect(tried).await?;
    client.set_nodelay(true)?;
    let conversation = Mutex::new(Conversation::default());
    while let Some((next, setup)) =
        proxy_until_idle((&mut client, &mut member), &conversation, &mut newest, tried).await?
    {
        tried = next;
        if let Ok(Ok(connection)) = tokio::time::timeout(SETUP_TIMEOUT, connect_with_setup(next, &setup)).await {
            member = connection;
        }
    }
    Ok(())
}

/// Copies bytes both ways until there is a newer member than the one last `tried` and the connection is idle. Returns
/// that member's port and the setup requests to replay, or `None` once the connection has closed.
async fn proxy_until_idle(
    (client, member): (&mut TcpStream, &mut TcpStream),
    conversation: &Mutex<Conversation>,
    newest: &mut watch::Receiver<Option<u16>>,
    tried: u16,
) -> io::Result<Option<(u16, Vec<Vec<u8>>)>> {
    let ((mut from_client, mut to_client), (mut from_member, mut to_member)) = (client.split(), member.split());
    let replied = Notify::new();
    // Requests are recorded before they are forwarded and replies afterwards, so no byte is in flight when the
    // conversation looks idle.
    let requests = async {
        let mut buffer = vec![0; READ_BYTES];
        while let count @ 1.. = from_client.read(&mut buffer).await? {
            let bytes = buffer.get(..count).unwrap_or_default();
            lock(conversation).record_requests(bytes);
            to_member.write_all(bytes).await?;
        }
        // The member answers the requests that it has received, and then closes too.
        to_member.shutdown().await?;
        std::future::pending().await
    };
    let replies = async {
        let mut buffer = vec![0; READ_BYTES];
        while let count @ 1.. = from_member.read(&mut buffer).await? {
            let bytes = buffer.get(..count).unwrap_or_default();
            to_client.write_all(bytes).await?;
            lock(conversation).record_replies(bytes);
            replied.notify_one();
        }
        Ok(None)
    };
    let idle = async {
        loop {
            let next = newest.borrow_and_update().filter(|next| *next != tried);
            if let Some(found) = next.and_then(|next| Some((next, lock(conversation).setup_requests()?.to_vec()))) {
                return found;
            }
            tokio::select! {
                () = replied.notified() => {}
                Ok(()) = newest.changed() => {}
            }
        }
    };
    tokio::select! {
        // Check for an idle connection before reading the client's next request.
        biased;
        found = idle => Ok(Some(found)),
        ended = replies => ended,
        failed = requests => failed,
    }
}

/// Connects to a member and replays the client's setup requests.
async fn connect_with_setup(port: u16, setup: &[Vec<u8>]) -> io::Result<TcpStream> {
    let mut member = connect(port).await?;
    // A forwarded port accepts connections even if its pod is gone. Any reply to the PING proves that the pod is there.
    member.write_all(&[&setup.concat(), &b"*1\r\n$4\r\nPING\r\n"[..]].concat()).await?;
    let (mut messages, mut replies, mut buffer) = (Messages::default(), Vec::new(), vec![0; READ_BYTES]);
    while replies.len() <= setup.len() {
        let count = member.read(&mut buffer).await?;
        let heads = buffer.get(..count).filter(|_| count > 0).and_then(|bytes| messages.feed(bytes));
        replies.extend(heads.ok_or(io::ErrorKind::UnexpectedEof)?);
    }
    // The client's password may have been revoked. The client then keeps its current connection.
    let is_refused = replies.iter().take(setup.len()).any(|reply| is_error(reply));
    if is_refused { Err(io::ErrorKind::PermissionDenied.into()) } else { Ok(member) }
}

fn lock(conversation: &Mutex<Conversation>) -> MutexGuard<'_, Conversation> {
    conversation.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::local_proxy::conversation::tests::request;
    use crate::loopback::HOST;

    async fn listener() -> (TcpListener, u16) {
        let listener = TcpListener::bind((HOST, 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        (listener, port)
    }

    async fn expect_bytes(stream: &mut TcpStream, expected: &[u8]) {
        let mut received = vec![0; expected.len()];
        stream.read_exact(&mut received).await.unwrap();
        assert_eq!(received.escape_ascii().to_string(), expected.escape_ascii().to_string());
    }

    async fn pass(from: &mut TcpStream, to: &mut TcpStream, bytes: &[u8]) {
        from.write_all(bytes).await.unwrap();
        expect_bytes(to, bytes).await;
    }

    /// The test plays the members. The Kubernetes test `outside` covers real ones.
    #[tokio::test]
    async fn after_its_reply_a_client_moves_to_the_next_member_that_accepts_its_password() {
        let (proxy, first, refusing, last) = (listener().await, listener().await, listener().await, listener().await);
        let (route, newest) = watch::channel(Some(first.1));
        let mut client = TcpStream::connect((HOST, proxy.1)).await.unwrap();
        tokio::spawn(relay(proxy.0.accept().await.unwrap().0, newest));
        let mut old = first.0.accept().await.unwrap().0;
        pass(&mut client, &mut old, &request("AUTH right")).await;
        pass(&mut old, &mut client, b"+OK\r\n").await;
        let setup = [request("AUTH right"), request("PING")].concat();
        let mut next = None;
        for ((listener, port), replies) in [(refusing, "-WRONGPASS\r\n-NOAUTH\r\n"), (last, "+OK\r\n+PONG\r\n")] {
            pass(&mut client, &mut old, &request("INCR a")).await;
            route.send_replace(Some(port));
            pass(&mut old, &mut client, b":1\r\n").await;
            let next = next.insert(listener.accept().await.unwrap().0);
            expect_bytes(next, &setup).await;
            next.write_all(replies.as_bytes()).await.unwrap();
        }
        let mut next = next.unwrap();
        pass(&mut client, &mut next, &request("INCR a")).await;
        pass(&mut next, &mut client, b":2\r\n").await;
        assert_eq!(old.read(&mut [0]).await.unwrap(), 0, "the old member is let go");
    }
}
