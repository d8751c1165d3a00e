//! A cluster that evicts nothing holds twice its memory in plain data, through every kind of maintenance.

use std::cell::RefCell;

use serde_json::{Value, json};

use super::backups::{backup, manifest, restored_from, secret, succeeds};
use super::power_cut::cut_power;
use super::s3::{S3, http};
use super::*;

const SHARDS: u16 = 2;
const MEMORY_BYTES: usize = 16 << 20;
const VALUE_BYTES_MIN: usize = 2_000;
const KEYS: usize = 2 * SHARDS as usize * MEMORY_BYTES / VALUE_BYTES_MIN;
const BATCH: usize = 256;

fn document(number: usize) -> String {
    let line = |line: usize| {
        let price = (number * 31 + line).wrapping_mul(2_654_435_761) % 10_000;
        format!(r#"{{"line":{line},"article":"a-{}","price":{price},"currency":"EUR","isInStock":true}}"#, price % 97)
    };
    let document = format!(r#"{{"order":{number},"lines":[{}]}}"#, Vec::from_iter((0..28).map(line)).join(","));
    assert!(document.len() >= VALUE_BYTES_MIN);
    document
}

/// The keys of a batch are in one slot.
fn batches() -> impl Iterator<Item = Vec<(String, String)>> {
    let pair = |number| (format!("{{{}}}:{number}", number / BATCH), document(number));
    (0..KEYS).step_by(BATCH).map(move |first| (first..first + BATCH).map(pair).collect())
}

fn assert_every_value(playground: &Playground, when: &str) {
    let mut client = playground.client();
    for batch in batches() {
        let (keys, documents): (Vec<String>, Vec<String>) = batch.into_iter().unzip();
        let found: Vec<Option<String>> = client.mget(&keys).unwrap();
        assert!(found.into_iter().eq(documents.into_iter().map(Some)), "{when}: {keys:?}");
    }
}

/// How many strings the members with this role hold compressed.
fn compressed_values(playground: &Playground, role: &str) -> u64 {
    let status = |member: Member| serde_json::from_slice::<Value>(&http(member.ports.http, "GET", "/v1/status", b""));
    let members = playground.members().into_iter().filter(|member| member.role == role);
    members.filter_map(|member| status(member).unwrap()["compression"]["0"]["values"].as_u64()).sum()
}

#[test]
fn twice_the_memory_survives_a_drain_scaling_a_power_cut_a_restore_and_switching_off() {
    let s3 = S3::start();
    let memory = json!({"max": MEMORY_BYTES, "policy": "noeviction", "compression": "Zstd"});
    let spec = json!({"memory": memory, "storage": {"type": "Volume", "sync": "always"}});
    let playground = Playground::start_from(&manifest(SHARDS, spec, &[]));
    playground.wait_for_shards(2);
    let client = RefCell::new(playground.client());
    for batch in batches() {
        // A very fast client can fill the memory before the first dictionary is trained.
        playground.wait("room for more values", |_| client.borrow_mut().mset::<_, _, ()>(&batch).is_ok());
    }
    assert!(playground.run(&["top", "--seconds", "1"]).contains("Compression, estimated"));

    playground.run(&["cordon", "node1"]);
    playground.wait("node1 to be empty", |members| members.iter().all(|member| member.node != "node1"));
    playground.wait_for_shards(2);
    playground.run(&["uncordon", "node1"]);
    assert_every_value(&playground, "after a drain");
    for shards in [3, 2] {
        playground.run(&["scale", &shards.to_string()]);
        playground.wait_for_shards(shards);
        assert_every_value(&playground, &format!("on {shards} shards"));
    }
    cut_power(&playground);
    assert_every_value(&playground, "after a power cut");
    succeeds(&mut backup(&playground, &s3, "compressed"));

    playground.run(&["compression", "None"]);
    let client = RefCell::new(playground.client());
    playground.wait("a value that stays plain", |_| {
        let () = client.borrow_mut().set("plain", document(0)).unwrap();
        redis::cmd("MEMORY").arg("USAGE").arg("plain").query::<usize>(&mut *client.borrow_mut()).unwrap()
            > VALUE_BYTES_MIN
    });
    assert_every_value(&playground, "with compression off");
    assert!(["Primary", "Copy"].iter().all(|role| compressed_values(&playground, role) > KEYS as u64 * 3 / 4));
    drop(playground);

    let mut spec = restored_from("compressed");
    spec["memory"] = json!({"max": MEMORY_BYTES, "policy": "noeviction"});
    let restored = Playground::start_from(&manifest(3, spec, &[secret("s3", json!(s3.credentials()))]));
    restored.wait_for_shards(3);
    assert_every_value(&restored, "after a restore");
}
