//! Executes a named request at most once: looks for its receipt first, and adds one to its record (ADR 0053).
//!
//! Both happen while the request's lanes are held, so two attempts of one request cannot overlap.

use std::cell::Cell;

use ringmaster_ring::{Feature, Slot, SlotRange};

use super::{Engine, ExecOutcome, Txn};
use crate::keyspace_scan::ScanScope;
use crate::receipts::{RequestName, Unresolved};
use crate::record::{Effect, Receipt, ReceiptChange, RecordWriter};
use crate::resp::ReplyBuf;

/// A longer reply is not copied into its receipt.
const REPLY_BYTES_MAX: usize = 1 << 20;

/// The name of the request that an execution runs.
#[derive(Debug)]
pub struct Named {
    pub name: RequestName,
    /// The slot by which the request was routed.
    pub slot: Option<Slot>,
    /// Set if the execution has returned [`ExecOutcome::NotPermitted`], and must not be retried.
    pub unresolved: Cell<Option<Unresolved>>,
}

impl Engine {
    /// Ends the execution if its request must not run, because an earlier attempt has run it or may have.
    #[inline(always)]
    pub(super) fn recall(&self, txn: &Txn<'_>, reply: &mut ReplyBuf) -> Option<ExecOutcome> {
        self.recall_named(txn.named?, reply)
    }

    #[inline(never)]
    fn recall_named(&self, named: &Named, reply: &mut ReplyBuf) -> Option<ExecOutcome> {
        match self.receipts.find(&named.name, named.slot).transpose()? {
            Ok(stored) => {
                reply.raw(&stored);
                Some(ExecOutcome::Replied { after: self.log.end().seq, wrote: false })
            }
            Err(unresolved) => {
                named.unresolved.set(Some(unresolved));
                Some(ExecOutcome::NotPermitted)
            }
        }
    }

    /// Like [`Self::finish`], for a request whose reply begins at `start` in the buffer.
    #[inline(always)]
    pub(super) fn finish_request(&self, txn: &mut Txn<'_>, reply: &ReplyBuf, start: usize) -> ExecOutcome {
        if let Some(named) = txn.named {
            txn.add_receipt(&named.name, reply, start);
        }
        self.finish(txn)
    }

    pub(super) fn apply_to_receipts(&self, change: ReceiptChange<'_>) {
        self.receipts.apply(change, self.now(), self.limits.maxmemory_bytes());
    }

    /// Writes what the receiver of a scan needs of the table. Only a replica gets the receipts themselves.
    pub(crate) fn describe_receipts(&self, scope: ScanScope, writer: &mut RecordWriter) {
        if !self.has_feature(Feature::Receipts) || scope == ScanScope::Backup {
            return;
        }
        let mut push = |change: ReceiptChange<'_>| writer.push(&Effect::Receipts(change));
        self.receipts.describe_fences(&mut push);
        if scope == ScanScope::FullSync {
            self.receipts.describe(push);
        } else if scope == ScanScope::Snapshot && self.receipts.is_used() {
            push(ReceiptChange::Horizon { slots: SlotRange::ALL, at: self.now() });
        }
    }
}

impl Txn<'_> {
    /// Adds a request's receipt to the record, if it needs one. A lone request that has changed nothing can run again.
    #[inline(never)]
    pub(super) fn add_receipt(&mut self, name: &RequestName, reply: &ReplyBuf, start: usize) {
        let RequestName { session, attempt, offset, part, unanswered_bytes, .. } = *name;
        if self.has_changed() || self.has_issued_token || name.is_pipelined || name.in_doubt_since.is_some() {
            let is_whole = |bytes: &&[u8]| bytes.len() == reply.bytes_from(start) && !reply.is_too_long();
            let reply = reply.as_bytes().get(start..).filter(is_whole).filter(|bytes| bytes.len() <= REPLY_BYTES_MAX);
            let reply = reply.unwrap_or_default();
            self.change_receipts(ReceiptChange::Add(Receipt {
                session,
                attempt,
                offset,
                part,
                unanswered_bytes,
                reply,
            }));
        }
    }

    /// Keeps an earlier attempt from running a request that is about to wait for data. Returns the name for its waiter.
    pub(super) fn begin_named_wait(&mut self) -> Option<RequestName> {
        let name @ RequestName { session, attempt, .. } = self.named.filter(|_| self.write_permit().is_some())?.name;
        if name.in_doubt_since.is_some() {
            self.change_receipts(ReceiptChange::Fence { session, attempt });
        }
        Some(name)
    }

    /// Does nothing in an execution that only reads.
    fn change_receipts(&mut self, change: ReceiptChange<'_>) {
        if self.write_permit().is_some() {
            // The table changes before the record is appended, so a keyspace scan finds the change in one of them.
            self.engine.apply_to_receipts(change);
            self.log_effect(&Effect::Receipts(change));
        }
    }
}
