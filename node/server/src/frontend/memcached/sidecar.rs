//! What a memcached connection does for a client with a sidecar: it starts from a ticket, sends checkpoints, and moves.

use ringmaster_engine::Protocol;
use ringmaster_engine::memcached::{Arrival, FrameLimits, Framer, Request, binary};
use ringmaster_ring::Database;

use super::Connection;
use crate::frontend::adapter::Disconnect;
use crate::frontend::sidecar::Start;
use crate::proxy::sidecar::Ties;
use crate::proxy::ticket::{Snapshot, TicketError};

/// The command that reads a key, and does not even change its expiry.
const GET: &str = "mc.get";

/// Serves the session of a sidecar's link.
pub(in crate::frontend) async fn serve(start: Start, bucket: Option<(String, Database)>) -> Result<(), TicketError> {
    let Start { thread, stream, registration, sidecar, address: _, ticket, input, doubtful_bytes } = start;
    let bucket = bucket.as_ref().map(|(name, db)| (name.as_str(), *db));
    let mut connection = Connection::new(&thread, stream, &registration, bucket).ok_or(TicketError::User)?;
    if let Some(ticket) = ticket {
        connection.adapter.session.log_in_by_ticket(&thread.shared.acl, &ticket)?;
        ticket.snapshot.refills.into_iter().for_each(|(key, token)| connection.refills.insert(key, &token));
    }
    if !only_reads(input.get(..doubtful_bytes).unwrap_or_default()) {
        return Err(TicketError::WriteInDoubt);
    }
    (connection.input, connection.sidecar) = (input, Some(sidecar));
    connection.serve().await;
    Ok(())
}

impl Connection {
    /// Call this when all complete requests are answered. Fails once the session has moved.
    pub(super) async fn checkpoint_or_move(&mut self) -> Result<(), Disconnect> {
        let Some(sidecar) = self.sidecar.as_ref().filter(|_| !self.framer.is_dropping()) else { return Ok(()) };
        let session = &mut self.adapter.session;
        sidecar.mark_changed_if(std::mem::take(&mut session.is_changed));
        sidecar.checkpoint(self.offset + self.at as u64, 0, Some(|| session.snapshot(Protocol::Resp2)));
        if !(sidecar.must_stop(Some(Ties::default()), Some(self.batches)) && sidecar.is_ready()) {
            return Ok(());
        }
        let snapshot = session.snapshot(Protocol::Resp2).map(|login| Snapshot { refills: self.refills.all(), ..login });
        let Some(ticket) = sidecar.ticket_for_move(snapshot) else { return Ok(()) };
        Box::pin(sidecar.hand_over(&ticket, self.input.get(self.at..).unwrap_or_default())).await;
        Err(Disconnect)
    }
}

/// Whether executing the complete requests in `input` changes nothing.
fn only_reads(mut input: &[u8]) -> bool {
    let mut framer = Framer::default();
    let limits = FrameLimits { line_bytes_max: input.len(), data_bytes_max: 0 };
    loop {
        let (is_read, len) = match framer.next(input, limits) {
            Arrival::Incomplete(_) | Arrival::Malformed(_) | Arrival::LineTooLong => return true,
            Arrival::Dropped(len) => (true, len),
            Arrival::Request { line, len, .. } => match line.request {
                Ok(Request::Retrieve { operation, .. } | Request::Keyed(operation)) => {
                    (operation.command() == GET, len)
                }
                request => (!matches!(request, Ok(Request::FlushAll)), len),
            },
            Arrival::Binary { packet, len } => match packet.request() {
                binary::Request::Keyed { command, .. } => (command == GET, len),
                request => (!matches!(request, binary::Request::FlushAll | binary::Request::TooLarge), len),
            },
        };
        if !is_read {
            return false;
        }
        input = input.get(len..).unwrap_or_default();
    }
}
