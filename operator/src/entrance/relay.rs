//! Proxies a client to a member, and transparently switches to another member between two requests.
//!
//! A replaced member closes its connections while their clients are idle. But over a slow link such as `kubectl
//! port-forward`, the next request may already be in flight, and fails. Only the client's end of the link knows that no
//! request is in flight.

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
const GREETED_WITHIN: Duration = Duration::from_secs(5);

/// Proxies a connection until either side closes. `newest` is the port of the member that clients should use.
pub(super) async fn relay(mut client: TcpStream, mut newest: watch::Receiver<Option<u16>>) -> io::Result<()> {
    let Some(mut tried) = *newest.borrow_and_update() else { return Ok(()) };
    let mut member = connect(tried).await?;
    client.set_nodelay(true)?;
    let conversation = Mutex::new(Conversation::default());
    while let Some((next, greeting)) =
        pass_until_rest((&mut client, &mut member), &conversation, &mut newest, tried).await?
    {
        tried = next;
        if let Ok(Ok(greeted)) = tokio::time::timeout(GREETED_WITHIN, greet(next, &greeting)).await {
            member = greeted;
        }
    }
    Ok(())
}

/// Copies bytes both ways until there is a newer member than the one last `tried` and the connection is idle. Returns
/// that member's port and the setup requests to replay, or `None` once the connection has closed.
async fn pass_until_rest(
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
        let mut room = vec![0; READ_BYTES];
        while let count @ 1.. = from_client.read(&mut room).await? {
            let bytes = room.get(..count).unwrap_or_default();
            lock(conversation).note_requests(bytes);
            to_member.write_all(bytes).await?;
        }
        // The member answers the requests that it has received, and then closes too.
        to_member.shutdown().await?;
        std::future::pending().await
    };
    let replies = async {
        let mut room = vec![0; READ_BYTES];
        while let count @ 1.. = from_member.read(&mut room).await? {
            let bytes = room.get(..count).unwrap_or_default();
            to_client.write_all(bytes).await?;
            lock(conversation).note_replies(bytes);
            replied.notify_one();
        }
        Ok(None)
    };
    let rest = async {
        loop {
            let next = newest.borrow_and_update().filter(|next| *next != tried);
            if let Some(found) = next.and_then(|next| Some((next, lock(conversation).greeting()?.to_vec()))) {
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
        found = rest => Ok(Some(found)),
        ended = replies => ended,
        failed = requests => failed,
    }
}

/// Connects to a member and replays the client's setup requests.
async fn greet(port: u16, greeting: &[Vec<u8>]) -> io::Result<TcpStream> {
    let mut member = connect(port).await?;
    // A forwarded port accepts connections even if its pod is gone. Any reply to the PING proves that the pod is there.
    member.write_all(&[&greeting.concat(), &b"*1\r\n$4\r\nPING\r\n"[..]].concat()).await?;
    let (mut messages, mut replies, mut room) = (Messages::default(), Vec::new(), vec![0; READ_BYTES]);
    while replies.len() <= greeting.len() {
        let count = member.read(&mut room).await?;
        let heads = room.get(..count).filter(|_| count > 0).and_then(|bytes| messages.take(bytes));
        replies.extend(heads.ok_or(io::ErrorKind::UnexpectedEof)?);
    }
    // The client's password may have been revoked. The client then keeps its current connection.
    let is_refused = replies.iter().take(greeting.len()).any(|reply| is_error(reply));
    if is_refused { Err(io::ErrorKind::PermissionDenied.into()) } else { Ok(member) }
}

fn lock(conversation: &Mutex<Conversation>) -> MutexGuard<'_, Conversation> {
    conversation.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::entrance::conversation::tests::request;
    use crate::loopback::HOST;

    async fn listener() -> (TcpListener, u16) {
        let listener = TcpListener::bind((HOST, 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        (listener, port)
    }

    async fn hear(stream: &mut TcpStream, expected: &[u8]) {
        let mut heard = vec![0; expected.len()];
        stream.read_exact(&mut heard).await.unwrap();
        assert_eq!(heard.escape_ascii().to_string(), expected.escape_ascii().to_string());
    }

    async fn pass(from: &mut TcpStream, to: &mut TcpStream, bytes: &[u8]) {
        from.write_all(bytes).await.unwrap();
        hear(to, bytes).await;
    }

    /// The test plays the members. The Kubernetes test `outside` covers real ones.
    #[tokio::test]
    async fn a_client_goes_on_at_the_next_member_that_takes_its_password_once_it_has_its_reply() {
        let (entrance, first, refusing, last) =
            (listener().await, listener().await, listener().await, listener().await);
        let (lead, newest) = watch::channel(Some(first.1));
        let mut client = TcpStream::connect((HOST, entrance.1)).await.unwrap();
        tokio::spawn(relay(entrance.0.accept().await.unwrap().0, newest));
        let mut old = first.0.accept().await.unwrap().0;
        pass(&mut client, &mut old, &request("AUTH right")).await;
        pass(&mut old, &mut client, b"+OK\r\n").await;
        let greeting = [request("AUTH right"), request("PING")].concat();
        let mut next = None;
        for ((listener, port), replies) in [(refusing, "-WRONGPASS\r\n-NOAUTH\r\n"), (last, "+OK\r\n+PONG\r\n")] {
            pass(&mut client, &mut old, &request("INCR a")).await;
            lead.send_replace(Some(port));
            pass(&mut old, &mut client, b":1\r\n").await;
            let next = next.insert(listener.accept().await.unwrap().0);
            hear(next, &greeting).await;
            next.write_all(replies.as_bytes()).await.unwrap();
        }
        let mut next = next.unwrap();
        pass(&mut client, &mut next, &request("INCR a")).await;
        pass(&mut next, &mut client, b":2\r\n").await;
        assert_eq!(old.read(&mut [0]).await.unwrap(), 0, "the old member is let go");
    }
}
