//! What a memcached connection does for a client with a sidecar: it starts from a ticket, sends checkpoints, and moves.

use ringmaster_engine::Protocol;
use ringmaster_engine::memcached::{Arrival, FrameLimits, Framer, Request, binary};
use ringmaster_ring::Database;

use super::Connection;
use crate::frontend::adapter::Disconnect;
use crate::frontend::sidecar::Start;
use crate::proxy::sidecar::Ties;
use crate::proxy::ticket::Snapshot;
use crate::state::refusals::Refusal;

/// The command that reads a key, and does not even change its expiry.
const GET: &str = "mc.get";

/// Serves the session of a sidecar's link.
pub(in crate::frontend) async fn serve(start: Start, bucket: Option<(String, Database)>) -> Result<(), Refusal> {
    let Start { thread, stream, registration, sidecar, nodes: _, ticket, input, doubtful_bytes } = start;
    let bucket = bucket.as_ref().map(|(name, db)| (name.as_str(), *db));
    let mut connection = Connection::new(&thread, stream, &registration, bucket).ok_or(Refusal::User)?;
    if let Some(ticket) = ticket {
        connection.adapter.session.log_in_by_ticket(&thread.shared.acl, &ticket)?;
        ticket.snapshot.refills.into_iter().for_each(|(key, token)| connection.refills.insert(key, &token));
    }
    last_write(input.get(..doubtful_bytes).unwrap_or_default())?
        .map(|offset| sidecar.doubt_through(offset))
        .transpose()?;
    (connection.input, connection.sidecar) = (input, Some(sidecar));
    connection.serve().await;
    Ok(())
}

impl Connection {
    /// Names the next request of the batch, whose line, packet or key begins at `start` in the input.
    #[inline]
    pub(super) fn name_request(&mut self, command: &str, start: usize) {
        let Some(sidecar) = &self.sidecar else { return };
        let Some(naming) = &sidecar.naming else { return };
        self.adapter.outlasts_failover = sidecar.names_requests();
        let is_followed = self.at < self.input_bytes;
        self.adapter.session.request.name = naming.name(self.offset + start as u64, command != GET, is_followed);
    }

    /// Call this when all complete requests are answered. Fails once the session has moved.
    pub(super) async fn checkpoint_or_move(&mut self) -> Result<(), Disconnect> {
        let Some(sidecar) = self.sidecar.as_ref().filter(|_| !self.framer.is_dropping()) else { return Ok(()) };
        let session = &mut self.adapter.session;
        sidecar.mark_changed_if(std::mem::take(&mut session.is_changed));
        let offset = self.offset + self.at as u64;
        sidecar.checkpoint(offset, 0, Some(|| session.snapshot(Protocol::Resp2)));
        if !(sidecar.must_stop(Some(offset), Some(Ties::default()), Some(self.batches)) && sidecar.is_ready()) {
            return Ok(());
        }
        let snapshot = session.snapshot(Protocol::Resp2).map(|login| Snapshot { refills: self.refills.all(), ..login });
        let Some(ticket) = sidecar.ticket_for_move(snapshot) else { return Ok(()) };
        Box::pin(sidecar.hand_over(&ticket, self.input.get(self.at..).unwrap_or_default())).await;
        Err(Disconnect)
    }
}

/// The offset of the last byte of the last complete request in `input` that needs a receipt.
fn last_write(input: &[u8]) -> Result<Option<u64>, Refusal> {
    let mut framer = Framer::default();
    let limits = FrameLimits { line_bytes_max: input.len(), data_bytes_max: input.len() };
    let mut end = 0;
    let mut last = None;
    loop {
        let (command, len) = match framer.next(input.get(end..).unwrap_or_default(), limits) {
            Arrival::Incomplete(_) | Arrival::Malformed(_) | Arrival::LineTooLong => return Ok(last),
            Arrival::Dropped(len) => (GET, len),
            Arrival::Request { line, len, .. } => match line.request {
                Ok(Request::Retrieve { operation, .. } | Request::Keyed(operation)) => (operation.command(), len),
                Ok(Request::FlushAll) => return Err(Refusal::Command),
                _ => (GET, len),
            },
            Arrival::Binary { packet, len } => match packet.request() {
                binary::Request::Keyed { command, .. } => (command, len),
                binary::Request::FlushAll | binary::Request::TooLarge => return Err(Refusal::Command),
                _ => (GET, len),
            },
        };
        end += len;
        if command != GET {
            last = Some(end as u64 - 1);
        }
    }
}
