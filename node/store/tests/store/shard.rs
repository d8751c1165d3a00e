//! A test shard that receives seeded writes, and remembers a digest of its data after each record.

use std::ops::ControlFlow;

use ringmaster_engine::{Ctx, Engine, EngineConfig, Protocol, ReplyBuf, UnixMs, lookup};
use ringmaster_replica::History;
use ringmaster_ring::Database;
use ringmaster_ring::*;
use ringmaster_store::*;

pub const KEYS: [&str; 6] = ["{a}text", "{a}list", "{b}hash", "{c}text", "{d}list", "{e}hash"];
pub const WALL_MS: u64 = 1_800_000_000_000;

pub fn origin(boot: u64) -> Origin {
    let cluster = ClusterUuid(0xc1);
    let generation = Generation(2);
    Origin { cluster, generation, shard: ShardId(3), member: MemberId(4), boot: BootId(boot) }
}

pub fn config(disk: &MemoryDisk, boot: u64) -> StoreConfig {
    let volumes = disk.volumes();
    let origin = origin(boot);
    StoreConfig { volumes, origin, log_file_bytes: 24 << 10, boots_max: 8 }
}

pub fn engine() -> Engine {
    Engine::new(EngineConfig::default())
}

pub fn run(engine: &Engine, line: &str) -> String {
    let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    let mut reply = ReplyBuf::new(Protocol::Resp2);
    let ctx = Ctx::new(UnixMs(WALL_MS), Database::ZERO, &|_| true);
    engine.execute(lookup(args[0]).unwrap(), &args, &ctx, &mut reply);
    String::from_utf8(reply.take()).unwrap()
}

pub fn digest(engine: &Engine) -> Vec<u64> {
    KEYS.iter().map(|key| engine.lanes.slot_digest(Slot::of_key(key.as_bytes()))).collect()
}

/// Loads the opened files into an engine, replacing the [`KEYS`] that it held.
pub fn load(found: &OpenedStore, engine: &Engine) -> Result<(), StoreError> {
    // `clear` would visit all slots, which takes longer than the rest of a workload.
    for key in KEYS {
        run(engine, &format!("DEL {key}"));
    }
    engine.finish_scan(Position::default());
    drop(engine.lanes.take_garbage());
    assert!(found.load_snapshot(engine, |_| ControlFlow::Continue(()))?.is_continue());
    assert!(found.load_log(engine, |_| ControlFlow::Continue(()))?.is_continue());
    assert_eq!(engine.log().end(), found.position());
    Ok(())
}

pub struct Shard {
    pub engine: Engine,
    pub history: History,
    /// The digest of the data after each record, indexed by sequence number.
    pub digests: Vec<Vec<u64>>,
    random: u64,
}

impl Shard {
    pub fn new(seed: u64) -> Self {
        let engine = engine();
        let mut shard = Self { digests: vec![digest(&engine)], engine, history: History::new(), random: seed };
        shard.next_epoch();
        shard
    }

    pub fn below(&mut self, bound: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) % bound
    }

    pub fn end(&self) -> Seq {
        self.engine.log().end().seq
    }

    pub fn next_epoch(&mut self) {
        let epoch = self.history.last_epoch().next();
        self.history.begin(epoch, self.end().next());
        self.engine.log().begin_epoch(epoch);
    }

    /// Executes writes that are not idempotent, so that applying one twice is detected. Some are longer than a page.
    pub fn write(&mut self, records: u64) -> Seq {
        let until = self.end().0 + records;
        while self.end().0 < until {
            let key = KEYS[self.below(6) as usize];
            let longest = [20, 20, 900, 9_000][self.below(4) as usize];
            let value = format!("{}{}", self.below(1_000), "v".repeat(self.below(longest) as usize));
            let line = match (self.below(40), &key[3..]) {
                (0, _) => "FLUSHALL".to_owned(),
                (1..=4, _) => format!("DEL {key}"),
                (5..=8, _) => format!("PEXPIRE {key} {}", 1_000 + self.below(1_000)),
                (9..=14, "list") => format!("RPOP {key}"),
                (_, "list") => format!("LPUSH {key} {value}"),
                (_, "text") => format!("APPEND {key} {value}"),
                _ => format!("HSET {key} {} {value}", self.below(5)),
            };
            run(&self.engine, &line);
            self.digests.resize(self.end().0 as usize + 1, digest(&self.engine));
        }
        self.end()
    }

    /// Takes a snapshot while executing further writes, and returns its parts.
    pub fn snapshot(&mut self) -> Vec<SnapshotPart> {
        let mut writer = SnapshotWriter::new(Vec::new(), &origin(1)).unwrap();
        let mut scan = SnapshotScan::begin(&self.engine);
        let position = loop {
            let before = writer.bytes();
            match scan.step(&self.engine, 100, &mut writer).unwrap() {
                SnapshotStep::Done(position) => break position,
                _ if writer.bytes() > before && self.below(3) == 0 => drop(self.write(2)),
                _ => {}
            }
        };
        let end = SnapshotEnd { position, history: self.history.clone(), keys: 0, wall_ms: WALL_MS };
        let bytes = writer.finish(&end).unwrap();
        let mut reader = SnapshotReader::new(&bytes[..]).unwrap();
        let mut parts = Vec::new();
        while !matches!(parts.last(), Some(SnapshotPart::End(_))) {
            parts.push(reader.next_part().unwrap());
        }
        parts
    }

    /// Appends the records that the store lacks, up to `through`.
    pub fn follow(&self, store: &mut Store, through: Seq) -> Result<(), StoreError> {
        while let Some(batch) = self.engine.log().read_through(store.end(), through, 6_000).unwrap() {
            store.append(&batch, WALL_MS)?;
        }
        Ok(())
    }

    /// Writes a snapshot, and makes it the one that a restart of the store loads.
    pub fn adopt(&self, store: &mut Store, parts: &[SnapshotPart], keep_bytes: u64) -> Result<(), StoreError> {
        let mut new = store.begin_snapshot()?;
        for part in parts {
            let written = match part {
                SnapshotPart::Scan(chunk) => new.writer.write_chunk(chunk),
                SnapshotPart::Records(batch) => new.writer.records(batch),
                SnapshotPart::End(end) => {
                    let written = new.finish(end.clone())?;
                    // The snapshot is adopted even if appending to the log fails.
                    drop(self.follow(store, written.seq()));
                    return store.adopt(written, keep_bytes);
                }
            };
            written.map_err(|error| new.failed(error))?;
        }
        panic!("a snapshot has an end")
    }

    /// Asserts that the files hold the data as it was after some record, and returns that record's sequence number.
    pub fn check(&self, found: &OpenedStore, engine: &Engine) -> Result<Seq, StoreError> {
        load(found, engine)?;
        let end = found.held().end;
        assert_eq!(digest(engine), self.digests[end.0 as usize], "the data after {end}");
        for seq in (0..=end.0).map(Seq) {
            assert_eq!(found.held().history.epoch_at(seq), self.history.epoch_at(seq), "the epoch of {seq}");
        }
        Ok(end)
    }
}
