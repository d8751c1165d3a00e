//! Tells the user what will not carry over, before anything is copied. Only what is certain to break is a failure.

use std::collections::BTreeSet;
use std::sync::Arc;

use redis::cmd;
use ringmaster_engine::lookup;
use ringmaster_node::verify::Summary;
use ringmaster_ring::DATABASES;
use ringmaster_source::Source;

use super::fence::{FENCED, MIN_REPLICAS};
use super::server::{Info, Server};
use super::{Bridge, inspect};
use crate::backup::{Failure, with_attempts};

const LISTED_MAX: usize = 20;
/// Valkey's default.
const BACKLOG_BYTES_MIN: u64 = 10 << 20;
/// Every Valkey 9.1 or Redis 8 lists one of these. The use of vector sets shows in the commands.
const BUILT_IN_MODULES: [&str; 2] = ["lua", "vectorset"];
/// Replicas, Sentinels and operators send these commands; applications do not need them.
const ADMINISTRATION: &str = "acl bgrewriteaof bgsave cluster commandlog config debug failover hotkeys latency lolwut \
    memory migrate module pfdebug pfselftest psync replconf replicaof save shutdown slaveof slowlog sync trimslots";
/// Settings that applications notice, with their defaults in Redis and here.
const SETTINGS: [(&str, &str); 4] = [
    ("notify-keyspace-events", ""),
    ("timeout", "0"),
    ("proto-max-bulk-len", "536870912"),
    ("busy-reply-threshold", "5000"),
];

pub(super) async fn run(bridge: &Arc<Bridge>, source: &Arc<Source>) -> Result<(), Failure> {
    let mut infos = Vec::new();
    for shard in source.discover().await?.shards {
        let server = Server::connect(source, &shard.primary).await?;
        infos.push(server.info().await?);
        check_fence(bridge, &server).await?;
        check_users(bridge, &server).await?;
        check_settings(bridge, &server).await?;
    }
    bridge.report(|report| report.keys_total = infos.iter().map(Info::keys).sum());
    let ours = with_attempts(|_| inspect::summaries(bridge)).await?;
    check_features(bridge, &infos);
    infos.iter().for_each(|info| check_policies(bridge, info, &ours));
    check_databases(bridge, &infos)?;
    check_memory(bridge, &infos, &ours);
    Ok(())
}

/// A resource that is created again after its cut-over must not return to the data from before it.
async fn check_fence(bridge: &Bridge, server: &Server) -> Result<(), Failure> {
    let is_fenced = server.setting(MIN_REPLICAS).await?.is_some_and(|value| value.parse() == Ok(FENCED));
    if !is_fenced || bridge.ring().settings.following.is_none() {
        return Ok(());
    }
    let message = format!(
        "an earlier cut-over has fenced the source at {}, so its data may be outdated. To follow it anyway, set its \
         min-replicas-to-write back",
        server.address
    );
    Err(Failure::new("SourceUnsuitable", message))
}

async fn check_users(bridge: &Bridge, server: &Server) -> Result<(), Failure> {
    let Some(users) = server.optional::<Vec<Vec<u8>>>(cmd("ACL").arg("USERS")).await? else {
        bridge.warn("The source does not list its users: add those of your applications to spec.auth.users.".into());
        return Ok(());
    };
    let (ring, users) = (bridge.ring(), users.iter().map(|user| String::from_utf8_lossy(user).into_owned()));
    if let Some(users) = listed(users.filter(|user| user != "default" && !ring.users.users.contains_key(user))) {
        bridge.warn(format!("Users are not copied; add those of your applications to spec.auth.users: {users}."));
    }
    Ok(())
}

async fn check_settings(bridge: &Bridge, server: &Server) -> Result<(), Failure> {
    let (mut changed, mut is_readable) = (Vec::new(), false);
    for (name, default) in SETTINGS {
        let value = server.setting(name).await?;
        is_readable |= value.is_some();
        let value = value.filter(|value| value != default && !bridge.ring().config.settings.contains_key(name));
        changed.extend(value.map(|value| format!("{name}: {value}")));
    }
    if let Some(changed) = listed(changed) {
        bridge.warn(format!("Settings are not copied; add those that applications need to spec.config: {changed}."));
    } else if !is_readable {
        bridge.warn("The source does not show its settings: add those that applications need to spec.config.".into());
    }
    Ok(())
}

fn check_features(bridge: &Bridge, infos: &[Info]) {
    let modules = infos.iter().flat_map(Info::modules).filter(|name| !BUILT_IN_MODULES.contains(name));
    if let Some(modules) = listed(modules) {
        bridge.warn(format!(
            "The source has modules, whose values stop the copy unless skipKeys covers them: {modules}."
        ));
    }
    let used = || infos.iter().flat_map(Info::calls).map(|(name, _)| name);
    if let Some(lacking) =
        listed(used().filter(|name| is_lacking(name)).map(|name| name.to_uppercase().replace('|', " ")))
    {
        bridge.warn(format!("The source has run commands that Ringmaster lacks; check who sends them: {lacking}."));
    } else if used().next().is_none() {
        bridge.warn("The source has no INFO commandstats: check that Ringmaster has the commands that you use.".into());
    }
}

fn is_lacking(name: &str) -> bool {
    let (command, subcommand) = name.split_once('|').unwrap_or((name, ""));
    let is_known = lookup(command.as_bytes())
        .is_some_and(|spec| subcommand.is_empty() || spec.subcommands().any(|known| known == subcommand));
    !is_known && !ADMINISTRATION.split(' ').any(|known| known == command)
}

fn check_policies(bridge: &Bridge, info: &Info, ours: &[Summary]) {
    let ring = bridge.ring();
    if let Some((theirs, Summary { eviction, .. })) = info.text("maxmemory_policy").zip(ours.first())
        && theirs != eviction
    {
        bridge.warn(format!("The source's maxmemory-policy is {theirs}, but spec.memory.policy is {eviction}."));
    }
    if info.number("aof_enabled") == Some(1) && !ring.members.values().any(|member| member.has_disk()) {
        bridge.warn("The source has an append-only file, but this cluster has no spec.storage.".into());
    }
    // The field is there only while min-replicas-to-write is in force.
    if info.text("min_slaves_good_slaves").is_some() {
        bridge.warn(
            "The source sets min-replicas-to-write, and counts the bridge as a replica although it cannot take over. \
             The equivalent here is spec.consistency.minInSync."
                .into(),
        );
    }
    let backlog = info.number("repl_backlog_size").filter(|_| ring.settings.following.is_some());
    if let Some(bytes) = backlog.filter(|bytes| *bytes < BACKLOG_BYTES_MIN) {
        bridge.warn(format!(
            "The source's repl-backlog-size is {} KiB, so a short interruption costs a full copy: raise it to hold a \
             minute of writes.",
            bytes >> 10
        ));
    }
}

fn check_databases(bridge: &Bridge, infos: &[Info]) -> Result<(), Failure> {
    let beyond = infos.iter().flat_map(Info::databases).map(|(db, _)| db).filter(|db| *db >= u64::from(DATABASES));
    let Some(beyond) = listed(beyond) else { return Ok(()) };
    let message = format!(
        "The source has keys in database {beyond}, but Ringmaster has databases 0 to {}: move those keys, or cover \
         them with skipKeys.",
        DATABASES - 1
    );
    if bridge.task.skip_keys.is_empty() {
        return Err(Failure::new("SourceUnsuitable", message));
    }
    bridge.warn(message);
    Ok(())
}

/// The same data takes another amount of memory here, so this only warns.
fn check_memory(bridge: &Bridge, infos: &[Info], ours: &[Summary]) {
    let data_bytes = |info: &Info| {
        let other = ["used_memory_startup", "mem_replication_backlog", "mem_clients_slaves", "mem_clients_normal"];
        other
            .iter()
            .filter_map(|name| info.number(name))
            .fold(info.number("used_memory").unwrap_or(0), u64::saturating_sub)
    };
    let needed: u64 = infos.iter().map(data_bytes).sum();
    let capacity: Option<u64> = ours.iter().map(|shard| shard.capacity_bytes).sum();
    if let Some(capacity) = capacity.filter(|capacity| *capacity < needed) {
        bridge.warn(format!(
            "The source uses more than the {} MiB that this cluster holds: raise memory.max, or the copy may stop.",
            capacity >> 20
        ));
    }
}

/// The items in order and without repeats, or `None` if there are none.
fn listed<T: Ord + ToString>(items: impl IntoIterator<Item = T>) -> Option<String> {
    let all: BTreeSet<T> = items.into_iter().collect();
    let mut shown: Vec<_> =
        all.iter().take(LISTED_MAX).map(|item| item.to_string().escape_debug().to_string()).collect();
    if all.len() > LISTED_MAX {
        shown.push(format!("and {} more", all.len() - LISTED_MAX));
    }
    (!all.is_empty()).then(|| shown.join(", "))
}
