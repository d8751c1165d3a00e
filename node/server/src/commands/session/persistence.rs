//! SAVE, BGSAVE, LASTSAVE, WAITAOF and the persistence section of INFO. The log is reported as Redis's AOF, a snapshot
//! as its RDB.

use std::time::Duration;

use ringmaster_engine::{ReplyBuf, parse_int};
use ringmaster_replica::{Access, Admission, Answer, Mono, SyncedDisks};
use ringmaster_ring::{Seq, StorageState, StorageStatus, SyncMode};
use ringmaster_runtime::control_plane::StorageFacts;
use ringmaster_runtime::env::boot_now;
use ringmaster_runtime::stats::{Sample, SampleValue};

use super::info::Lines;
use super::replication::configured_replicas;
use super::{Call, RequestOutcome, Session};
use crate::commands::diversion::Diversion;
use crate::commands::gated::LOADING_STANDALONE;
use crate::state::following::follows;
use crate::state::thread::Thread;

pub(super) const NO_SNAPSHOTS: &str =
    "ERR this member keeps no snapshots on disk: set 'storage' of the CacheCluster, or --dir of a standalone server";

const WAITAOF_AT_REPLICA: &str = "ERR WAITAOF cannot be used with replica instances. Please also note that writes to \
    replicas are just local and are not propagated.";
const WAITAOF_WITHOUT_DISK: &str = "ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.";
const NO_DISKS: &[u8] = b"*2\r\n:0\r\n:0\r\n";

/// What a WAITAOF waits for, apart from the number of replicas.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskWait {
    /// The record that the disks must have.
    seq: Seq,
    needs_own: bool,
}

impl DiskWait {
    /// Writes the reply if enough disks have the record, or if the wait `is_over`. Returns whether it did.
    pub(crate) fn try_reply(self, thread: &Thread, copies: usize, is_over: bool, reply: &mut ReplyBuf) -> bool {
        let SyncedDisks { own, replicas } = thread.shared.control().disks_with(self.seq);
        let is_done = is_over || (own || !self.needs_own) && replicas >= copies;
        if is_done {
            reply.array(2);
            reply.count(own.into());
            reply.count(replicas.min(configured_replicas(thread).max(copies)));
        }
        is_done
    }
}

impl Session {
    /// Whether the last write that this member executed for the client has survived, as the gate would say of its reply.
    pub(crate) fn fate_of_last_write(&self, thread: &Thread, now: Mono) -> Answer {
        self.last_write.map_or(Answer::Send, |(ticket, after)| thread.shared.gate.answer(&ticket, after, now))
    }
}

impl Call<'_> {
    /// What a read would get instead of its reply, while a standalone server loads its data. Health checks use PING.
    pub(super) fn while_loading(&self) -> Option<Diversion> {
        if !self.thread.config.is_standalone || self.session.request.in_transaction {
            return None;
        }
        match self.shared().gate.may_execute(Access::Read, self.now) {
            Admission::Refused if self.thread.rings.was_restoring() => Some(Diversion::Refuse(LOADING_STANDALONE)),
            Admission::Park | Admission::Elsewhere => Some(Diversion::Park),
            Admission::Yes | Admission::Refused => None,
        }
    }
}

/// `WAITAOF local replicas timeout-ms`. A timeout of 0 waits forever.
///
/// It waits for the end of the log, which covers the client's writes by every route and at earlier primaries. The disks
/// sync at once, because Redisson sends it with every lock, and allows it only a second.
pub(super) fn waitaof(call: &mut Call<'_>, reply: &mut ReplyBuf) -> RequestOutcome {
    let (needs_own, copies, timeout_ms) = match waitaof_arguments(call) {
        Ok(arguments) => arguments,
        Err(error) => return Diversion::Refuse(error).apply(call.thread, reply),
    };
    let admission = call.shared().gate.may_execute(Access::Write, call.now);
    if admission == Admission::Park && !call.session.request.in_transaction {
        return RequestOutcome::Parked;
    }
    let until = (timeout_ms > 0).then(|| call.now.plus(Duration::from_millis(timeout_ms)));
    let disks = DiskWait { seq: call.shared().engine.log().end().seq, needs_own };
    let wait = RequestOutcome::WaitReplicas { copies, until, disks: Some(disks) };
    if admission == Admission::Elsewhere {
        // The next primary must not confirm a write that was lost in a failover.
        if !call.session.request.in_transaction
            && call.session.fate_of_last_write(call.thread, call.now) != Answer::Send
        {
            return wait;
        }
        return match Diversion::elsewhere(call.thread, call.session, None, Access::Write) {
            Diversion::Refuse(_) => Diversion::Refuse(WAITAOF_AT_REPLICA).apply(call.thread, reply),
            diversion => diversion.apply(call.thread, reply),
        };
    }
    if needs_own && !stores_writes(call) {
        reply.error(WAITAOF_WITHOUT_DISK);
        return RequestOutcome::Replied;
    }
    if is_following(call) {
        reply.raw(NO_DISKS);
        return RequestOutcome::Replied;
    }
    if needs_own || copies > 0 {
        call.shared().control().hurry_disks(disks.seq);
    }
    wait
}

/// A script cannot wait, and no disk has its writes before it ends.
pub(super) fn waitaof_in_script(call: &Call<'_>, reply: &mut ReplyBuf) {
    match waitaof_arguments(call) {
        Err(error) => reply.error(error),
        Ok((true, ..)) if !stores_writes(call) => reply.error(WAITAOF_WITHOUT_DISK),
        Ok(_) => reply.raw(NO_DISKS),
    }
}

fn waitaof_arguments(call: &Call<'_>) -> Result<(bool, usize, u64), &'static str> {
    let needs_own = match parse_int(call.arg(1)).ok_or("ERR value is not an integer or out of range")? {
        0 => false,
        1 => true,
        _ => return Err("ERR value is out of range, value must between 0 and 1"),
    };
    let copies = parse_int(call.arg(2)).and_then(|copies| usize::try_from(copies).ok());
    let copies = copies.ok_or("ERR value is out of range, must be positive")?;
    let timeout_ms = parse_int(call.arg(3)).ok_or("ERR timeout is not an integer or out of range")?;
    Ok((needs_own, copies, u64::try_from(timeout_ms).map_err(|_| "ERR timeout is negative")?))
}

/// Whether clients' writes go to this member's disk. Until a cut-over they go to the migration source.
fn stores_writes(call: &Call<'_>) -> bool {
    call.shared().storage().is_some() && !is_following(call)
}

fn is_following(call: &Call<'_>) -> bool {
    call.topology().is_some_and(|topology| follows(&topology.ring))
}

pub(super) fn save(call: &Call<'_>, reply: &mut ReplyBuf) {
    match call.shared().storage() {
        Some(_) => reply.error("ERR snapshots are written in the background only: use BGSAVE"),
        None => reply.error(NO_SNAPSHOTS),
    }
}

/// `BGSAVE [SCHEDULE|CANCEL]`.
pub(super) fn bgsave(call: &Call<'_>, reply: &mut ReplyBuf) {
    let storage = call.shared().storage();
    let is_running = storage.is_some_and(|storage| storage.facts().is_snapshotting);
    match call.args_from(1) {
        [option] if option.eq_ignore_ascii_case(b"cancel") && is_running => {
            reply.error("ERR a snapshot cannot be cancelled: the log may need it");
        }
        [option] if option.eq_ignore_ascii_case(b"cancel") => {
            reply.error("ERR Background saving is currently not in progress or scheduled");
        }
        options if options.len() > 1 || options.iter().any(|option| !option.eq_ignore_ascii_case(b"schedule")) => {
            reply.error("ERR syntax error");
        }
        _ => match storage {
            None => reply.error(NO_SNAPSHOTS),
            Some(storage) if storage.request_snapshot() => reply.simple("Background saving started"),
            Some(_) if is_running => reply.error("ERR Background save already in progress"),
            Some(_) => reply.error("ERR this member does not write to its disk now: see INFO persistence"),
        },
    }
}

/// `LASTSAVE`.
pub(super) fn lastsave(call: &Call<'_>, reply: &mut ReplyBuf) {
    reply.integer(i64::try_from(last_save_s(call)).unwrap_or(i64::MAX));
}

/// The Unix time of the last snapshot. Without one, the start time of the process, as in Redis.
fn last_save_s(call: &Call<'_>) -> u64 {
    let snapshot = call.shared().storage().and_then(|storage| storage.facts().snapshot);
    snapshot.map_or(call.wall.0.saturating_sub(call.shared().clock.now_ms()), |(wall_ms, _)| wall_ms) / 1_000
}

pub(super) fn section(call: &Call<'_>, lines: &mut Lines) {
    let storage = call.shared().storage();
    let (facts, status) = storage.map(|storage| (storage.facts(), storage.status(boot_now()))).unzip();
    let facts = facts.unwrap_or_default();
    let state = status.as_ref().map(|status| status.state);
    let outcome = |has_failed| if has_failed { "err" } else { "ok" };
    // Clients wait for `loading:0` before they send commands. Make them wait until this member has the ring, and during
    // a restore.
    let lacks_data =
        call.topology().is_none_or(|topology| topology.ring.settings.restoring.is_some() && !follows(&topology.ring));
    lines.add("loading", u8::from(lacks_data || state == Some(StorageState::Loading)));
    if call.topology().is_some_and(|topology| topology.ring.settings.following.is_some()) {
        lines.add(ringmaster_source::FOLLOWS_FIELD, 1);
    }
    lines.add_all(0, "async_loading rdb_changes_since_last_save");
    lines.add("rdb_bgsave_in_progress", u8::from(facts.is_snapshotting || facts.is_snapshot_requested));
    lines.add("rdb_last_save_time", last_save_s(call));
    lines.add("rdb_last_bgsave_status", outcome(facts.has_snapshot_failed));
    lines.add_all(-1, "rdb_last_bgsave_time_sec rdb_current_bgsave_time_sec");
    lines.add("rdb_saves", facts.snapshots);
    lines.add_all(0, "rdb_last_cow_size rdb_last_load_keys_expired");
    lines.add("rdb_last_load_keys_loaded", facts.keys_loaded);
    lines.add("aof_enabled", u8::from(stores_writes(call)));
    lines.add_all(0, "aof_rewrite_in_progress aof_rewrite_scheduled");
    lines.add_all(-1, "aof_last_rewrite_time_sec aof_current_rewrite_time_sec");
    lines.add("aof_last_bgrewrite_status", "ok");
    lines.add("aof_last_write_status", outcome(state == Some(StorageState::Stopped)));
    lines.add_all(0, "aof_last_cow_size module_fork_in_progress module_fork_last_cow_size");
    if let Some(status) = status {
        add_disk_fields(status, &facts, lines);
    }
    for Sample { name, value, .. } in storage.iter().flat_map(|storage| storage.tier_samples()) {
        match value {
            SampleValue::Gauge(value) => lines.add(name, value),
            SampleValue::Counter(count) => lines.add(name, count),
            SampleValue::ByReason(_) => {}
        }
    }
}

fn add_disk_fields(status: StorageStatus, facts: &StorageFacts, lines: &mut Lines) {
    if status.state == StorageState::Loading {
        lines.add("loading_loaded_bytes", facts.load_bytes.0);
        lines.add("loading_total_bytes", facts.load_bytes.1);
    }
    let base_bytes = facts.snapshot.map_or(0, |(_, bytes)| bytes);
    lines.add("aof_current_size", base_bytes.saturating_add(facts.replay_bytes));
    lines.add("aof_base_size", base_bytes);
    lines.add("storage_sync", if status.sync == SyncMode::Always { "always" } else { "every-second" });
    lines.add("storage_state", format_args!("{:?}", status.state));
    lines.add("storage_synced_offset", status.synced.seq);
    lines.add("storage_unsynced_ms", status.unsynced_ms);
    lines.add("storage_used_bytes", status.used_bytes);
    lines.add("storage_capacity_bytes", status.capacity_bytes);
    if let Some(problem) = status.problem {
        lines.add("storage_problem", format_args!("{:?}", problem.cause));
        lines.add("storage_problem_message", problem.message.replace(['\r', '\n'], " "));
    }
}
