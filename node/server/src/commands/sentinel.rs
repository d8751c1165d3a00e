//! The `SENTINEL` command, for applications that ask a Sentinel where the primary is.
//!
//! The answer is always the same address, at which every member forwards to the primary. It lists no replicas or other
//! Sentinels, because their addresses would not be stable. The command is not in the command table, because tools treat
//! any server that lists it as a Sentinel. It exists only if it is configured.

use ringmaster_engine::{ReplyBuf, text_of};
use ringmaster_ring::ShardId;

use super::counting::count_error;
use super::session::{NEEDS_AUTH, Session};
use crate::state::options::SentinelConfig;
use crate::state::thread::Thread;

const HELP: [&str; 7] = [
    "SENTINEL <subcommand> [<arg> ...]. Subcommands are:",
    "GET-MASTER-ADDR-BY-NAME <name>: the address to connect to.",
    "MASTER <name>, MASTERS: the same, with details.",
    "REPLICAS <name>, SENTINELS <name>: empty lists.",
    "MYID: the ID of this member.",
    "HELP: this text.",
    "PRIMARY and PRIMARIES can replace MASTER and MASTERS.",
];

/// Answers a request on a data port if it is `SENTINEL`, and returns whether it did.
#[cold]
pub(crate) fn answer_on_data_port(thread: &Thread, session: &Session, args: &[&[u8]], reply: &mut ReplyBuf) -> bool {
    let (Some(config), [name, args @ ..]) = (&thread.config.sentinel, args) else { return false };
    if !name.eq_ignore_ascii_case(b"sentinel") || session.is_queueing() || session.is_resp2_subscriber(reply.protocol())
    {
        return false;
    }
    thread.counters.commands().add(1);
    let outcome = match session.identity.is_authenticated(&thread.shared.acl) {
        true => answer(thread, config, args, reply),
        false => Err(NEEDS_AUTH.to_owned()),
    };
    if let Err(error) = outcome {
        count_error(thread, error.as_bytes());
        reply.error(&error);
    }
    true
}

/// Writes the reply to `SENTINEL`. `args` start with the subcommand. Writes nothing if it returns an error.
pub(crate) fn answer(
    thread: &Thread,
    config: &SentinelConfig,
    args: &[&[u8]],
    reply: &mut ReplyBuf,
) -> Result<(), String> {
    let (subcommand, args) = args.split_first().ok_or("ERR wrong number of arguments for 'sentinel' command")?;
    let subcommand = text_of(subcommand.get(..64).unwrap_or(subcommand)).to_ascii_lowercase();
    let is_known = args == [config.name.as_bytes()];
    match (subcommand.as_str(), args) {
        ("get-master-addr-by-name" | "get-primary-addr-by-name", [_]) if is_known => {
            reply.array(2);
            reply.bulk(config.announce.0.as_bytes());
            reply.bulk(config.announce.1.to_string().as_bytes());
        }
        ("get-master-addr-by-name" | "get-primary-addr-by-name", [_]) => reply.null_array(),
        ("master" | "primary" | "replicas" | "slaves" | "sentinels", [_]) if !is_known => {
            return Err("ERR No such master with that name".to_owned());
        }
        ("master" | "primary", [_]) => describe(thread, config, reply),
        ("replicas" | "slaves" | "sentinels", [_]) => reply.array(0),
        ("masters" | "primaries", []) => {
            reply.array(1);
            describe(thread, config, reply);
        }
        ("myid", []) => reply.bulk(id(thread).as_bytes()),
        ("help", []) => {
            reply.array(HELP.len());
            HELP.iter().for_each(|line| reply.simple(line));
        }
        ("ckquorum" | "config" | "failover" | "flushconfig" | "monitor" | "remove" | "reset" | "set", _) => {
            return Err(format!(
                "ERR 'sentinel|{subcommand}' is not supported: the cluster fails over by itself. \
                 See kubectl ringmaster status and kubectl ringmaster promote"
            ));
        }
        _ => {
            return Err(format!(
                "ERR unknown subcommand or wrong number of arguments for '{subcommand}'. Try SENTINEL HELP."
            ));
        }
    }
    Ok(())
}

pub(crate) fn id(thread: &Thread) -> String {
    thread.rings.newest().map(|topology| topology.node_id(topology.me)).unwrap_or_default()
}

/// The ring's voters decide failovers, so they count as the Sentinels. Some clients require a minimum number.
pub(crate) fn sentinel_count(thread: &Thread) -> usize {
    thread.rings.newest().map_or(1, |topology| topology.ring.voters.len().max(1))
}

fn describe(thread: &Thread, config: &SentinelConfig, reply: &mut ReplyBuf) {
    // The run ID never changes, so that clients never see a restart.
    let run_id = thread.rings.newest().map(|topology| topology.shard_id(ShardId(0))).unwrap_or_default();
    let sentinels = sentinel_count(thread);
    let fields: [(&str, &str); 10] = [
        ("name", &config.name),
        ("ip", &config.announce.0),
        ("port", &config.announce.1.to_string()),
        ("runid", &run_id),
        ("flags", "master"),
        ("role-reported", "master"),
        ("config-epoch", "0"),
        ("num-slaves", "0"),
        ("num-other-sentinels", &(sentinels - 1).to_string()),
        ("quorum", &(sentinels / 2 + 1).to_string()),
    ];
    reply.map(fields.len());
    for (name, value) in fields {
        reply.bulk(name.as_bytes());
        reply.bulk(value.as_bytes());
    }
}
