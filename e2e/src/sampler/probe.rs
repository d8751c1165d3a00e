//! Probes each shard with small writes, a few milliseconds apart, and measures the time between acknowledgements. The
//! writes go directly to the slot's primary, without a client library's backoff and retries, so the gap is the time for
//! which the shard itself accepted no writes.
//!
//! In: each new ring. Out: each acknowledged write and the gap before it, passed to the checker.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use ringmaster_ring::{Address, Ring, Shard, ShardId, Slot};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::checker::Checker;
use super::lock;

/// The pause between a reply and the next write.
const PAUSE: Duration = Duration::from_millis(5);
/// How long to wait for a connection or a reply while the ring names no other primary.
const REPLY_TIMEOUT: Duration = Duration::from_millis(1_000);
/// How much longer to wait for a reply once the ring names another primary.
const FORMER_PRIMARY_TIMEOUT: Duration = Duration::from_millis(50);
const RETRY_DELAY: Duration = Duration::from_millis(2);

/// Probes one shard until the future is dropped. If the probed slot migrates to another shard, the probe follows it.
pub(super) async fn run(shard: ShardId, mut rings: watch::Receiver<Ring>, checker: Arc<Mutex<Checker>>) {
    let Some((slot, request)) = request_for(&rings.borrow(), shard) else { return };
    let mut probe = Probe { slot, request, connection: None, moved_to: None };
    let mut acknowledged: Option<Instant> = None;
    loop {
        match probe.write(&mut rings).await {
            Ok(()) => {
                let now = Instant::now();
                if let Some(last) = acknowledged.replace(now) {
                    lock(&checker).observe_probe(shard, now - last);
                }
                sleep(PAUSE).await;
            }
            Err(_) => {
                probe.connection = None;
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Returns a slot of the shard, and an encoded SET of a key in that slot.
fn request_for(ring: &Ring, shard: ShardId) -> Option<(Slot, Vec<u8>)> {
    let slot = first_slot_to_migrate(ring.shards.get(&shard)?)?;
    let key = (0..u32::MAX).map(|n| format!("pulse:{n}")).find(|key| Slot::of_key(key.as_bytes()) == slot)?;
    Some((slot, format!("*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n$1\r\n1\r\n", key.len()).into_bytes()))
}

/// The slot that a shard would migrate first: the last one of its longest range.
pub(crate) fn first_slot_to_migrate(shard: &Shard) -> Option<Slot> {
    shard.slots.iter().max_by_key(|range| range.count()).map(|range| range.last)
}

struct Probe {
    slot: Slot,
    request: Vec<u8>,
    connection: Option<(Address, TcpStream)>,
    /// The address to try next instead of the ring's primary, such as the target of a MOVED reply.
    moved_to: Option<Address>,
}

impl Probe {
    async fn write(&mut self, rings: &mut watch::Receiver<Ring>) -> Result<()> {
        let ring_primary = primary_of(&rings.borrow_and_update(), self.slot).context("no primary has an address")?;
        let to = self.moved_to.take().unwrap_or_else(|| ring_primary.clone());
        let mut stream = match self.connection.take() {
            Some((address, stream)) if address == to => stream,
            _ => {
                let target = (to.host.as_str(), to.client_port);
                let Ok(Ok(stream)) = timeout(REPLY_TIMEOUT, TcpStream::connect(target)).await else {
                    // Try another copy. Waiting for the sampler's next ring would add a delay that the shard did not
                    // cause.
                    self.moved_to = other_copy(&rings.borrow(), self.slot, &to);
                    bail!("nobody listens");
                };
                stream.set_nodelay(true)?;
                stream
            }
        };
        stream.write_all(&self.request).await?;
        let reply = tokio::select! {
            reply = read_line(&mut stream) => reply?,
            () = sleep(REPLY_TIMEOUT) => bail!("no answer"),
            () = wait_for_new_primary(rings, self.slot, &ring_primary) => bail!("another is the primary now"),
        };
        if let Some(moved) = reply.strip_prefix("-MOVED ") {
            let (host, port) =
                moved.rsplit(' ').next().and_then(|to| to.rsplit_once(':')).context("MOVED to nowhere")?;
            self.moved_to = Some(Address { host: host.to_owned(), client_port: port.parse()?, ..to });
            bail!("moved");
        }
        if reply != "+OK" {
            bail!("{reply}");
        }
        self.connection = Some((to, stream));
        Ok(())
    }
}

fn primary_of(ring: &Ring, slot: Slot) -> Option<Address> {
    let serves = |shard: &&Shard| shard.slots.iter().any(|range| range.contains(slot));
    let primary = ring.shards.values().find(serves)?.primary.member;
    Some(ring.members.get(&primary)?.present.as_ref()?.address.clone())
}

fn other_copy(ring: &Ring, slot: Slot, gone: &Address) -> Option<Address> {
    let (_, shard) = ring.shard_of_slot(slot)?;
    let present = shard.in_sync.keys().filter_map(|id| ring.members.get(id)?.present.as_ref());
    present.map(|present| &present.address).find(|address| address.host != gone.host).cloned()
}

/// Resolves shortly after the ring names another primary. The former primary's reply often still arrives in that time.
async fn wait_for_new_primary(rings: &mut watch::Receiver<Ring>, slot: Slot, ring_primary: &Address) {
    while rings.changed().await.is_ok() {
        if primary_of(&rings.borrow_and_update(), slot).as_ref() != Some(ring_primary) {
            return sleep(FORMER_PRIMARY_TIMEOUT).await;
        }
    }
    std::future::pending().await
}

async fn read_line(stream: &mut TcpStream) -> Result<String> {
    let mut line = Vec::new();
    let mut buffer = [0; 256];
    loop {
        let count = stream.read(&mut buffer).await?;
        if count == 0 {
            bail!("the connection ended");
        }
        line.extend_from_slice(buffer.get(..count).unwrap_or_default());
        if let Some(line) = line.strip_suffix(b"\r\n") {
            return Ok(String::from_utf8_lossy(line).into_owned());
        }
    }
}
