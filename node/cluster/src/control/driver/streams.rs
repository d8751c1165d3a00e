//! Tracks the streams to replicas and to slot migration targets. They determine how long client writes wait, and which
//! records the log retains.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringmaster_engine::HeldThrough;
use ringmaster_replica::{DiskAck, Input, StreamId};
use ringmaster_ring::{Holder, Seq, ShardEpoch};
use ringmaster_runtime::env::Env;

use super::Driver;
use crate::replication::{ReplicaStream, Stage, StreamPosition};

/// While this guard exists, the log retains records, even in a shard of one member. Writers never wait for the guard's
/// owner.
pub(crate) struct LogGuard<E: Env>(Arc<Driver<E>>);

impl<E: Env> Drop for LogGuard<E> {
    fn drop(&mut self) {
        self.0.log_readers.fetch_sub(1, Ordering::SeqCst);
        self.0.update_log_retention();
    }
}

impl<E: Env> Driver<E> {
    pub(crate) fn retain_log(self: &Arc<Self>) -> LogGuard<E> {
        self.log_readers.fetch_add(1, Ordering::SeqCst);
        self.update_log_retention();
        LogGuard(Arc::clone(self))
    }

    pub(crate) fn register_stream(&self, replica: Holder, id: StreamId, stream: ReplicaStream) {
        self.streams.lock().insert((replica, id), stream);
        self.update_log_retention();
    }

    /// Throttles writers as needed for lagging replicas and for copies that are short of memory, and makes the log
    /// retain the records that replicas lack. Call this once per `period`.
    pub(crate) fn pace_writers(&self, period: Duration) {
        let Some(ring) = self.view.ring() else { return };
        let shard = ring.members.get(&self.holder.member).and_then(|member| ring.shards.get(&member.shard?));
        let log = self.engine.log();
        let now = self.env.now();
        let mut writers = self.writers.lock();
        let mut work = self.work.lock();
        let end = log.end().seq;
        writers.record(log.appended_bytes(), now);
        work.record(end, self.engine.work.bytes(), now);
        // On a replica, use the committed sequence number that the primary sent: the primary holds at least those
        // records.
        let in_sync = self.gate.committed().max(self.gate.replica_mark());
        let mut all = in_sync;
        let mut wait = period * u32::from(self.memory_demand().writers_wait_percent) / 100;
        let mut consider = |stream: &mut ReplicaStream, stage: &dyn Fn(bool) -> Stage| {
            let Some(StreamPosition { seq, is_scanning }) = stream.progress.reached(now) else { return };
            let stage = stage(is_scanning);
            let work_lag = work.lag_after(seq);
            wait = wait.max(stream.pace.wait(stage, log.lag_after(seq), &writers, now, period));
            let for_work = stream.work_pace.wait(stage, work_lag, &work.writers, now, period);
            if work_lag.lacks_bytes > 0 {
                wait = wait.max(for_work);
            }
            all = all.min(seq);
        };
        for ((replica, _), stream) in self.streams.lock().iter_mut() {
            consider(stream, &|is_scanning| match shard {
                Some(shard) if shard.has_in_sync(*replica) => Stage::InSync,
                None => Stage::InSync,
                Some(_) if is_scanning => Stage::Scanning,
                Some(_) => Stage::CatchingUp,
            });
        }
        // The log must retain the records that a migration target lacks, as it does for a replica in a full sync.
        self.moves.each_stream(|stream| consider(stream, &|_| Stage::Importing));
        if let Some((seq, for_disk)) = self.disk_link.pace(log, &writers, now, period) {
            (all, wait) = (all.min(seq), wait.max(for_disk));
        }
        log.set_held(HeldThrough { in_sync, all });
        if log.is_awaited() {
            (self.wake)();
        }
        work.forget(all, end);
        work.writers.record_pause(wait);
        writers.record_pause(wait);
        self.moves.set_writers_wait(now.plus(wait));
        if !wait.is_zero() {
            self.activity.record(now);
            (self.hold_writes)(wait);
        }
    }

    /// Makes the log retain records only if they have a reader, or may soon. A shard of one member has no replica to
    /// read them, and a later spare starts with a full sync anyway. But a migration target resumes from the log after
    /// its stream broke, and a disk reads the log like a replica.
    pub(crate) fn update_log_retention(&self) {
        // Hold this lock until the log is updated, so that the latest decision wins.
        let streams = self.streams.lock();
        let expects_no_reader = self.view.ring().is_some_and(|ring| {
            let shard = ring.members.get(&self.holder.member).and_then(|member| member.shard);
            let is_alone = shard.is_some_and(|shard| ring.members_of(shard).count() <= 1);
            ring.settings.copies <= 1 && is_alone && ring.moves.iter().all(|other| Some(other.from) != shard)
        });
        let is_read = !streams.is_empty() || self.moves.has_streams() || self.log_readers.load(Ordering::SeqCst) > 0;
        self.has_readers.store(!expects_no_reader || is_read, Ordering::SeqCst);
        self.engine.log().set_retaining(!expects_no_reader || is_read || self.has_disk);
    }

    pub(crate) fn unregister_stream(&self, replica: Holder, stream: StreamId) {
        self.streams.lock().remove(&(replica, stream));
        self.update_log_retention();
        self.handle(Input::ReplicaLost { stream, from: replica });
    }

    pub(crate) fn handle_ack(
        &self,
        stream: StreamId,
        from: Holder,
        epoch: ShardEpoch,
        seq: Seq,
        disk: Option<DiskAck>,
    ) {
        self.report_log_end();
        self.handle(match disk {
            None => Input::Ack { stream, from, epoch, seq },
            Some(disk) => Input::AckWithDisk { stream, from, epoch, seq, disk },
        });
    }
}
