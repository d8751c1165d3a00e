//! Connects the consistency check between copies to the ring, the HTTP API and the replica core.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmaster_ring::{CheckResult, Command, Holder, MemberId, Ring, Seq, ShardEpoch};
use ringmaster_runtime::env::{Env, within};
use tokio::sync::oneshot;

use super::{Driver, RingRequest, Upstream};
use crate::replication::{CheckCounters, Order, ReplicaFrame};

/// How long a replica that cannot apply a record delays its exit, so that the ring can record the difference.
const LAST_REPORT_TIMEOUT: Duration = Duration::from_millis(500);

impl<E: Env> Driver<E> {
    /// Compares all data with each connected replica now, and returns for each whether it differs. A replica is left
    /// out if its check could not finish. Dropping the future returns the check to its background pace.
    pub async fn check_replicas(&self) -> BTreeMap<MemberId, bool> {
        let mut pending = Vec::new();
        for ((replica, _), stream) in self.streams.lock().iter() {
            let (request, result) = oneshot::channel();
            // If the stream has ended, the receiver reports that.
            drop(stream.orders.send(Order::Check(request)));
            pending.push((replica.member, result));
        }
        let mut results = BTreeMap::new();
        for (member, result) in pending {
            results.extend(result.await.map(|differs| (member, differs)));
        }
        results
    }

    pub fn check_counters(&self) -> &CheckCounters {
        &self.check_counters
    }

    pub(crate) fn stream_count(&self) -> u32 {
        self.streams.lock().len() as u32
    }

    /// Proposes a check result unless the ring already has it. Returns whether it was proposed.
    pub(crate) fn report_check(&self, replica: Holder, epoch: ShardEpoch, differs: bool) -> bool {
        let (Some(ring), Some(shard)) = (self.ring(), self.shard()) else { return false };
        let result = CheckResult { shard, epoch, replica, differs };
        let is_due = ring.lacks_result(result);
        if is_due {
            self.send(RingRequest::Propose(Command::RecordCheck(result)));
        }
        is_due
    }

    /// Compares the digests that the primary sent with this replica's data, and sends the result.
    pub(crate) fn answer_probe(&self, following: Upstream, at: Seq, items: &[u8]) {
        let cpu_before = self.env.thread_cpu_time();
        let comparison = self.engine.compare(at, items);
        let took = self.env.thread_cpu_time().saturating_sub(cpu_before);
        self.check_counters.add_time(took);
        // The replica core may have ended the stream meanwhile, and started to discard or to serve the data. Taking the
        // core's lock makes such a decision visible here.
        if self.inspect(|_| *self.following.borrow()).flatten() == Some(following) {
            self.reply(following.stream, ReplicaFrame::Compared { comparison, took });
        }
    }

    /// Marks this replica as differing in the ring, before it exits over a record that does not fit its data. Otherwise
    /// bad data on its disk would make every later process exit too, and nothing would report the cause.
    pub(crate) async fn report_unfit_record(&self, epoch: ShardEpoch) {
        tracing::error!("this replica differs from its primary: a record does not fit its data");
        if self.report_check(self.holder, epoch, true) {
            let mut rings = self.view.subscribe();
            let is_marked = |ring: &Ring| ring.differs(self.holder.member);
            let marked = async { rings.wait_for(|ring| ring.as_deref().is_some_and(is_marked)).await.is_ok() };
            within(&self.env, LAST_REPORT_TIMEOUT, marked).await;
        }
    }
}
