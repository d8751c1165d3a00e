//! What a shard's streams have to do with disks. A member that loads its own asks the primary which of its last records still count. A primary
//! reads from its disk what a replica lacks and the log in memory has dropped. Where a disk is behind, streams and writers may wait for it.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::Thread;
use std::time::Duration;

use parking_lot::Mutex;
use ringmaster_engine::{Batch, Lag, ShardLog};
use ringmaster_replica::{Access, Admission, History, MemberCore, Mono, RefuseReason};
use ringmaster_ring::{Feature, Holder, Seq};
use ringmaster_runtime::env::{Env, within};
use ringmaster_store::{LogReader, Logs, StoreError};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::oneshot;

use super::frame::{PrimaryFrame, ReplicaFrame, write_with_payload};
use super::pace::{Pace, Stage, Writers};
use super::receive::{Lost, reach, read_whole};
use crate::control::Driver;
use crate::peer::{FrameError, Identity, Purpose, write_frame};

/// How long a member that loads waits for a primary: a failover from its own former process takes less.
const PRIMARY_LIMIT: Duration = Duration::from_secs(3);
/// The same once it knows the ring, while no process of the in-sync set answers, as after a power cut.
const ANYBODY_LIMIT: Duration = Duration::from_millis(600);
const ASK_EVERY: Duration = Duration::from_millis(25);
/// Nobody waits for a disk that has taken nothing for so long, and how often one is looked at that somebody waits for.
const STILL_MAX: Duration = Duration::from_secs(1);
const DISK_LOOK: Duration = Duration::from_millis(1);
/// A replica that is not in sync yet gives its disk longer: one fsync of all that it has missed may take seconds.
const STILL_MAX_BEHIND: Duration = Duration::from_secs(5);
/// About how many bytes of records are read from the disk at a time.
const READ_BYTES: usize = 1 << 20;
/// A replica that lacks more of the log than the data has, and more than this, gets the data.
const REPLAY_BYTES_MIN: u64 = 64 << 20;

/// What the streams and the storage thread tell each other. Without a disk it stays empty.
#[derive(Debug, Default)]
pub(crate) struct DiskLink {
    /// The durable records, and the lineage of the data that they belong to.
    logs: Mutex<Option<(u64, Logs)>>,
    /// A record that could not be read. No replica is offered the disk's log from before there.
    unreadable: AtomicU64,
    appended: Mutex<Option<Appended>>,
    pace: Mutex<Pace>,
    thread: OnceLock<Thread>,
    /// The storage thread sleeps, and somebody will wait for the next record to be synced.
    awaits_records: AtomicBool,
}

/// How far a disk has come that follows the log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Appended {
    pub(crate) seq: Seq,
    pub(crate) at: Mono,
    /// Somebody waits for its fsyncs.
    pub(crate) is_urgent: bool,
}

impl DiskLink {
    /// Makes the caller the thread that is woken.
    pub(crate) fn attach(&self) {
        let _once = self.thread.set(std::thread::current());
    }

    pub(crate) fn offer(&self, logs: Option<(u64, Logs)>) {
        *self.logs.lock() = logs;
    }

    pub(crate) fn note_appended(&self, appended: Option<Appended>) {
        *self.appended.lock() = appended;
    }

    /// The last record that the disk has taken, and for how much of the next `period` writers wait for it. They do as for a replica in sync
    /// where their replies wait for the disk in any case, and otherwise never.
    pub(crate) fn pace(
        &self,
        log: &ShardLog,
        writers: &Writers,
        now: Mono,
        period: Duration,
    ) -> Option<(Seq, Duration)> {
        let Appended { seq, is_urgent, .. } = self.follows(log, now, STILL_MAX)?;
        let wait = is_urgent.then(|| self.pace.lock().wait(Stage::InSync, log.lag_after(seq), writers, now, period));
        Some((seq, wait.unwrap_or_default()))
    }

    /// None for a disk that has stopped, lost touch or is stuck: nobody waits for that.
    fn follows(&self, log: &ShardLog, now: Mono, still_max: Duration) -> Option<Appended> {
        let appended = (*self.appended.lock())?;
        (now.since(appended.at) < still_max && appended.seq >= log.kept_after()).then_some(appended)
    }

    pub(crate) fn wake(&self) {
        if let Some(thread) = self.thread.get() {
            thread.unpark();
        }
    }

    /// The storage thread calls this before its last look at the log. The log's lock orders the two against an append.
    pub(crate) fn await_records(&self, awaits: bool) {
        self.awaits_records.store(awaits, Ordering::Relaxed);
    }

    /// To be called after the log has grown. Of all writes between two fsyncs only the first pays for waking the thread.
    pub(crate) fn note_records(&self) {
        if self.awaits_records.load(Ordering::Relaxed) && self.awaits_records.swap(false, Ordering::Relaxed) {
            self.wake();
        }
    }
}

/// Waits while data comes faster than the disk tier takes it. A replica cannot refuse it, and would run out of memory.
pub(super) async fn await_tier<E: Env>(driver: &Driver<E>) {
    while driver.engine().outruns_tier() {
        driver.env().sleep(DISK_LOOK).await;
    }
}

/// Brings the values back from the disk tier that a batch builds on. Other streams go on meanwhile.
pub(super) async fn read_ahead<E: Env>(driver: &Driver<E>, batch: &Batch) {
    if let Some(ahead) = driver.engine().read_ahead(batch) {
        std::future::poll_fn(|cx| ahead.poll(cx)).await;
        ahead.finish();
    }
}

/// Waits while `bytes` more would push records out of this replica's log that its disk lacks: a replica that catches up gets them faster than a
/// disk may take them. It does not wait where that would delay replies which do not wait for the disk.
pub(super) async fn await_disk<E: Env>(driver: &Driver<E>, bytes: usize) {
    let (link, log, env) = (driver.disk_link(), driver.engine().log(), driver.env());
    if link.thread.get().is_none() {
        return;
    }
    while let Some(Appended { seq, at, is_urgent }) = link.follows(log, env.now(), STILL_MAX_BEHIND) {
        let Lag { lacks_bytes, room_bytes, .. } = log.lag_after(seq);
        let has_room = lacks_bytes == 0 || lacks_bytes + 2 * bytes <= room_bytes;
        let is_awaited = is_urgent && env.now().since(at) < STILL_MAX;
        if has_room || (!is_awaited && driver.inspect(MemberCore::is_in_sync) != Some(false)) {
            return;
        }
        link.wake();
        env.sleep(DISK_LOOK).await;
    }
}

/// The log on this member's disk, if a replica that ends at `after` is best served from there.
pub(super) fn logs_after<E: Env>(driver: &Driver<E>, after: Seq) -> Option<Logs> {
    let link = driver.disk_link();
    let (lineage, logs) = link.logs.lock().clone()?;
    let is_worth_it = logs.bytes_after(after) <= driver.engine().data_bytes().max(REPLAY_BYTES_MIN);
    let is_there = after > Seq(0) && after.0 >= link.unreadable.load(Ordering::Relaxed) && logs.has_after(after);
    (is_there && is_worth_it && driver.disk_duty()?.lineage == lineage).then_some(logs)
}

/// Reads the next records, those after `after`, on a thread that may block. None are returned once the reader has no more.
pub(super) async fn read_some<E: Env>(
    driver: &Driver<E>,
    mut reader: LogReader,
    after: Seq,
) -> Option<(LogReader, Vec<Batch>)> {
    let (tell, told) = oneshot::channel();
    driver.env().spawn_blocking(move || {
        let (mut batches, mut bytes) = (Vec::new(), 0);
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
        drop(tell.send((reader, batches, read)));
    });
    let (reader, batches, read) = told.await.ok()?;
    if let Err(error) = read {
        tracing::warn!(%error, "a replica cannot get from the disk what it lacks");
        let bad = batches.last().map_or(after, |batch| batch.last).next();
        driver.disk_link().unreadable.fetch_max(bad.0, Ordering::Relaxed);
        return None;
    }
    Some((reader, batches))
}

/// Answers [`ReplicaFrame::AskHistory`]. Only a primary with a lease does: the ring may yet undo any other history.
pub(super) async fn tell_history<E: Env>(driver: &Driver<E>, to: &mut (impl AsyncWrite + Unpin)) {
    let history = driver.history();
    let serves = driver.gate().may_execute(Access::Read, driver.env().now()) == Admission::Yes;
    let frame = match serves && history == driver.history() {
        true => PrimaryFrame::History { history },
        false => PrimaryFrame::Refused { reason: RefuseReason::NotPrimary },
    };
    // Whoever asked may have gone.
    if write_with_payload(to, &frame, &[]).await.is_ok() {
        drop(to.flush().await);
    }
}

/// The history of the process that serves this member's shard. None if no process does so soon.
pub(crate) async fn primary_history<E: Env>(driver: &Driver<E>, identity: &Identity) -> Option<History> {
    let (env, began) = (driver.env(), driver.env().now());
    let asking = async {
        let mut answered_at = began;
        while env.now().since(answered_at) < ANYBODY_LIMIT {
            if driver.ring().is_none() {
                answered_at = env.now();
            }
            let ring = driver.ring().filter(|ring| ring.has(Feature::Storage));
            let shard = ring.as_ref().and_then(|ring| ring.shard_of_member(identity.member));
            let in_sync = shard.iter().flat_map(|(_, shard)| &shard.in_sync);
            let in_sync = in_sync.map(|(member, boot)| Holder { member: *member, boot: *boot });
            let others: Vec<Holder> = in_sync.filter(|other| other.member != identity.member).collect();
            for other in others {
                match ask(driver, identity, other).await {
                    Ok(PrimaryFrame::History { history }) => return Some(history),
                    Ok(_) => answered_at = env.now(),
                    Err(_) => {}
                }
            }
            env.sleep(ASK_EVERY).await;
        }
        None
    };
    within(env, PRIMARY_LIMIT, asking).await.flatten()
}

async fn ask<E: Env>(driver: &Driver<E>, identity: &Identity, whom: Holder) -> Result<PrimaryFrame, Lost> {
    let (mut reading, mut writing) = reach(driver, identity, whom, Purpose::Stream).await?;
    write_frame(&mut writing, &ReplicaFrame::AskHistory).await?;
    writing.flush().await.map_err(FrameError::from)?;
    Ok(read_whole(driver.env(), &mut reading, |_| {}).await?.0)
}
