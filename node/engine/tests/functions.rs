//! The engine's storage of function libraries: replication, dumps and the memory limit.
use crate::common::{NOW, always, engine, replicate};
use ringmaster_engine::{
    Ctx, Cursor, Engine, ExecOutcome, Function, Library, LibraryChange, ReplyBuf, dump_libraries, read_libraries,
};
use ringmaster_ring::{Database, Seq};

fn library(name: &str, function: &str) -> Library {
    let function = Function { name: function.to_owned(), description: None, flags: vec!["no-writes".to_owned()] };
    Library { name: name.to_owned(), code: name.as_bytes().into(), functions: vec![function] }
}

fn change(engine: &Engine, change: &LibraryChange) -> String {
    let mut reply = ReplyBuf::default();
    let ctx = Ctx::new(NOW, Database::ZERO, &always);
    assert!(matches!(engine.change_libraries(change, &ctx, &mut reply), ExecOutcome::Replied { .. }));
    String::from_utf8(reply.take()).unwrap()
}

fn load(engine: &Engine, library: Library) -> String {
    change(engine, &LibraryChange::Put { libraries: vec![library], flush: false, replace: false })
}

#[test]
fn libraries_are_replicated_by_records_and_by_full_syncs() {
    let primary = engine();
    let copy = engine();
    let synced = engine();
    assert_eq!(load(&primary, library("a", "f")), "");
    assert_eq!(load(&primary, library("b", "g")), "");
    assert_eq!(load(&primary, library("c", "f")), "-ERR Function f already exists\r\n");
    replicate(&primary, &copy);
    let mut cursor = Cursor::start();
    let mut chunk = Vec::new();
    while !cursor.is_end() {
        chunk.clear();
        cursor = primary.scan_chunk(&cursor, Seq(0), 1_000, &mut chunk).unwrap().next;
        synced.apply_chunk(&chunk).unwrap();
    }
    for side in [&primary, &copy, &synced] {
        assert_eq!(side.libraries.all().len(), 2);
        assert_eq!(side.libraries.defining("g").as_deref(), Some(&library("b", "g")));
        assert!(side.libraries.defining("h").is_none());
    }
    assert_eq!(change(&primary, &LibraryChange::Delete { name: "a".into() }), "");
    assert_eq!(change(&primary, &LibraryChange::Delete { name: "a".into() }), "-ERR Library not found\r\n");
    replicate(&primary, &copy);
    assert!(copy.libraries.defining("f").is_none());
    change(&primary, &LibraryChange::Flush);
    replicate(&primary, &copy);
    assert!(copy.libraries.all().is_empty());
}

#[test]
fn a_dump_of_libraries_round_trips() {
    let codes: [&[u8]; 2] = [b"#!lua name=a\n", &[b'x'; 20_000]];
    let payload = dump_libraries(codes);
    assert_eq!(read_libraries(&payload, 1 << 20).unwrap(), codes);
    assert!(read_libraries(&payload[1..], 1 << 20).is_err());
    assert_eq!(read_libraries(&dump_libraries([]), 1 << 20).unwrap(), [[0_u8; 0]; 0]);
}

#[test]
fn libraries_take_a_quarter_of_the_memory_at_most() {
    let engine = engine();
    engine.limits.set_memory_limit(1 << 20);
    let large = |n: usize| Library { code: vec![b'x'; 100_000].into(), ..library(&format!("l{n}"), &format!("f{n}")) };
    assert_eq!([0, 1].map(|n| load(&engine, large(n))), ["", ""]);
    assert!(load(&engine, large(2)).starts_with("-OOM"));
    assert_eq!(change(&engine, &LibraryChange::Put { libraries: vec![large(1)], flush: false, replace: true }), "");
}
