//! Stops and rolls back a script that exceeds a limit of its bucket, or that was sent through the proxy port and would
//! see only this shard's part of the data.

use ringmaster_engine::{CallOutcome, CommandSpec, Keys, ScriptTxn};
use ringmaster_script::OUT_OF_MEMORY;

use super::ScriptRequest;
use crate::state::thread::Thread;

const TOO_LARGE: &str = "OOM the script exceeded its memory limit, and was rolled back";
const BUCKET_FULL: &str = "OOM the script's writes do not fit into the bucket, and were rolled back";
const KEYLESS: &str = "ERR on this port a script without keys cannot use any, and it changed nothing: pass them in KEYS \
    with one {tag}, or use a bucket with placement OneShard";

pub(super) struct Confinement {
    /// In a bucket, how much memory the script's writes and messages may take.
    write_bytes_max: Option<usize>,
    /// The client expects one server, but other shards have keys too.
    is_partial: bool,
    has_keys: bool,
    /// The error to reply with, once the script has to stop.
    violation: Option<String>,
}

impl Confinement {
    /// Sets a savepoint if the script may have to be rolled back.
    pub(super) fn begin(thread: &Thread, request: &ScriptRequest<'_>, txn: &mut ScriptTxn<'_, '_>) -> Self {
        let write_bytes_max = request.bucket.map(|_| thread.shared.scripts.bucket_memory_bytes_max());
        let is_partial = request.is_proxied && !request.script.uses_declared_keys_alone() && !txn.sees_all_keys();
        if is_partial || request.bucket.is_some() {
            txn.set_savepoint();
        }
        Self { write_bytes_max, is_partial, has_keys: !request.keys.is_empty(), violation: None }
    }

    /// Whether the script may call a data command. If not, it has to stop.
    pub(super) fn admits(&mut self, spec: &CommandSpec, args: &[&[u8]]) -> bool {
        if !self.is_partial || !spec.accesses_data() {
            return true;
        }
        if spec.keys == Keys::None || spec.keys_of(args).is_ok_and(|mut keys| keys.next().is_none()) {
            self.violation = Some(format!(
                "ERR on this port '{}' in a script would cover only one shard, and the script changed nothing: call it \
                 outside the script, or use a bucket with placement OneShard",
                spec.name
            ));
        } else if !self.has_keys {
            self.violation = Some(KEYLESS.into());
        }
        !self.is_violated()
    }

    /// Checks the memory limits. Call after each write or published message.
    pub(super) fn check_limits(&mut self, called: CallOutcome, txn: &ScriptTxn<'_, '_>, published_bytes: usize) {
        let Some(bytes_max) = self.write_bytes_max else { return };
        if called == CallOutcome::OutOfMemory {
            self.violation = Some(BUCKET_FULL.into());
        } else if txn.added_bytes().saturating_add(published_bytes) > bytes_max {
            self.violation = Some(TOO_LARGE.into());
        }
    }

    pub(super) fn is_violated(&self) -> bool {
        self.violation.is_some()
    }

    /// The error for a script that has to be rolled back. `abort_reason` is set if the interpreter stopped the script.
    pub(super) fn rollback_error(&mut self, txn: &ScriptTxn<'_, '_>, abort_reason: Option<&str>) -> Option<String> {
        let error = self.violation.take().or_else(|| match self.write_bytes_max.and(abort_reason)? {
            OUT_OF_MEMORY => Some(TOO_LARGE.into()),
            why => Some(format!("ERR {}, and was rolled back", why.trim_end_matches('.'))),
        });
        error.or_else(|| txn.has_overfilled_bucket().then(|| BUCKET_FULL.into()))
    }
}
