//! RESTORE accepts every payload that DUMP produces.

mod files;

use crate::common::writes::command;
use crate::common::{NOW, digests, engine, engine_seeded, execute, execute_raw, words};
use proptest::prelude::*;
use ringmaster_engine::Protocol;
use ringmaster_ring::{Database, Slot};

/// The bytes of a reply that is one bulk string.
fn bulk(reply: &[u8]) -> Vec<u8> {
    let end = reply.windows(2).position(|pair| pair == b"\r\n").unwrap() + 2;
    assert_eq!(reply[0], b'$');
    reply[end..reply.len() - 2].to_vec()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100 / crate::SEARCH_DIVISOR))]

    #[test]
    fn a_value_survives_dump_and_restore(writes in prop::collection::vec(command(), 0..120)) {
        let from = engine();
        let to = engine_seeded(99);
        for line in &writes {
            // Dumps use Valkey's format, which cannot store tags.
            let line = line.split(" TAGS ").next().unwrap();
            execute(&from, &words(line), NOW, Protocol::Resp2);
        }
        for key in Slot::all().flat_map(|slot| from.keys_in_slot(Database::ZERO, slot, usize::MAX).unwrap()) {
            let query = |name: &str| execute_raw(&from, &[name.as_bytes().to_vec(), key.clone()], NOW, Protocol::Resp2).1;
            let payload = bulk(&query("DUMP"));
            let expires_at = String::from_utf8(query("PEXPIRETIME")).unwrap();
            let expires_at = expires_at.trim_start_matches(':').trim_end().replace("-1", "0");
            let restore = [b"RESTORE".to_vec(), key, expires_at.into_bytes(), payload, b"ABSTTL".to_vec()];
            prop_assert_eq!(execute(&to, &restore, NOW, Protocol::Resp2).1, "OK");
        }
        prop_assert_eq!(digests(&to), digests(&from));
    }
}
