//! Reads all data of a server as replies, so that the resulting state of two servers can be compared.

use crate::reply::Reply;
use crate::target::{Command, Target, command};

/// The commands that read the whole value and the expiry of a key of the given type.
fn read_commands(key: &[u8], kind: &str) -> Vec<Command> {
    let build = |words: &str| -> Command {
        words.split(' ').map(|word| if word == "KEY" { key.to_vec() } else { word.as_bytes().to_vec() }).collect()
    };
    let of_type: &[&str] = match kind {
        "string" => &["GET KEY"],
        "hash" => &["HGETALL KEY", "HLEN KEY", "HPEXPIRETIME KEY FIELDS 12 m0 m1 m2 m3 m4 m5 m6 m7 m8 m9 m10 m11"],
        "list" => &["LRANGE KEY 0 -1"],
        "set" => &["SMEMBERS KEY", "SCARD KEY"],
        "zset" => &["ZRANGE KEY 0 -1 WITHSCORES"],
        "stream" => &["XRANGE KEY - +", "XINFO STREAM KEY FULL COUNT 0"],
        _ => &[],
    };
    of_type.iter().chain(&["PEXPIRETIME KEY"]).map(|words| build(words)).collect()
}

/// Every key with its type, sorted by name.
pub fn keys(target: &mut dyn Target) -> anyhow::Result<Vec<(Vec<u8>, String)>> {
    let replies = target.call_all(&[command(&[b"KEYS", b"*"])])?;
    let mut keys: Vec<Vec<u8>> =
        replies.iter().flat_map(Reply::elements).filter_map(|key| Some(key.bulk()?.to_vec())).collect();
    keys.sort();
    let types: Vec<Command> = keys.iter().map(|key| command(&[b"TYPE", key])).collect();
    let types = target.call_all(&types)?;
    Ok(keys
        .into_iter()
        .zip(types)
        .map(|(key, kind)| (key, kind.to_string().trim_start_matches('+').to_owned()))
        .collect())
}

/// The sorted keys that a complete SCAN with a small COUNT returns.
pub fn scan_keys(target: &mut dyn Target) -> anyhow::Result<Vec<Vec<u8>>> {
    let mut cursor = b"0".to_vec();
    let mut keys = Vec::new();
    loop {
        let replies = target.call_all(&[command(&[b"SCAN", &cursor, b"COUNT", b"3"])])?;
        let [next, found] = replies[0].elements() else { anyhow::bail!("SCAN replies {}", replies[0]) };
        keys.extend(found.elements().iter().map(|key| key.text().to_vec()));
        cursor = next.text().to_vec();
        if cursor == b"0" {
            keys.sort();
            return Ok(keys);
        }
    }
}

/// The commands that read the values and expiries of `keys`.
pub fn read_commands_for(keys: &[(Vec<u8>, String)]) -> Vec<Command> {
    keys.iter().flat_map(|(key, kind)| read_commands(key, kind)).collect()
}
