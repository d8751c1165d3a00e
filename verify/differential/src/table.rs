//! Compares Ringmaster's command table with Valkey's: the arity, flags, key positions and ACL categories of every
//! command that both have.

use std::collections::BTreeSet;

use ringmaster_engine::{Flags, Group, Protocol, ReplyBuf, commands, lookup, write_command_info};

use crate::reply::Reply;
use crate::target::{Command, Target};

/// Flags that describe Valkey's implementation rather than a command's behaviour.
const INTERNAL: [&str; 6] =
    ["no_mandatory_keys", "no_async_loading", "skip_monitor", "skip_slowlog", "skip_commandlog", "may_replicate"];
/// Flags that Ringmaster's command table does not have yet.
const UNSUPPORTED: [&str; 3] = ["allow_busy", "pubsub", "asking"];
/// Flags that these commands have only in Ringmaster. `docs/reference/compatibility.md` lists them.
const ONLY_IN_RINGMASTER: [(&str, &[&str]); 4] = [
    ("admin", &["role"]),
    ("loading", &["ping"]),
    ("no_multi", &["auth", "clusterscan", "discard", "exec", "hello", "quit", "reset"]),
    ("stale", &["ping"]),
];

/// Our own commands, and those of Redis 8.
const NOT_IN_VALKEY: [&str; 7] = ["flushtag", "delex", "digest", "increx", "xackdel", "xdelex", "xnack"];

/// Returns one line per difference.
pub fn differences(theirs: &mut dyn Target) -> anyhow::Result<Vec<String>> {
    let commands = || commands().filter(|spec| !NOT_IN_VALKEY.contains(&spec.name));
    // Valkey has Bloom filters, JSON and search only with modules, and has no memcached commands.
    let shared =
        commands().filter(|spec| !matches!(spec.group, Group::Bloom | Group::Json | Group::Memcached | Group::Search));
    let names: Vec<&str> = shared.map(|spec| spec.name).collect();
    let request: Command = ["COMMAND", "INFO"].iter().chain(&names).map(|word| word.as_bytes().to_vec()).collect();
    let theirs = theirs.call_all(&[request])?;
    let mut ours = ReplyBuf::new(Protocol::Resp2);
    write_command_info(&names.iter().map(|name| name.as_bytes()).collect::<Vec<_>>(), &mut ours);
    let ours = Reply::read(&mut ours.as_bytes())?;
    let mut lines = Vec::new();
    for (name, (theirs, ours)) in names.iter().zip(theirs[0].elements().iter().zip(ours.elements())) {
        let theirs = theirs.elements();
        let ours = ours.elements();
        if theirs.is_empty() {
            lines.push(format!("{name}: Valkey has no such command"));
            continue;
        }
        for subcommand in ours[9].elements().iter().map(Reply::elements) {
            // Name, arity and key positions.
            let is_same = |other: &Reply| [0, 1, 3, 4, 5].iter().all(|at| other.elements()[*at] == subcommand[*at]);
            if !theirs[9].elements().iter().any(is_same) {
                lines.push(format!("{}: Valkey has none with this arity and these keys", subcommand[0]));
            }
        }
        // In Ringmaster, a container command has the keys and flags of its subcommands, as documented.
        let is_container = lookup(name.as_bytes()).is_some_and(|spec| spec.flags.has(Flags::CONTAINER));
        let is_intended = |flag: &str| {
            is_container && !flag.starts_with('@')
                || ONLY_IN_RINGMASTER.iter().any(|(other, names)| *other == flag && names.contains(name))
        };
        for (at, field) in [(1, "arity"), (3, "first key"), (4, "last key"), (5, "step")] {
            if theirs[at] != ours[at] && (at == 1 || !is_container) {
                lines.push(format!("{name}: {field} is {} in Valkey, {} here", theirs[at], ours[at]));
            }
        }
        for (at, field) in [(2, "flags"), (6, "categories")] {
            let words = |of: &Reply| -> BTreeSet<String> {
                let words = of.elements().iter().map(|word| word.to_string().trim_start_matches('+').to_owned());
                words
                    .filter(|word| !INTERNAL.contains(&word.as_str()) && !UNSUPPORTED.contains(&word.as_str()))
                    .collect()
            };
            let theirs = words(&theirs[at]);
            let ours = words(&ours[at]);
            let missing: Vec<&String> = theirs.difference(&ours).collect();
            let extra: Vec<&String> = ours.difference(&theirs).filter(|flag| !is_intended(flag)).collect();
            if !missing.is_empty() || !extra.is_empty() {
                lines.push(format!("{name}: {field} lack {missing:?} and have {extra:?} beside Valkey's"));
            }
        }
    }
    Ok(lines)
}
