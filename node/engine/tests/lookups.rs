//! Which lookups count as keyspace hits and misses. The expected counts are those of Valkey 9.1.

use ringmaster_engine::{Ctx, Lookups, ReplyBuf, lookup};

use crate::common::{NOW, engine, run};

#[test]
fn each_key_that_a_command_reads_is_a_hit_or_a_miss() {
    for (request, hits, misses) in [
        ("GET text", 1, 0),
        ("GET set", 1, 0),
        ("MGET a text b text", 2, 2),
        ("EXISTS a text a", 1, 2),
        ("TTL a", 0, 1),
        ("HMGET a x y", 0, 1),
        ("SISMEMBER set absent", 1, 0),
        ("ZMSCORE a x y", 0, 1),
        ("SUNIONSTORE to set a", 1, 1),
        ("BITOP OR to text a", 1, 1),
        ("SORT set BY {set}weight* GET {set}name*", 1, 4),
        ("GETEX text PERSIST", 1, 0),
        ("SET a 1 GET", 0, 1),
        ("COPY text to", 1, 0),
        ("SET text 1 XX", 0, 0),
        ("INCR a", 0, 0),
        ("DEL a text", 0, 0),
        ("DBSIZE", 0, 0),
        ("SCAN 0", 0, 0),
        ("MEMORY USAGE text", 0, 0),
    ] {
        let engine = engine();
        run(&engine, "SET text x");
        run(&engine, "SADD set 1 2");
        let args: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
        let ctx = Ctx::new(NOW, Default::default(), &|_| true);
        let mut reply = ReplyBuf::default();
        engine.execute(lookup(args[0]).unwrap(), &args, &ctx, &mut reply);
        assert_eq!(reply.take_lookups(), Lookups { hits, misses }, "{request}");
    }
}
