//! MONITOR: clients that see every command that this member executes.
//!
//! Tracks those clients and formats commands for them. Without any monitor, a command costs one atomic load.

use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;
use ringmaster_engine::{CommandSpec, Flags};
use ringmaster_replica::Mono;
use ringmaster_ring::Database;
use ringmaster_runtime::env::wall_now_us;

use super::Shared;
use super::command_log::redacted;
use super::mail::Message;
use super::registry::Client;

/// How long a monitor that waits to begin keeps read leases from being issued, after the last one has expired.
const START_TIMEOUT_MS: u64 = 1_000;

#[derive(Debug, Default)]
pub(crate) struct Monitors {
    count: AtomicUsize,
    /// Until when a monitor is expected to begin, in ms since startup.
    expected_until_ms: AtomicU64,
    clients: Mutex<Vec<Arc<Client>>>,
}

/// Keeps a client registered as a monitor until it is dropped.
#[derive(Debug)]
pub(crate) struct MonitorGuard {
    shared: Arc<Shared>,
    client: Arc<Client>,
}

impl MonitorGuard {
    pub(crate) fn begin(shared: &Arc<Shared>, client: &Arc<Client>) -> Self {
        let mut clients = shared.monitors.clients.lock();
        clients.push(Arc::clone(client));
        shared.monitors.count.store(clients.len(), Ordering::Relaxed);
        client.info.monitors.store(true, Ordering::Relaxed);
        Self { shared: Arc::clone(shared), client: Arc::clone(client) }
    }
}

impl Drop for MonitorGuard {
    fn drop(&mut self) {
        let mut clients = self.shared.monitors.clients.lock();
        clients.retain(|client| client.id != self.client.id);
        self.shared.monitors.count.store(clients.len(), Ordering::Relaxed);
        self.client.info.monitors.store(false, Ordering::Relaxed);
    }
}

impl Shared {
    /// Stops issuing read leases, so that a new monitor misses no read. If some are still valid, returns when they end,
    /// in ms since startup.
    pub(crate) fn prepare_monitor(&self, now: Mono) -> Option<u64> {
        let expect_at = |at: Mono| {
            let until_ms = self.clock.ms_of(at).saturating_add(START_TIMEOUT_MS);
            self.monitors.expected_until_ms.fetch_max(until_ms, Ordering::Relaxed);
        };
        expect_at(now);
        let leases_end = self.control().read_leases_end();
        expect_at(leases_end);
        (leases_end > now).then(|| self.clock.ms_of(leases_end))
    }
}

impl Monitors {
    /// Whether a monitor is active, or about to begin.
    pub(super) fn is_wanted(&self, now_ms: u64) -> bool {
        self.is_active() || now_ms < self.expected_until_ms.load(Ordering::Relaxed)
    }

    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        self.count.load(Ordering::Relaxed) > 0
    }

    /// Sends a command to all monitors, unless it is an admin command. `from` is the client's address, or `lua` for a
    /// script.
    #[cold]
    pub(crate) fn show(&self, spec: &CommandSpec, args: &[&[u8]], (db, from): (Database, &str), bytes_max: usize) {
        if is_admin_command(spec, args) {
            return;
        }
        let line: Message = line(wall_now_us(), spec, args, (db, from)).into();
        for client in &*self.clients.lock() {
            // A client that does not keep up is closed.
            client.send(&line, bytes_max);
        }
    }
}

fn is_admin_command(spec: &CommandSpec, args: &[&[u8]]) -> bool {
    let is_admin = |subcommand: &&[u8]| {
        let subcommand = String::from_utf8_lossy(subcommand).to_ascii_lowercase();
        spec.subcommand_categories(&subcommand).any(|category| category == "admin")
    };
    spec.flags.has(Flags::ADMIN) || spec.flags.has(Flags::CONTAINER) && args.get(1).is_some_and(is_admin)
}

fn line(now_us: u64, spec: &CommandSpec, args: &[&[u8]], (db, from): (Database, &str)) -> Vec<u8> {
    let mut line = Vec::with_capacity(64);
    // Writing to a vector does not fail.
    let _ = write!(line, "+{}.{:06} [{} {from}]", now_us / 1_000_000, now_us % 1_000_000, db.account());
    for arg in redacted(spec, args) {
        line.extend_from_slice(b" \"");
        for byte in arg {
            match byte {
                b'"' | b'\\' => line.extend_from_slice(&[b'\\', *byte]),
                b'\n' => line.extend_from_slice(b"\\n"),
                b'\r' => line.extend_from_slice(b"\\r"),
                b'\t' => line.extend_from_slice(b"\\t"),
                7 => line.extend_from_slice(b"\\a"),
                8 => line.extend_from_slice(b"\\b"),
                b' '..=b'~' => line.push(*byte),
                _ => drop(write!(line, "\\x{byte:02x}")),
            }
        }
        line.push(b'"');
    }
    line.extend_from_slice(b"\r\n");
    line
}

#[cfg(test)]
mod tests {
    use ringmaster_engine::lookup;

    use super::*;

    #[test]
    fn a_command_is_one_line_whatever_is_in_it() {
        let args: [&[u8]; 3] = [b"set", b"a \"b\"", b"\x00\r\n\xff"];
        let line = line(1_700_000_000_000_042, lookup(b"set").unwrap(), &args, (Database::from_byte(3), "127.0.0.1:5"));
        assert_eq!(
            String::from_utf8(line).unwrap(),
            "+1700000000.000042 [3 127.0.0.1:5] \"set\" \"a \\\"b\\\"\" \"\\x00\\r\\n\\xff\"\r\n"
        );
    }
}
