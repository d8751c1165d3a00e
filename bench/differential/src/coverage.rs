//! Reports which commands were compared, and whether a command that both servers have was missed.

use std::collections::{BTreeMap, BTreeSet};

use ringmaster_engine::commands;

use crate::target::{Target, command};

/// Commands that are not generated, and why.
const LEFT_OUT: [(&str, &str); 14] = [
    ("BGSAVE", SAYS_WHY_NOT),
    ("DEBUG", "is for tests of each server"),
    ("LASTSAVE", "tells when the process began"),
    ("LOLWUT", "draws another picture"),
    ("MODULE", "tells what the server was built with"),
    ("MONITOR", "shows what other clients do"),
    ("PSYNC", EXPORTS),
    ("REPLCONF", EXPORTS),
    ("REPLICAOF", SAYS_WHY_NOT),
    ("RESTORE-ASKING", "is RESTORE under another name"),
    ("SAVE", SAYS_WHY_NOT),
    ("SHUTDOWN", "ends the conversation"),
    ("SLAVEOF", SAYS_WHY_NOT),
    ("SYNC", EXPORTS),
];
const EXPORTS: &str = "only serves to fetch an RDB file here";
const SAYS_WHY_NOT: &str = "is refused here, as documented";

/// Commands and subcommands that only Valkey has. `docs/reference/compatibility.md` lists them.
const NOT_HERE: &str = "BGREWRITEAOF FAILOVER MIGRATE PFDEBUG PFSELFTEST \
    CLIENT|IMPORT-SOURCE CLUSTER|CANCELSLOTMIGRATIONS CLUSTER|FLUSHSLOT CLUSTER|GETSLOTMIGRATIONS CLUSTER|MIGRATESLOTS \
    CLUSTER|SYNCSLOTS SCRIPT|DEBUG";

/// Prints how often each command was compared. Returns the gaps: commands of both servers that were never compared and
/// are not in `EXCLUDED`, and commands that only Valkey has and that are not in `ONLY_IN_VALKEY`.
pub fn report(
    theirs: &mut dyn Target,
    compared: &BTreeMap<String, u64>,
    in_scripts: &BTreeMap<String, u64>,
) -> anyhow::Result<Vec<String>> {
    let list = theirs.ask(&[command(&[b"COMMAND", b"LIST"])])?;
    let list = list.iter().flat_map(|reply| reply.elements());
    let theirs: BTreeSet<String> = list.map(|name| String::from_utf8_lossy(name.text()).to_ascii_uppercase()).collect();
    let ours: Vec<String> = commands().map(|spec| spec.name.to_ascii_uppercase()).collect();
    let both: Vec<&String> = ours.iter().filter(|name| theirs.contains(*name)).collect();
    let count = |of: &BTreeMap<String, u64>, name: &str| of.get(name).copied().unwrap_or(0);
    println!("of {} commands that both have, each as often (and so often called by scripts):", both.len());
    let shown: Vec<String> = both
        .iter()
        .map(|name| format!("{} {} ({})", name.to_ascii_lowercase(), count(compared, name), count(in_scripts, name)))
        .collect();
    shown.chunks(6).for_each(|line| println!("  {}", line.join(", ")));
    for (name, reason) in LEFT_OUT {
        println!("not compared: {}, which {reason}", name.to_ascii_lowercase());
    }
    let is_left_out = |name: &str| LEFT_OUT.iter().any(|(other, _)| *other == name);
    let not_compared = both.into_iter().filter(|name| count(compared, name) == 0 && !is_left_out(name));
    let subcommands = commands().flat_map(|spec| spec.subcommands().map(|name| format!("{}|{name}", spec.name)));
    let subcommands: Vec<String> = subcommands.map(|name| name.to_ascii_uppercase()).collect();
    let is_not_here = |name: &str| NOT_HERE.split_ascii_whitespace().any(|other| other == name);
    let unknown =
        theirs.iter().filter(|name| !ours.contains(name) && !subcommands.contains(name) && !is_not_here(name));
    Ok(not_compared.chain(unknown).cloned().collect())
}
