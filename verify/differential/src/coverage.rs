//! Reports which commands were compared, and whether a command that both servers have was missed.

use std::collections::{BTreeMap, BTreeSet};

use ringmaster_engine::commands;

use crate::target::{Target, command};

/// Commands that are not generated, and why.
const EXCLUDED: [(&str, &str); 14] = [
    ("BGSAVE", REFUSED),
    ("DEBUG", "is for tests of each server"),
    ("LASTSAVE", "tells when the process began"),
    ("LOLWUT", "draws another picture"),
    ("MODULE", "tells what the server was built with"),
    ("MONITOR", "shows what other clients do"),
    ("PSYNC", ONLY_FOR_EXPORT),
    ("REPLCONF", ONLY_FOR_EXPORT),
    ("REPLICAOF", REFUSED),
    ("RESTORE-ASKING", "is RESTORE under another name"),
    ("SAVE", REFUSED),
    ("SHUTDOWN", "ends the conversation"),
    ("SLAVEOF", REFUSED),
    ("SYNC", ONLY_FOR_EXPORT),
];
const ONLY_FOR_EXPORT: &str = "only serves to fetch an RDB file here";
const REFUSED: &str = "is refused here, as documented";

/// Commands and subcommands that only Valkey has. `docs/reference/compatibility.md` lists them.
const ONLY_IN_VALKEY: &str = "BGREWRITEAOF FAILOVER MIGRATE PFDEBUG PFSELFTEST \
    CLIENT|IMPORT-SOURCE CLUSTER|CANCELSLOTMIGRATIONS CLUSTER|FLUSHSLOT CLUSTER|GETSLOTMIGRATIONS CLUSTER|MIGRATESLOTS \
    CLUSTER|SYNCSLOTS SCRIPT|DEBUG";

/// Prints how often each command was compared. Returns the gaps: commands of both servers that were never compared and
/// are not in `EXCLUDED`, and commands that only Valkey has and that are not in `ONLY_IN_VALKEY`.
pub fn report(
    theirs: &mut dyn Target,
    compared: &BTreeMap<String, u64>,
    in_scripts: &BTreeMap<String, u64>,
) -> anyhow::Result<Vec<String>> {
    let list = theirs.call_all(&[command(&[b"COMMAND", b"LIST"])])?;
    let list = list.iter().flat_map(|reply| reply.elements());
    let theirs: BTreeSet<String> = list.map(|name| String::from_utf8_lossy(name.text()).to_ascii_uppercase()).collect();
    let ours: Vec<String> = commands().map(|spec| spec.name.to_ascii_uppercase()).collect();
    let both: Vec<&String> = ours.iter().filter(|name| theirs.contains(*name)).collect();
    let count = |of: &BTreeMap<String, u64>, name: &str| of.get(name).copied().unwrap_or(0);
    println!("of {} commands that both have, each as often (and so often called by scripts):", both.len());
    let entries: Vec<String> = both
        .iter()
        .map(|name| format!("{} {} ({})", name.to_ascii_lowercase(), count(compared, name), count(in_scripts, name)))
        .collect();
    entries.chunks(6).for_each(|line| println!("  {}", line.join(", ")));
    for (name, reason) in EXCLUDED {
        println!("not compared: {}, which {reason}", name.to_ascii_lowercase());
    }
    let is_excluded = |name: &str| EXCLUDED.iter().any(|(other, _)| *other == name);
    let not_compared = both.into_iter().filter(|name| count(compared, name) == 0 && !is_excluded(name));
    let subcommands = commands().flat_map(|spec| spec.subcommands().map(|name| format!("{}|{name}", spec.name)));
    let subcommands: Vec<String> = subcommands.map(|name| name.to_ascii_uppercase()).collect();
    let is_only_in_valkey = |name: &str| ONLY_IN_VALKEY.split_ascii_whitespace().any(|other| other == name);
    let unknown =
        theirs.iter().filter(|name| !ours.contains(name) && !subcommands.contains(name) && !is_only_in_valkey(name));
    Ok(not_compared.chain(unknown).cloned().collect())
}
