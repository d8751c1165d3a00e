//! Slot migration: which data the target shard's primary and replicas hold, also after a failover, and what the clients
//! of both shards see meanwhile.

mod emptying;

use crate::common::writes::command;
use crate::common::{
    NOW, always, digests, engine, engine_seeded, engines_seeded, execute_raw, lane_of, replicate, run, run_at, words,
};
use proptest::prelude::*;
use ringmaster_engine::{
    Access, Batch, CacheChange, Ctx, Cursor, Engine, Eviction, ExecOutcome, Import, Library, LibraryChange, Protocol,
    ReplyBuf, ScanError, ScriptCall, ScriptTxn, SlotState, TxnCommand, UnixMs, Watch, lookup, script_id,
};
use ringmaster_ring::{Database, Position, RingEpoch, Seq, ShardEpoch, ShardId, Slot, SlotRange};

/// The ring epochs in which the migration starts and finishes.
const STARTED: RingEpoch = RingEpoch(3);
const FINISHED: RingEpoch = RingEpoch(4);

fn range(first: u16, last: u16) -> SlotRange {
    SlotRange { first: Slot::new(first).unwrap(), last: Slot::new(last).unwrap() }
}

fn slot_of(key: &str) -> SlotRange {
    let slot = Slot::of_key(key.as_bytes());
    SlotRange { first: slot, last: slot }
}

/// All slots outside `slots`.
fn other_slots(slots: &SlotRange) -> Vec<SlotRange> {
    let first = slots.first.number();
    let last = slots.last.number();
    let before = first.checked_sub(1).map(|last| range(0, last));
    before.into_iter().chain((last < 16_383).then(|| range(last + 1, 16_383))).collect()
}

/// Ranges that begin and end near the slots of the keys that `command` uses.
fn moved_slots() -> impl Strategy<Value = SlotRange> {
    let mut slots: Vec<u16> = ["t", "k0", "k1", "k2"].map(|key| Slot::of_key(key.as_bytes()).number()).to_vec();
    slots.sort_unstable();
    (0usize..4, 0usize..4, 0u16..130, 0u16..130).prop_map(move |(one, other, before, after)| {
        let first = slots[one.min(other)];
        let last = slots[one.max(other)];
        range(first.saturating_sub(before), (last + after).min(16_383))
    })
}

#[derive(Clone, Debug)]
enum Step {
    AtSource(String),
    AtTarget(String),
    FlushSource,
    FlushTarget,
    FlushTagAtSource(u8),
    FlushTagAtTarget(u8),
    /// The source shard's primary and the target shard's replica free the keys with flushed tags before the other
    /// copies do.
    SweepTags,
    AdvanceClock(u32),
    Expire,
    Evict,
    /// Moves all eligible values to the disk tier, on one of the four copies.
    MakeCold(usize),
    /// A primary gets a new dictionary, and compresses strings again for this many steps.
    CompressAtSource(usize),
    CompressAtTarget(usize),
    /// Advances the import by one chunk of about this many bytes.
    Chunk(usize),
    ConnectionBreaks,
    SourceFails,
    TargetFails,
    /// A new replica of the target begins a full sync.
    Join,
    Sync(usize),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        16 => command().prop_map(Step::AtSource),
        8 => command().prop_map(Step::AtTarget),
        1 => Just(Step::FlushSource),
        1 => Just(Step::FlushTarget),
        3 => (0u8..3).prop_map(Step::FlushTagAtSource),
        3 => (0u8..3).prop_map(Step::FlushTagAtTarget),
        1 => Just(Step::SweepTags),
        2 => (0u32..3000).prop_map(Step::AdvanceClock),
        2 => Just(Step::Expire),
        1 => Just(Step::Evict),
        4 => (0usize..4).prop_map(Step::MakeCold),
        2 => (0usize..700).prop_map(Step::CompressAtSource),
        1 => (0usize..700).prop_map(Step::CompressAtTarget),
        14 => (0usize..2000).prop_map(Step::Chunk),
        2 => Just(Step::ConnectionBreaks),
        1 => Just(Step::SourceFails),
        1 => Just(Step::TargetFails),
        2 => Just(Step::Join),
        8 => (0usize..2000).prop_map(Step::Sync),
    ]
}

/// A full sync of a new replica.
struct JoiningReplica {
    engine: Engine,
    cursor: Cursor,
    sent: Seq,
}

/// A slot migration between two shards with two copies each. Every engine has its own hash seed.
struct Migration {
    slots: SlotRange,
    source: Box<Engine>,
    source_replica: Box<Engine>,
    target: Box<Engine>,
    target_replica: Box<Engine>,
    joining: Option<JoiningReplica>,
    /// Executes the same commands as the target, but imports nothing.
    control: Box<Engine>,
    cursor: Cursor,
    sent: Seq,
    now: UnixMs,
    engine_count: u64,
}

impl Migration {
    fn new(slots: SlotRange) -> Self {
        let [source, source_replica, target, target_replica, control] = engines_seeded([1, 2, 3, 4, 5]);
        target.slots().set(STARTED, &other_slots(&slots), &[]);
        target_replica.slots().set(STARTED, &other_slots(&slots), &[]);
        let cursor = Cursor::after_slots(0, &slots);
        let sent = Seq(0);
        let now = NOW;
        Self {
            slots,
            source,
            source_replica,
            target,
            target_replica,
            joining: None,
            control,
            cursor,
            sent,
            now,
            engine_count: 5,
        }
    }

    fn import(&self, position: Position, cursor: &Cursor) -> Import {
        let Self { slots, .. } = *self;
        Import {
            slots,
            started_in: STARTED,
            from: ShardId(0),
            position,
            slots_done: cursor.slots_done(&slots),
            ring: STARTED,
        }
    }

    fn begin(&mut self) {
        let position = self.source.log().end();
        (self.cursor, self.sent) = (Cursor::after_slots(0, &self.slots), position.seq);
        self.target.begin_import(&self.import(position, &self.cursor), &always).unwrap();
    }

    /// Resumes the import from the progress that is recorded in the target's log.
    fn resume(&mut self) {
        let imports = self.target.imports.all();
        let [import] = imports[..] else { panic!("{imports:?}") };
        (self.cursor, self.sent) = (Cursor::after_slots(import.slots_done, &self.slots), import.position.seq);
        self.target.begin_import(&import, &always).unwrap();
    }

    fn import_log(&mut self, through: Seq) {
        while let Some(batch) = self.source.log().read_through(self.sent, through, 500).unwrap() {
            let filtered = self.source.filter_slots(&self.slots, &batch, &mut self.cursor).unwrap();
            let import = self.import(batch.end(), &self.cursor);
            self.target.import_log(&import, &filtered, &always).unwrap().unwrap();
            self.sent = batch.last;
        }
        assert_eq!(self.sent, through);
    }

    /// Imports chunks until one is not empty or the range ends.
    fn import_chunk(&mut self, bytes_max: usize) {
        let mut entries = 0;
        while entries == 0 && !self.cursor.is_end() {
            let mut chunk = Vec::new();
            let scanned = loop {
                match self.source.scan_slots(&self.slots, &self.cursor, self.sent, bytes_max, &mut chunk) {
                    Err(ScanError::Busy) => std::thread::yield_now(),
                    scanned => break scanned.unwrap(),
                }
            };
            self.import_log(scanned.at.seq);
            self.target.import_chunk(&self.import(scanned.at, &scanned.next), &chunk, &always).unwrap().unwrap();
            (self.cursor, entries) = (scanned.next, scanned.entries);
        }
    }

    fn perform(&mut self, step: &Step) {
        let Self { now, engine_count, .. } = *self;
        match step {
            Step::AtSource(line) => drop(run_at(&self.source, line, now)),
            Step::AtTarget(line) => {
                let args = words(line);
                let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
                let mut keys = lookup(args[0]).unwrap().keys_of(&args).unwrap();
                // The members that SPOP picks differ between engines.
                if !line.starts_with("SPOP") && keys.all(|key| !self.slots.contains(Slot::of_key(key))) {
                    assert_eq!(run_at(&self.target, line, now), run_at(&self.control, line, now), "{line}");
                }
            }
            Step::FlushSource => drop(run_at(&self.source, "FLUSHALL", now)),
            Step::FlushTarget => {
                [&self.target, &self.control].iter().for_each(|engine| drop(run_at(engine, "FLUSHALL", now)));
            }
            Step::FlushTagAtSource(tag) => {
                assert!(crate::common::flush_tag(&self.source, 0, &crate::common::ALL_SLOTS, &format!("t{tag}")))
            }
            Step::FlushTagAtTarget(tag) => {
                for engine in [&self.target, &self.control] {
                    assert!(crate::common::flush_tag(engine, 0, &other_slots(&self.slots), &format!("t{tag}")));
                }
            }
            Step::SweepTags => [&*self.source, &*self.target_replica].into_iter().for_each(crate::common::sweep_tags),
            Step::AdvanceClock(ms) => self.now.0 += u64::from(*ms),
            Step::Expire => {
                self.source.expire_cycle(now, 1000, &always);
                [&*self.target, &*self.control].into_iter().for_each(crate::common::sweep_tags);
                let [expired, expected] =
                    [&self.target, &self.control].map(|engine| engine.expire_cycle(now, 10_000, &always));
                assert_eq!(expired, expected);
            }
            Step::Evict => {
                self.source.set_maxmemory(1, Eviction::AllKeysRandom);
                self.source.evict_cycle(now, 1, &always);
                self.source.set_maxmemory(0, Eviction::NoEviction);
            }
            Step::MakeCold(copy) => {
                crate::common::tier::make_all_cold(
                    [&self.source, &self.source_replica, &self.target, &self.target_replica][*copy],
                );
            }
            Step::CompressAtSource(steps) => crate::common::compress_eagerly(&self.source, now, *steps, false),
            Step::CompressAtTarget(steps) => crate::common::compress_eagerly(&self.target, now, *steps, true),
            Step::Chunk(bytes_max) => self.import_chunk(*bytes_max),
            Step::ConnectionBreaks => self.resume(),
            Step::SourceFails => {
                replicate(&self.source, &self.source_replica);
                std::mem::swap(&mut self.source, &mut self.source_replica);
                self.source.log().begin_epoch(self.source.log().end().epoch.next());
                self.resume();
            }
            Step::TargetFails => {
                replicate(&self.target, &self.target_replica);
                assert_eq!(self.target_replica.imports.all(), self.target.imports.all());
                std::mem::swap(&mut self.target, &mut self.target_replica);
                self.joining = None;
                self.resume();
            }
            Step::Join => {
                self.engine_count += 1;
                let engine = engine_seeded(engine_count + 1);
                let end = self.target.log().end();
                engine.log().reset(end);
                engine.slots().set(STARTED, &other_slots(&self.slots), &[]);
                self.joining = Some(JoiningReplica { engine, cursor: Cursor::start(), sent: end.seq });
            }
            Step::Sync(bytes_max) => self.sync(*bytes_max),
        }
    }

    /// Sends the next non-empty chunk to the joining replica, which replaces the target's replica once its full sync is
    /// complete.
    fn sync(&mut self, bytes_max: usize) {
        let Some(JoiningReplica { engine, cursor, sent }) = &mut self.joining else { return };
        let mut entries = 0;
        while entries == 0 && !cursor.is_end() {
            let mut chunk = Vec::new();
            let scanned = self.target.scan_chunk(cursor, *sent, bytes_max, &mut chunk).unwrap();
            while let Some(batch) = self.target.log().read_through(*sent, scanned.at.seq, 500).unwrap() {
                engine.apply(&self.target.filter(&batch, cursor).unwrap()).unwrap();
                *sent = batch.last;
            }
            engine.apply_chunk(&chunk).unwrap();
            (*cursor, entries) = (scanned.next, scanned.entries);
        }
        if cursor.is_end()
            && let Some(joining) = self.joining.take()
        {
            *self.target_replica = joining.engine;
        }
    }

    /// Imports the remaining chunks, pauses the slots at the source shard, and imports the rest of its log.
    fn finish(&mut self) {
        while !self.cursor.is_end() {
            self.import_chunk(300);
        }
        self.source.slots().set(STARTED, &other_slots(&self.slots), &[self.slots]);
        let end = self.source.barrier().unwrap();
        self.import_log(end.seq);
    }
}

fn keys(engine: &Engine, now: UnixMs) -> Vec<String> {
    let reply = run_at(engine, "KEYS *", now);
    let mut keys: Vec<String> = reply.trim_matches(['[', ']']).split_whitespace().map(str::to_owned).collect();
    keys.sort();
    keys
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100 / crate::SEARCH_DIVISOR))]

    #[test]
    fn migrated_slots_arrive_intact_whatever_happens_meanwhile(
        slots in moved_slots(),
        before in prop::collection::vec(step(), 0..40),
        meanwhile in prop::collection::vec(step(), 0..120),
    ) {
        let mut world = Migration::new(slots);
        let is_client_step = |step: &&Step| matches!(
            step,
            Step::AtSource(_) | Step::AtTarget(_) | Step::AdvanceClock(_) | Step::Expire | Step::CompressAtSource(_)
        );
        before.iter().filter(is_client_step).for_each(|step| world.perform(step));
        world.begin();
        for step in &meanwhile {
            world.perform(step);
        }
        world.finish();
        while world.joining.is_some() {
            world.sync(300);
        }
        replicate(&world.source, &world.source_replica);
        replicate(&world.target, &world.target_replica);
        let Migration { source, source_replica, target, target_replica, control, now, .. } = &world;
        [source, target, control].into_iter().for_each(|engine| crate::common::sweep_tags(engine));

        // Clients cannot see the imported keys yet.
        prop_assert_eq!(keys(target, *now), keys(control, *now));
        prop_assert_eq!(target.dbsize(Database::ZERO), control.dbsize(Database::ZERO));
        prop_assert_eq!(target.volatile_key_count(), control.volatile_key_count());
        for slot in Slot::all() {
            let expected = if slots.contains(slot) { source } else { control };
            prop_assert_eq!(target.lanes.slot_digest(slot), expected.lanes.slot_digest(slot), "slot {}", slot);
        }
        prop_assert_eq!(digests(target_replica), digests(target));
        prop_assert_eq!(target_replica.imports.all(), target.imports.all());
        prop_assert_eq!(target.imports.all()[0].position, source.log().end());
        prop_assert!(target.imports.all()[0].missing().is_none());

        // The target shard takes over the slots, and the source shard empties them.
        target.slots().set(FINISHED, &[range(0, 16_383)], &[]);
        source.slots().set(FINISHED, &other_slots(&slots), &[]);
        let moved = target.dbsize(Database::ZERO) - control.dbsize(Database::ZERO);
        let held = source.lanes.key_count();
        let emptied = source.empty_slots(&[slots], FINISHED, &always);
        prop_assert_eq!(emptied.is_some(), moved > 0);
        prop_assert_eq!(source.lanes.key_count(), held - moved);
        prop_assert_eq!(source.dbsize(Database::ZERO), held - moved);
        replicate(source, source_replica);
        prop_assert_eq!(digests(source_replica), digests(source));
        prop_assert_eq!(source.empty_slots(&[slots], FINISHED, &always), None);

        // Once all slots are emptied, every counter is back at zero.
        for engine in [source, target] {
            engine.empty_slots(&[range(0, 99), range(100, 16_383)], FINISHED, &always);
            let counts = (engine.lanes.key_count(), engine.dbsize(Database::ZERO), engine.volatile_key_count());
            prop_assert_eq!(counts, (0, 0, 0));
            // Dictionaries are dropped in the background.
            engine.compression.configure(false, &[]);
            engine.catch_up();
            drop(engine.lanes.take_garbage());
            ringmaster_engine::Compressor::default().step(engine, *now, &|| false, &always);
            prop_assert_eq!((engine.used_bytes(), engine.imports.all()), (0, vec![]));
        }
        replicate(target, target_replica);
        crate::common::sweep_tags(target_replica);
        prop_assert_eq!((target_replica.used_bytes(), target_replica.imports.all()), (0, vec![]));
    }
}

/// A target that owns the key `own`, and has imported `{moved}a` and `{moved}b`. The second has a TTL of 5 ms.
fn target_with_import() -> (Engine, Import) {
    let source = engine();
    let target = engine_seeded(9);
    let slots = slot_of("moved");
    run(&source, "SET {moved}a 1");
    run(&source, "SET {moved}b 2 PX 5");
    target.slots().set(STARTED, &other_slots(&slots), &[]);
    run(&target, "SET own 1");
    let mut chunk = Vec::new();
    let cursor = Cursor::after_slots(0, &slots);
    let scanned = source.scan_slots(&slots, &cursor, source.log().end().seq, 1000, &mut chunk).unwrap();
    assert!(scanned.next.is_end());
    let import =
        Import { slots, started_in: STARTED, from: ShardId(0), position: scanned.at, slots_done: 1, ring: STARTED };
    target.begin_import(&Import { slots_done: 0, ..import }, &always).unwrap();
    target.import_chunk(&import, &chunk, &always).unwrap().unwrap();
    assert_eq!((target.lanes.key_count(), target.imports.all()), (3, vec![import]));
    (target, import)
}

#[test]
fn an_import_record_that_the_log_does_not_retain_gets_a_sequence_and_cannot_be_read() {
    let (target, import) = target_with_import();
    let source = engine();
    let import_write = |line| {
        run(&source, line);
        let mut chunk = Vec::new();
        let cursor = Cursor::after_slots(0, &import.slots);
        source.scan_slots(&import.slots, &cursor, source.log().end().seq, 1000, &mut chunk).unwrap();
        target.import_chunk(&import, &chunk, &always).unwrap().unwrap()
    };
    let before = target.log().end().seq;
    target.log().set_retaining(false);
    let unretained = import_write("SET {moved}c 3");
    assert_eq!((unretained, target.log().end().seq, target.lanes.key_count()), (before.next(), unretained, 4));
    target.log().set_retaining(true);
    assert!(target.log().read_after(before, 1000).is_err(), "a replica needs a full sync");
    let retained = import_write("SET {moved}d 4");
    let batch = target.log().read_after(unretained, 1000).unwrap().unwrap();
    assert_eq!(batch.last, retained);
    assert!(batch.bytes.windows(8).any(|bytes| bytes == b"{moved}d"));
}

fn attempt(engine: &Engine, line: &str) -> ExecOutcome {
    execute_raw(engine, &words(line), NOW, Protocol::Resp2).0
}

#[test]
fn imported_keys_are_invisible_and_neither_expire_nor_are_evicted() {
    let (target, import) = target_with_import();
    assert_eq!(run(&target, "DBSIZE"), "1");
    assert_eq!(run(&target, "KEYS *"), "[\"own\"]");
    assert_eq!(run(&target, "SCAN 0 COUNT 1000"), "[\"0\" [\"own\"]]");
    assert_eq!(run(&target, "RANDOMKEY"), "\"own\"");
    assert_eq!((target.dbsize(Database::ZERO), target.volatile_key_count()), (1, 0));
    assert_eq!(target.count_keys_in_slot(Database::ZERO, import.slots.first), Ok(0));
    assert_eq!(target.expire_cycle(UnixMs(NOW.0 + 100), 1000, &always), 0, "the source's log says so");
    for eviction in [Eviction::AllKeysLru, Eviction::AllKeysS3Fifo, Eviction::VolatileTtl] {
        run(&target, "SET own 1");
        target.set_maxmemory(1, eviction);
        let expected = usize::from(eviction != Eviction::VolatileTtl);
        assert_eq!(target.evict_cycle(NOW, 10, &always), expected, "{eviction}");
        target.set_maxmemory(0, eviction);
    }
    target.slots().set(FINISHED, &[range(0, 16_383)], &[]);
    assert_eq!(run(&target, "GET {moved}a"), "\"1\"");
    assert_eq!(target.expire_cycle(UnixMs(NOW.0 + 100), 1000, &always), 1);
}

#[test]
fn a_flush_spares_an_import_on_the_primary_and_its_replicas() {
    let (target, import) = target_with_import();
    let replica = engine();
    for line in ["FLUSHALL", "FLUSHDB"] {
        run(&target, "SET own 1");
        assert_eq!(run(&target, line), "OK");
        replicate(&target, &replica);
        assert_eq!(digests(&replica), digests(&target));
        assert_eq!(
            (target.lanes.key_count(), target.dbsize(Database::ZERO), target.imports.all()),
            (2, 0, vec![import]),
            "{line}"
        );
    }
}

#[test]
fn keyspace_wide_commands_wait_while_slots_are_parked() {
    let engine = engine();
    run(&engine, "SET stays 1");
    run(&engine, "SET {moved}a 1");
    let slots = slot_of("moved");
    engine.slots().set(STARTED, &other_slots(&slots), &[slots]);
    assert_eq!(engine.slots().of(slots.first), SlotState::Parked);
    for line in ["FLUSHALL", "FLUSHDB", "DBSIZE", "KEYS *", "SCAN 0", "RANDOMKEY"] {
        assert_eq!(attempt(&engine, line), ExecOutcome::NotPermitted, "{line}");
    }
    assert_eq!(transact(&engine, &["SET stays 2", "DBSIZE"], &[]).0, ExecOutcome::NotPermitted);
    assert_eq!(run(&engine, "GET stays"), "\"1\"");
    assert_eq!(engine.dbsize(Database::ZERO), 2, "they are still this shard's");
    assert_eq!(transact(&engine, &["SET stays 2"], &[]).1, "[OK]");
    engine.slots().set(STARTED, &[range(0, 16_383)], &[]);
    assert_eq!(run(&engine, "DBSIZE"), "2");
}

fn transact(engine: &Engine, lines: &[&str], watches: &[Watch]) -> (ExecOutcome, String) {
    let lines: Vec<Vec<Vec<u8>>> = lines.iter().map(|line| words(line)).collect();
    let args: Vec<Vec<&[u8]>> = lines.iter().map(|args| args.iter().map(Vec::as_slice).collect()).collect();
    let queued: Vec<TxnCommand<'_>> =
        args.iter().map(|args| TxnCommand { spec: lookup(args[0]).unwrap(), args }).collect();
    let ctx = Ctx::new(NOW, Database::ZERO, &always);
    let mut reply = ReplyBuf::new(Protocol::Resp2);
    let executed = engine.execute_transaction(&queued, watches, &ctx, &mut |_, _| None, &mut reply);
    let reply = reply.take();
    (executed, if reply.is_empty() { String::new() } else { crate::common::show(&reply) })
}

#[test]
fn a_transaction_aborts_if_a_watched_key_migrated_to_another_shard() {
    let engine = engine();
    let slots = slot_of("moved");
    for key in [&b"{moved}there"[..], b"{moved}absent"] {
        run(&engine, "SET {moved}there 1");
        engine.slots().set(STARTED, &[range(0, 16_383)], &[]);
        let watch = engine.watch(Database::ZERO, key, NOW).unwrap();
        engine.slots().set(STARTED, &other_slots(&slots), &[slots]);
        let outcome = || transact(&engine, &["SET stays 1"], std::slice::from_ref(&watch));
        assert_eq!(outcome().0, ExecOutcome::NotPermitted, "it is not known yet");
        engine.slots().set(FINISHED, &other_slots(&slots), &[]);
        assert_eq!(outcome().1, "(nil)");
        // The slot is emptied, and later migrates back to this shard.
        engine.empty_slots(&[slots], FINISHED, &always);
        engine.slots().set(RingEpoch(5), &[range(0, 16_383)], &[]);
        assert_eq!(outcome().1, "(nil)", "somebody may have changed it there");
    }
}

#[test]
fn an_import_that_is_not_permitted_does_nothing() {
    let (target, import) = target_with_import();
    let before = digests(&target);
    let end = target.log().end();
    let never = |_: Access| false;
    assert_eq!(target.begin_import(&Import { slots_done: 0, ..import }, &never), None);
    assert_eq!(target.import_chunk(&import, &[], &never), Ok(None));
    assert_eq!(target.empty_slots(&[import.slots], FINISHED, &never), None);
    assert_eq!((digests(&target), target.log().end(), target.imports.all()), (before, end, vec![import]));
}

/// Runs `line` on a new engine, and returns its only record as a batch.
fn record(line: &str) -> Batch {
    let source = engine();
    run(&source, line);
    source.log().read_after(Seq(0), 1000).unwrap().unwrap()
}

#[test]
fn an_invalid_import_record_is_refused_and_leaves_replicas_equal() {
    for line in ["SET own 2", "FLUSHALL"] {
        let (target, import) = target_with_import();
        let before = digests(&target);
        let end = target.log().end();
        target.import_log(&import, &record(line), &always).unwrap_err();
        assert_eq!((digests(&target), target.log().end(), target.imports.all()), (before, end, vec![import]), "{line}");
    }
    // This record fails only while it is being applied, because it pushes to a string.
    let (target, import) = target_with_import();
    let replica = engine();
    replicate(&target, &replica);
    target.import_log(&import, &record("MSET {moved}c 1 {moved}d 2"), &always).unwrap().unwrap();
    target.import_log(&import, &record("RPUSH {moved}d element"), &always).unwrap_err();
    replicate(&target, &replica);
    assert_eq!(digests(&replica), digests(&target));
    assert_eq!(
        (target.lanes.key_count(), target.imports.all(), replica.imports.all()),
        (1, vec![], vec![]),
        "the import has to start again"
    );
}

#[test]
fn scripts_and_functions_migrate_and_the_target_keeps_its_own() {
    assert_eq!(libraries_after_migration(&other_slots(&slot_of("moved"))), ["a", "b", "c"]);
}

/// Clients do not know a shard without slots, so they cannot delete its functions. The import must delete them.
#[test]
fn a_shard_without_slots_gets_only_the_functions_of_the_source() {
    assert_eq!(libraries_after_migration(&[]), ["c"]);
}

/// The source shard has the library `a`, and the target shard has `b`. During the migration, the source shard flushes
/// its libraries and loads `c`.
fn libraries_after_migration(target_slots: &[SlotRange]) -> Vec<String> {
    let source = engine();
    let target = engine();
    let slots = slot_of("moved");
    let names = |engine: &Engine| engine.libraries.all().iter().map(|library| library.name.clone()).collect::<Vec<_>>();
    let ctx = Ctx::new(NOW, Database::ZERO, &always);
    source.change_script_cache(None, CacheChange::Insert { body: b"return 1", is_pinned: true }, &ctx);
    target.change_script_cache(None, CacheChange::Insert { body: b"return 2", is_pinned: true }, &ctx);
    let change = |engine: &Engine, change| {
        let executed = engine.change_libraries(&change, &ctx, &mut ReplyBuf::default());
        assert!(matches!(executed, ExecOutcome::Replied { .. }));
    };
    let load = |engine: &Engine, name: &str| {
        let library = Library { name: name.to_owned(), code: name.as_bytes().into(), functions: Vec::new() };
        change(engine, LibraryChange::Put { libraries: vec![library], flush: false, replace: false });
    };
    load(&source, "a");
    load(&target, "b");
    target.slots().set(STARTED, target_slots, &[]);
    let mut chunk = Vec::new();
    let mut cursor = Cursor::after_slots(0, &slots);
    let scanned = source.scan_slots(&slots, &cursor, source.log().end().seq, 1000, &mut chunk).unwrap();
    let import =
        Import { slots, started_in: STARTED, from: ShardId(0), position: scanned.at, slots_done: 1, ring: STARTED };
    target.begin_import(&Import { slots_done: 0, ..import }, &always).unwrap();
    target.import_chunk(&import, &chunk, &always).unwrap().unwrap();
    assert_eq!(names(&target).len(), if target_slots.is_empty() { 1 } else { 2 });
    source.change_script_cache(None, CacheChange::Flush, &ctx);
    source.change_script_cache(None, CacheChange::Insert { body: b"return 3", is_pinned: true }, &ctx);
    change(&source, LibraryChange::Flush);
    load(&source, "c");
    let batch = source.log().read_after(scanned.at.seq, 1000).unwrap().unwrap();
    let filtered = source.filter_slots(&slots, &batch, &mut cursor).unwrap();
    target.import_log(&import, &filtered, &always).unwrap().unwrap();
    let replica = engine();
    replicate(&target, &replica);
    for body in [&b"return 1"[..], b"return 2", b"return 3"] {
        assert!([&target, &replica].iter().all(|engine| engine.script_caches.body(None, &script_id(body)).is_some()));
    }
    assert_eq!(names(&replica), names(&target));
    names(&target)
}

#[test]
fn a_script_waits_for_a_parked_slot_that_it_did_not_declare() {
    let source = engine();
    let declared = Slot::of_key(b"declared");
    let is_in_same_lane = |key: &String| {
        let slot = Slot::of_key(key.as_bytes());
        slot != declared && lane_of(slot) == lane_of(declared)
    };
    let other = (0..).map(|number: u32| number.to_string()).find(is_in_same_lane).unwrap();
    run(&source, &format!("SET {other} 1"));
    let call = ScriptCall {
        keys: &[b"declared"],
        new_body: None,
        bucket: None,
        access: Access::Read,
        uses_only_declared_keys: false,
        one_slot: false,
    };
    let read = |key: &str| {
        let mut script = |txn: &mut ScriptTxn<'_, '_>, reply: &mut ReplyBuf| {
            let _outcome = txn.call(lookup(b"get").unwrap(), &[b"get", key.as_bytes()], reply);
        };
        let ctx = Ctx::new(NOW, Database::ZERO, &always);
        source.execute_script(&call, &ctx, &mut script, &mut ReplyBuf::default())
    };
    assert!(matches!(read(&other), ExecOutcome::Replied { .. }));
    source.slots().set(STARTED, &other_slots(&slot_of(&other)), &[slot_of(&other)]);
    assert!(matches!(read(&other), ExecOutcome::NotPermitted));
    assert!(matches!(read("declared"), ExecOutcome::Replied { .. }));
}

#[test]
fn a_script_does_not_reach_keys_of_another_shard_that_it_did_not_declare() {
    let (target, _) = target_with_import();
    let call = ScriptCall {
        keys: &[],
        new_body: None,
        bucket: None,
        access: Access::Write,
        uses_only_declared_keys: false,
        one_slot: false,
    };
    let mut script = |txn: &mut ScriptTxn<'_, '_>, reply: &mut ReplyBuf| {
        let _outcome = txn.call(lookup(b"del").unwrap(), &[b"del", b"{moved}a"], reply);
    };
    let ctx = Ctx::new(NOW, Database::ZERO, &always);
    let mut reply = ReplyBuf::new(Protocol::Resp2);
    target.execute_script(&call, &ctx, &mut script, &mut reply);
    let expected = "(error) ERR Script attempted to access a non local key in a cluster node";
    assert_eq!(crate::common::show(&reply.take()), expected);
    assert_eq!(target.lanes.key_count(), 3);
}

#[test]
fn a_position_carries_the_epoch_of_the_source() {
    let (target, import) = target_with_import();
    let position = Position { epoch: ShardEpoch(7), seq: Seq(9) };
    target.import_chunk(&Import { position, ..import }, &[], &always).unwrap().unwrap();
    let replica = engine();
    replicate(&target, &replica);
    assert_eq!(replica.imports.all(), [Import { position, ..import }]);
    assert!(!replica.slots().is_current(), "it has to learn of the ring that its primary knew");
}
