//! Tests of disk tier segments: rewriting, damage, a fault at every call, and the golden file of the first version.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::{Arc, Mutex};

use ringmaster_engine::{ColdStore, Engine, Fetch, TierConfig, UnixMs};
use ringmaster_store::*;

use crate::shard::{WALL_MS, engine, origin, run};

const SEGMENT_BYTES: u32 = 64 << 10;
const FIRST: &str = "tier-0000000001";

struct BlockingReader(SegmentReader);

impl ColdStore for BlockingReader {
    fn fetch(&self, fetch: Fetch) {
        if let Ok(payload) = self.0.read(&fetch.locator, &mut Vec::new()) {
            fetch.finish(payload);
        }
    }

    fn request_offload(&self) {}
}

/// A disk on which one byte of the first segment may be unreadable.
#[derive(Debug)]
struct BadSectorDisk {
    files: Arc<dyn Files>,
    bad_byte: Mutex<Option<u64>>,
}

impl Files for BadSectorDisk {
    fn read_at<'b>(&self, name: &str, offset: u64, len: usize, buffer: &'b mut Vec<u8>) -> io::Result<&'b [u8]> {
        match *self.bad_byte.lock().unwrap() {
            Some(at) if name == FIRST && (offset..offset + len as u64).contains(&at) => Err(io::Error::other("EIO")),
            _ => self.files.read_at(name, offset, len, buffer),
        }
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.files.list()
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn FileReader>> {
        self.files.open(name)
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn FileWriter>> {
        self.files.create(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.files.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.files.remove(name)
    }

    fn sync_names(&self) -> io::Result<()> {
        self.files.sync_names()
    }

    fn space(&self) -> io::Result<DiskSpace> {
        self.files.space()
    }
}

struct Tiered {
    disk: MemoryDisk,
    faulty: Arc<BadSectorDisk>,
    engine: Engine,
    segments: Segments,
}

impl Tiered {
    fn new(disk: &MemoryDisk) -> Self {
        let faulty = Arc::new(BadSectorDisk { files: disk.volumes().main, bad_byte: Mutex::default() });
        let engine = engine();
        let reader = SegmentReader::new(Arc::<BadSectorDisk>::clone(&faulty), origin(1));
        engine
            .tier
            .attach(TierConfig { size_bytes: u64::MAX, value_bytes_min: 0 }, Box::new(BlockingReader(reader.clone())));
        // With no memory to spare, a value that is read stays on disk.
        engine.limits.set_memory_limit(1);
        Self { disk: disk.clone(), faulty, engine, segments: Segments::begin(reader, SEGMENT_BYTES).unwrap() }
    }

    fn write(&self, numbers: impl Iterator<Item = usize>) {
        numbers.for_each(|number| assert_eq!(run(&self.engine, &format!("SET k{number} {}", text(number))), "+OK\r\n"));
    }

    fn make_cold(&mut self) -> Result<usize, StoreError> {
        self.segments.make_cold(&self.engine, &self.engine.choose_outgoing(usize::MAX, UnixMs(WALL_MS), || {}).values)
    }

    fn compact(&mut self) -> Result<(), StoreError> {
        while self.segments.rewrite_some(&self.engine)? {}
        self.segments.take_read_error().map_or(Ok(()), Err)?;
        self.segments.remove_unused()
    }

    /// Whether `GET` returns the key's value. Any other reply must be an I/O error.
    fn has(&self, number: usize) -> bool {
        let reply = run(&self.engine, &format!("GET k{number}"));
        assert!(reply.starts_with("-IOERR") || reply.lines().nth(1) == Some(&text(number)), "k{number}: {reply}");
        reply.starts_with('$')
    }

    /// Writes four segments, deletes all but every fifth key, and compacts.
    fn thin_out(&mut self) -> Vec<Result<(), StoreError>> {
        let mut outcomes = Vec::new();
        for round in 0..4 {
            self.write(round * 25..(round + 1) * 25);
            outcomes.push(self.make_cold().map(drop));
        }
        (0..100).filter(|number| number % 5 > 0).for_each(|number| drop(run(&self.engine, &format!("DEL k{number}"))));
        outcomes.push(self.compact());
        outcomes
    }
}

fn text(number: usize) -> String {
    format!("{number:03000}")
}

#[test]
fn segments_that_are_mostly_dead_are_rewritten_and_removed() {
    let mut tiered = Tiered::new(&MemoryDisk::new(0));
    assert!(tiered.thin_out().iter().all(Result::is_ok));
    let file_bytes = tiered.disk.files().values().map(Vec::len).sum::<usize>();
    assert_eq!(file_bytes as u64, tiered.segments.file_bytes());
    assert!(file_bytes < 20 * 3_018 * 14 / 10 + 2 * SEGMENT_BYTES as usize, "{file_bytes}");
    assert!((0..100).step_by(5).all(|number| tiered.has(number)));
    assert_eq!(tiered.engine.tier_counts().unwrap().values, 20);
    drop(tiered.engine.clear());
    tiered.compact().unwrap();
    assert_eq!(tiered.disk.files().len(), 0);
}

#[test]
fn a_value_that_is_longer_than_a_step_is_rewritten_too() {
    let mut tiered = Tiered::new(&MemoryDisk::new(0));
    ["SETRANGE long 3000000 end", "SETRANGE dead 4000000 end"].iter().for_each(|line| drop(run(&tiered.engine, line)));
    assert_eq!(tiered.make_cold().unwrap(), 2);
    run(&tiered.engine, "DEL dead");
    tiered.compact().unwrap();
    assert!(!tiered.disk.files().contains_key(FIRST));
    assert_eq!(run(&tiered.engine, "GETRANGE long -3 -1"), "$3\r\nend\r\n");
}

#[test]
fn no_value_is_lost_whichever_call_fails() {
    let whole = MemoryDisk::new(0);
    Tiered::new(&whole).thin_out();
    for (call, kind) in
        (0..whole.calls() - 1).flat_map(|call| [(call, ErrorKind::StorageFull), (call, ErrorKind::Other)])
    {
        let mut tiered = Tiered::new(&MemoryDisk::new(call));
        tiered.disk.fail_after(call, Fault::Error(kind, 0));
        assert!(tiered.thin_out().iter().any(Result::is_err), "call {call}");
        tiered.make_cold().and_then(|_| tiered.compact()).unwrap();
        assert!((0..100).step_by(5).all(|number| tiered.has(number)), "call {call}");
        assert_eq!(tiered.engine.tier_counts().unwrap().values, 20);
    }
}

#[test]
fn changed_bytes_are_an_error_and_never_a_value() {
    let mut tiered = Tiered::new(&MemoryDisk::new(0));
    tiered.write(0..2);
    tiered.make_cold().unwrap();
    let file = tiered.disk.files()[FIRST].clone();
    let readable = |bytes: Option<&[u8]>| {
        tiered.disk.put(FIRST, bytes);
        (0..2).filter(|number| tiered.has(*number)).count()
    };
    for at in (60..100).chain(3_060..3_110) {
        let mut changed = file.clone();
        changed[at] ^= 1;
        assert_eq!(readable(Some(&changed)), 1, "byte {at}");
    }
    let swapped = [&file[..60], &file[3_078..6_096], &file[60..3_078], &file[6_096..]].concat();
    assert_eq!([Some(&swapped[..]), Some(&file[..4_000]), None, Some(&file)].map(readable), [0, 1, 0, 2]);
}

/// One segment in which every fifth value is live, and the offset of a byte inside the value of key `number`.
fn mostly_dead(number: usize) -> (Tiered, usize) {
    let mut tiered = Tiered::new(&MemoryDisk::new(0));
    tiered.write(0..100);
    tiered.make_cold().unwrap();
    (0..100).filter(|number| number % 5 > 0).for_each(|number| drop(run(&tiered.engine, &format!("DEL k{number}"))));
    let value = text(number);
    let end = tiered.disk.files()[FIRST].windows(8).position(|bytes| bytes == &value.as_bytes()[2_992..]).unwrap();
    (tiered, end)
}

#[test]
fn a_rewrite_loses_only_the_value_in_a_bad_sector() {
    for (number, is_live, is_eio) in [(55, true, true), (55, true, false), (77, false, true), (77, false, false)] {
        let (mut tiered, at) = mostly_dead(number);
        let case = format!("k{number}, EIO: {is_eio}");
        if is_eio {
            *tiered.faulty.bad_byte.lock().unwrap() = Some(at as u64);
        } else {
            let mut file = tiered.disk.files()[FIRST].clone();
            file[at] ^= 1;
            tiered.disk.put(FIRST, Some(&file));
        }
        assert!(tiered.compact().is_err() && (0..4).any(|_| tiered.compact().is_ok()), "{case}");
        assert!(!tiered.segments.wants_rewrite(), "{case}");
        assert_eq!(tiered.segments.take_loss().is_some(), is_live, "{case}");
        assert_eq!(tiered.disk.files().contains_key(FIRST), is_live, "{case}");
        run(&tiered.engine, &format!("DEL k{number}"));
        tiered.compact().unwrap();
        assert!(!tiered.disk.files().contains_key(FIRST), "{case}");
        assert!((0..100).step_by(5).all(|other| other == number || tiered.has(other)), "{case}");
    }
}

#[test]
fn a_rewrite_loses_no_value_to_a_transient_error() {
    let (mut tiered, at) = mostly_dead(55);
    *tiered.faulty.bad_byte.lock().unwrap() = Some(at as u64);
    assert!((0..3).all(|_| tiered.compact().is_err()));
    *tiered.faulty.bad_byte.lock().unwrap() = None;
    tiered.compact().unwrap();
    assert!(tiered.segments.take_loss().is_none() && !tiered.disk.files().contains_key(FIRST));
    assert!((0..100).step_by(5).all(|number| tiered.has(number)));
}

#[test]
fn earlier_read_errors_do_not_count_against_the_next_value() {
    let mut tiered = Tiered::new(&MemoryDisk::new(0));
    // The slot of key `b` is much lower than that of key `a`.
    for line in ["SET b earlier", "SET a further", "SETRANGE dead 400000 end"] {
        run(&tiered.engine, line);
    }
    assert_eq!(tiered.make_cold().unwrap(), 3);
    run(&tiered.engine, "DEL dead");
    for (value, errors) in [(b"earlier", 4), (b"further", 3)] {
        let at = tiered.disk.files()[FIRST].windows(7).position(|bytes| bytes == value).unwrap();
        *tiered.faulty.bad_byte.lock().unwrap() = Some(at as u64);
        assert!((0..errors).all(|_| tiered.compact().is_err()));
    }
    *tiered.faulty.bad_byte.lock().unwrap() = None;
    tiered.compact().unwrap();
    assert!(tiered.segments.take_loss().is_none() && !tiered.disk.files().contains_key(FIRST));
}

#[test]
fn a_value_that_is_deleted_while_it_waits_for_its_next_read_is_no_loss() {
    let (mut tiered, at) = mostly_dead(55);
    *tiered.faulty.bad_byte.lock().unwrap() = Some(at as u64);
    assert!((0..4).all(|_| tiered.compact().is_err()));
    run(&tiered.engine, "DEL k55");
    tiered.compact().unwrap();
    assert!(tiered.segments.take_loss().is_none() && !tiered.disk.files().contains_key(FIRST));
}

#[test]
fn the_values_of_one_slot_are_saved_from_a_bad_segment_in_several_steps() {
    let mut tiered = Tiered::new(&MemoryDisk::new(0));
    (0..600).for_each(|number| drop(run(&tiered.engine, &format!("SET {{t}}{number} {number}"))));
    run(&tiered.engine, "SETRANGE dead 400000 end");
    assert_eq!(tiered.make_cold().unwrap(), 601);
    run(&tiered.engine, "DEL dead");
    *tiered.faulty.bad_byte.lock().unwrap() = Some(200_000);
    assert!(tiered.compact().is_err() && tiered.compact().is_ok() && !tiered.disk.files().contains_key(FIRST));
    for number in 0..600 {
        assert!(run(&tiered.engine, &format!("GET {{t}}{number}")).ends_with(&format!("\n{number}\r\n")));
    }
}

#[test]
fn the_segments_of_an_earlier_process_are_removed_and_nothing_else() {
    let disk = MemoryDisk::new(0);
    [FIRST, "tier-0000000007", "notes"].iter().for_each(|name| disk.put(name, Some(b"old")));
    Tiered::new(&disk);
    assert_eq!(disk.files().into_keys().collect::<Vec<_>>(), ["notes"]);
}

/// No later release reads this file. It only ensures that the format does not change without a new version.
#[test]
fn a_segment_of_version_1_has_the_bytes_that_it_always_had() {
    let mut tiered = Tiered::new(&MemoryDisk::new(0));
    ["SET text one", "HSET hash f v", "SADD set m", "ZADD zset 1.5 m"]
        .iter()
        .for_each(|line| drop(run(&tiered.engine, line)));
    assert_eq!(tiered.make_cold().unwrap(), 4);
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(FIRST);
    let written = tiered.disk.files();
    if std::env::var_os("WRITE_GOLDEN").is_some() {
        std::fs::write(&golden, &written[FIRST]).unwrap();
    }
    assert!(std::fs::read(golden).unwrap() == written[FIRST], "this program writes other bytes");
}
