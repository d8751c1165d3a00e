//! The interaction of replication streams with disks. A member that loads its disk asks the primary which of its last
//! records are still valid. A primary reads from its disk the records that a replica lacks and the in-memory log has
//! dropped. Streams and writers may wait for a lagging disk.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::Thread;
use std::time::Duration;

use parking_lot::Mutex;
use ringmaster_engine::{Batch, Lag, ShardLog};
use ringmaster_replica::{Access, Admission, History, MemberCore, Mono, RefuseReason};
use ringmaster_ring::{Holder, Seq};
use ringmaster_runtime::env::{Env, within};
use ringmaster_store::{LogReader, Logs, StoreError};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::oneshot;

use super::frame::{PrimaryFrame, ReplicaFrame, write_with_payload};
use super::pace::{Pace, Stage, Writers};
use super::receive::{ReceiveError, connect_to, read_with_payload};
use crate::control::Driver;
use crate::peer::{FrameError, Identity, Purpose, write_frame};

/// How long a loading member waits for a primary. A failover from its own previous process takes less time.
const PRIMARY_TIMEOUT: Duration = Duration::from_secs(3);
/// The shorter timeout for when the ring is known but no in-sync process answers, as after a power cut.
const NO_ANSWER_TIMEOUT: Duration = Duration::from_millis(600);
const RETRY_INTERVAL: Duration = Duration::from_millis(25);
/// Streams and writers stop waiting for a disk that has made no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);
const DISK_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// An out-of-sync replica waits longer for its disk, because one fsync of everything that it missed can take seconds.
const CATCH_UP_STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// About how many bytes of records are read from the disk at a time.
const READ_BYTES: usize = 1 << 20;
/// A replica gets a full sync instead of the disk's log if the missing records exceed both the data size and this.
const REPLAY_BYTES_MIN: u64 = 64 << 20;

/// State shared between the streams and the storage thread. Without a disk it stays empty.
#[derive(Debug, Default)]
pub(crate) struct DiskLink {
    /// The log files, and the value of the `lineage` counter that identifies the data set they belong to.
    logs: Mutex<Option<(u64, Logs)>>,
    /// A record that could not be read. No replica is offered the disk's log from before there.
    unreadable: AtomicU64,
    appended: Mutex<Option<DiskProgress>>,
    pace: Mutex<Pace>,
    thread: OnceLock<Thread>,
    /// Set while the storage thread sleeps and the next record should wake it.
    awaits_records: AtomicBool,
}

/// How far the storage thread has appended the log to the disk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskProgress {
    pub(crate) seq: Seq,
    pub(crate) at: Mono,
    /// Whether anything, such as a reply, waits for the disk's fsyncs.
    pub(crate) is_urgent: bool,
}

impl DiskLink {
    /// Registers the calling thread as the storage thread, which [`Self::wake`] unparks.
    pub(crate) fn attach(&self) {
        let _once = self.thread.set(std::thread::current());
    }

    pub(crate) fn offer(&self, logs: Option<(u64, Logs)>) {
        *self.logs.lock() = logs;
    }

    pub(crate) fn set_progress(&self, appended: Option<DiskProgress>) {
        *self.appended.lock() = appended;
    }

    /// Returns the last record appended to the disk, and how much of the next `period` writers must wait for the disk.
    /// They are throttled as for an in-sync replica if their replies wait for the disk anyway, and otherwise not at
    /// all.
    pub(crate) fn pace(
        &self,
        log: &ShardLog,
        writers: &Writers,
        now: Mono,
        period: Duration,
    ) -> Option<(Seq, Duration)> {
        let DiskProgress { seq, is_urgent, .. } = self.live_progress(log, now, STALL_TIMEOUT)?;
        let wait = is_urgent.then(|| self.pace.lock().wait(Stage::InSync, log.lag_after(seq), writers, now, period));
        Some((seq, wait.unwrap_or_default()))
    }

    /// Returns the disk's progress, or `None` if it has stopped, is stuck, or lacks records that the log has dropped.
    /// Such a disk is not waited for.
    fn live_progress(&self, log: &ShardLog, now: Mono, timeout: Duration) -> Option<DiskProgress> {
        let appended = (*self.appended.lock())?;
        (now.since(appended.at) < timeout && appended.seq >= log.kept_after()).then_some(appended)
    }

    pub(crate) fn wake(&self) {
        if let Some(thread) = self.thread.get() {
            thread.unpark();
        }
    }

    /// Sets whether the next record wakes the storage thread. That thread calls this before its last check of the log,
    /// and the log's lock orders both steps against an append.
    pub(crate) fn await_records(&self, awaits: bool) {
        self.awaits_records.store(awaits, Ordering::Relaxed);
    }

    /// Call this after the log has grown. Only the first write between two fsyncs pays for waking the storage thread.
    pub(crate) fn notify_append(&self) {
        if self.awaits_records.load(Ordering::Relaxed) && self.awaits_records.swap(false, Ordering::Relaxed) {
            self.wake();
        }
    }
}

/// Waits while data arrives faster than the disk tier can store it. A replica cannot reject writes, and would run out
/// of memory.
pub(super) async fn await_tier<E: Env>(driver: &Driver<E>) {
    while driver.engine().is_tier_overloaded() {
        driver.env().sleep(DISK_POLL_INTERVAL).await;
    }
}

/// Prefetches from the disk tier the values that a batch modifies. Other streams keep running meanwhile.
pub(super) async fn read_ahead<E: Env>(driver: &Driver<E>, batch: &Batch) {
    if let Some(ahead) = driver.engine().read_ahead(batch) {
        std::future::poll_fn(|cx| ahead.poll(cx)).await;
        ahead.finish();
    }
}

/// Waits while appending `bytes` would evict records from this replica's log that its disk still lacks. A replica that
/// catches up can receive records faster than its disk writes them. Does not wait if that would delay replies that do
/// not depend on the disk.
pub(super) async fn await_disk<E: Env>(driver: &Driver<E>, bytes: usize) {
    let link = driver.disk_link();
    let log = driver.engine().log();
    let env = driver.env();
    if link.thread.get().is_none() {
        return;
    }
    while let Some(DiskProgress { seq, at, is_urgent }) = link.live_progress(log, env.now(), CATCH_UP_STALL_TIMEOUT) {
        let Lag { lacks_bytes, room_bytes, .. } = log.lag_after(seq);
        let has_room = lacks_bytes == 0 || lacks_bytes + 2 * bytes <= room_bytes;
        let is_awaited = is_urgent && env.now().since(at) < STALL_TIMEOUT;
        if has_room || (!is_awaited && driver.inspect(MemberCore::is_in_sync) != Some(false)) {
            return;
        }
        link.wake();
        env.sleep(DISK_POLL_INTERVAL).await;
    }
}

/// Returns this member's log files, if they are the best way to catch up a replica whose log ends at `after`.
pub(super) fn logs_after<E: Env>(driver: &Driver<E>, after: Seq) -> Option<Logs> {
    let link = driver.disk_link();
    let (lineage, logs) = link.logs.lock().clone()?;
    let is_worth_it = logs.bytes_after(after) <= driver.engine().data_bytes().max(REPLAY_BYTES_MIN);
    let is_there = after > Seq(0) && after.0 >= link.unreadable.load(Ordering::Relaxed) && logs.has_after(after);
    (is_there && is_worth_it && driver.disk_duty()?.lineage == lineage).then_some(logs)
}

/// Reads the next records after `after` on a blocking thread. The list is empty once the reader has no more.
pub(super) async fn read_some<E: Env>(
    driver: &Driver<E>,
    mut reader: LogReader,
    after: Seq,
) -> Option<(LogReader, Vec<Batch>)> {
    let (sender, receiver) = oneshot::channel();
    driver.env().spawn_blocking(move || {
        let mut batches = Vec::new();
        let mut bytes = 0;
        let mut read = || -> Result<(), StoreError> {
            while bytes < READ_BYTES
                && let Some(batch) = reader.next_batch()?
            {
                bytes += batch.bytes.len();
                batches.push(batch);
            }
            Ok(())
        };
        let read = read();
        // The stream may have ended meanwhile.
        drop(sender.send((reader, batches, read)));
    });
    let (reader, batches, read) = receiver.await.ok()?;
    if let Err(error) = read {
        tracing::warn!(%error, "a replica cannot get from the disk what it lacks");
        let bad = batches.last().map_or(after, |batch| batch.last).next();
        driver.disk_link().unreadable.fetch_max(bad.0, Ordering::Relaxed);
        return None;
    }
    Some((reader, batches))
}

/// Answers [`ReplicaFrame::AskHistory`] with where each epoch began in the log. Only a primary with a lease does so,
/// because any other member's log may still be rolled back.
pub(super) async fn send_history<E: Env>(driver: &Driver<E>, to: &mut (impl AsyncWrite + Unpin)) {
    let history = driver.history();
    let serves = driver.gate().may_execute(Access::Read, driver.env().now()) == Admission::Yes;
    let frame = match serves && history == driver.history() {
        true => PrimaryFrame::History { history },
        false => PrimaryFrame::Refused { reason: RefuseReason::NotPrimary },
    };
    // The requester may have disconnected.
    if write_with_payload(to, &frame, &[]).await.is_ok() {
        drop(to.flush().await);
    }
}

/// Asks the primary of this member's shard where each epoch began in its log. Returns `None` if no primary answers in
/// time, or if the ring has no other member.
pub(crate) async fn primary_history<E: Env>(driver: &Driver<E>, identity: &Identity) -> Option<History> {
    let env = driver.env();
    let began = driver.env().now();
    let asking = async {
        let mut answered_at = began;
        while env.now().since(answered_at) < NO_ANSWER_TIMEOUT {
            match driver.ring() {
                None => answered_at = env.now(),
                Some(ring) if ring.members.keys().eq([&identity.member]) => return None,
                Some(_) => {}
            }
            let ring = driver.ring();
            let shard = ring.as_ref().and_then(|ring| ring.shard_of_member(identity.member));
            let in_sync = shard.iter().flat_map(|(_, shard)| &shard.in_sync);
            let in_sync = in_sync.map(|(member, boot)| Holder { member: *member, boot: *boot });
            let others: Vec<Holder> = in_sync.filter(|other| other.member != identity.member).collect();
            for other in others {
                match request_history(driver, identity, other).await {
                    Ok(PrimaryFrame::History { history }) => return Some(history),
                    Ok(_) => answered_at = env.now(),
                    Err(_) => {}
                }
            }
            env.sleep(RETRY_INTERVAL).await;
        }
        None
    };
    within(env, PRIMARY_TIMEOUT, asking).await.flatten()
}

async fn request_history<E: Env>(
    driver: &Driver<E>,
    identity: &Identity,
    peer: Holder,
) -> Result<PrimaryFrame, ReceiveError> {
    let (mut reading, mut writing) = connect_to(driver, identity, peer, Purpose::Stream).await?;
    write_frame(&mut writing, &ReplicaFrame::AskHistory).await?;
    writing.flush().await.map_err(FrameError::from)?;
    Ok(read_with_payload(driver.env(), &mut reading, |_| {}).await?.0)
}
