//! Compatibility checks: finds differences between the source and this cluster that applications would notice. Most
//! findings are warnings. A finding is a failure only if it is certain to break the copy.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use redis::{Value, cmd};
use ringmaster_engine::{Flags, lookup};
use ringmaster_plan::crd::Loss;
use ringmaster_ring::{DATABASES, DENIED_COMMANDS};
use ringmaster_runtime::jobs::verify::Summary;
use ringmaster_source::{Source, SourceShard};

use super::durability::Durability;
use super::fence::{FENCED, MIN_REPLICAS};
use super::server::{Info, Server, describe_key};
use super::{Bridge, inspect, sink};
use crate::backup::{Failure, overfull, with_retries};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Servers often disable these, so that no application can run them by mistake.
const OFTEN_DISABLED: [&str; 4] = ["flushall", "flushdb", "keys", "swapdb"];
const LISTED_MAX: usize = 20;
/// The default `repl-backlog-size` of Valkey.
const BACKLOG_BYTES_MIN: u64 = 10 << 20;
/// These modules need no warning. JSON is copied, and the command statistics show whether the others are used.
const BUILT_IN_MODULES: [&str; 5] = ["json", "lua", "ReJSON", "search", "vectorset"];
/// Replicas, Sentinels and operators send these commands; applications do not need them.
const ADMIN_COMMANDS: &str = "acl bgrewriteaof bgsave cluster commandlog config debug failover hotkeys latency lolwut \
    memory migrate module pfdebug pfselftest psync replconf replicaof save shutdown slaveof slowlog sync trimslots";
const BULK_LENGTH: &str = "proto-max-bulk-len";
/// Settings that applications notice, with the default that Redis and Ringmaster share.
const SETTINGS: [(&str, &str); 4] =
    [("notify-keyspace-events", ""), ("timeout", "0"), (BULK_LENGTH, "536870912"), ("busy-reply-threshold", "5000")];

/// Repeats the checks to keep the warnings current. It ignores failures, because the copier reports them.
pub(super) async fn watch(bridge: &Bridge, source: &Source) -> Infallible {
    let mut servers = BTreeMap::new();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if run_with(bridge, source, &mut servers).await.is_err() {
            servers.clear();
        }
    }
}

/// Runs the checks and puts the warnings into the report. Returns the findings that would cause a loss at the cut-over,
/// even those that the user has accepted.
pub(super) async fn run(bridge: &Bridge, source: &Source) -> Result<Vec<Failure>, Failure> {
    run_with(bridge, source, &mut BTreeMap::new()).await
}

/// `servers` keeps the connections to the source's primaries from one check to the next.
async fn run_with(
    bridge: &Bridge,
    source: &Source,
    servers: &mut BTreeMap<String, Server>,
) -> Result<Vec<Failure>, Failure> {
    let topology = source.discover().await?;
    servers.retain(|address, _| topology.shards.iter().any(|shard| shard.primary == *address));
    let ours = with_retries(|_| inspect::summaries(bridge)).await?;
    let mut check = Checker { bridge, warnings: Vec::new(), losses: Vec::new() };
    let mut infos = Vec::new();
    let mut durability = Durability::OF_A_CACHE;
    for shard in &topology.shards {
        let server = match servers.entry(shard.primary.clone()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(Server::connect(source, &shard.primary).await?),
        };
        let info = server.info().await?;
        durability = durability.max(Durability::of_source(server, &info).await?);
        infos.push(info);
        check_fence(bridge, server).await?;
        check.check_users(server).await?;
        check.check_settings(server).await?;
        check.check_disabled_commands(server).await?;
        check.check_long_strings(server, shard, &ours).await?;
        check.check_ringmaster(server).await?;
    }
    if bridge.report.borrow().keys_total == 0 {
        bridge.update_report(|report| report.keys_total = infos.iter().map(Info::keys).sum());
    }
    feature_warnings(&infos).for_each(|warning| check.warn(warning));
    if !topology.is_cluster {
        check.check_scripts(&infos).await?;
    }
    if source.login()?.is_some() && ours.iter().any(|shard| !shard.limits.needs_login) {
        check.warn("The source needs a password, but this cluster lets anybody use its data: see spec.auth.".into());
    }
    bridge.source_durability.send_replace(durability);
    durability.losses(bridge, &ours).into_iter().for_each(|loss| check.add_loss(Some(loss)));
    infos.iter().for_each(|info| check.check_policies(info, &ours));
    let databases = check.check_databases(&infos);
    check.check_memory(&infos, &ours);
    bridge.replace_findings(check.warnings);
    databases.map(|()| check.losses)
}

/// Reports shards that hold more than `memory.max`. A shard may exceed its limit a little while it follows the source,
/// but would evict the excess after the cut-over.
pub(super) fn excess_memory(bridge: &Bridge, ours: &[Summary]) -> Option<Failure> {
    let full = overfull(&bridge.ring(), ours);
    let message = format!(
        "Shard {} holds more than memory.max, so it would evict keys or refuse writes after the cut-over. Raise memory.max",
        format_list(full.map(|(id, _)| id))?
    );
    Some(loss(Loss::TooLittleMemory, &message))
}

pub(super) fn loss(loss: Loss, message: &str) -> Failure {
    Failure::new(loss.name(), format!("{message}, or cut over with --accept {}.", loss.name()))
}

/// Rejects a source that an earlier cut-over has fenced. Otherwise a CacheCluster that is recreated after its cut-over
/// would return to the source's outdated data.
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

struct Checker<'a> {
    bridge: &'a Bridge,
    warnings: Vec<String>,
    losses: Vec<Failure>,
}

impl Checker<'_> {
    fn warn(&mut self, warning: String) {
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }

    /// Records a loss that a cut-over would cause. Does nothing for a one-time import, which has no cut-over.
    fn add_loss(&mut self, loss: Option<Failure>) {
        if let Some(loss) = loss.filter(|_| self.bridge.user_requests().is_some()) {
            self.warn(loss.message.clone());
            self.losses.push(loss);
        }
    }

    async fn check_users(&mut self, server: &Server) -> Result<(), Failure> {
        let Some(users) = server.try_query::<Vec<Vec<u8>>>(cmd("ACL").arg("USERS")).await? else {
            self.warn("The source does not list its users: add those of your applications to spec.auth.users.".into());
            return Ok(());
        };
        let ring = self.bridge.ring();
        let users = users.iter().map(|user| String::from_utf8_lossy(user).into_owned());
        if let Some(users) = format_list(users.filter(|user| user != "default" && !ring.users.users.contains_key(user)))
        {
            self.warn(format!("Users are not copied; add those of your applications to spec.auth.users: {users}."));
        }
        Ok(())
    }

    async fn check_settings(&mut self, server: &Server) -> Result<(), Failure> {
        let mut changed = Vec::new();
        let mut is_readable = false;
        // A Ringmaster source derives `proto-max-bulk-len` from `memory.clients`, so that setting is not compared.
        for (name, default) in SETTINGS.into_iter().filter(|(name, _)| !server.is_ringmaster || *name != BULK_LENGTH) {
            let value = server.setting(name).await?;
            is_readable |= value.is_some();
            let value =
                value.filter(|value| value != default && !self.bridge.ring().config.settings.contains_key(name));
            changed.extend(value.map(|value| format!("{name}: {value}")));
        }
        if let Some(changed) = format_list(changed) {
            self.warn(format!("Settings are not copied; add those that applications need to spec.config: {changed}."));
        } else if !is_readable {
            self.warn("The source does not show its settings: add those that applications need to spec.config.".into());
        }
        Ok(())
    }

    fn check_policies(&mut self, info: &Info, ours: &[Summary]) {
        let ring = self.bridge.ring();
        if let Some((theirs, Summary { eviction, .. })) = info.text("maxmemory_policy").zip(ours.first())
            && theirs != eviction
        {
            self.warn(format!("The source's maxmemory-policy is {theirs}, but spec.memory.policy is {eviction}."));
        }
        let is_import = ring.settings.following.is_none();
        let has_disk = ring.members.values().any(|member| member.has_disk());
        if is_import && info.number("aof_enabled") == Some(1) && !has_disk {
            self.warn("The source has an append-only file, but this cluster has no spec.storage.".into());
        }
        // This INFO field exists only while `min-replicas-to-write` is in effect.
        if info.text("min_slaves_good_slaves").is_some() {
            self.warn(
                "The source sets min-replicas-to-write, and counts the bridge as a replica although it cannot take \
                 over. The equivalent here is spec.consistency.minInSync."
                    .into(),
            );
        }
        let backlog =
            info.number("repl_backlog_size").filter(|_| ring.settings.following.is_some() && !info.is_ringmaster());
        if let Some(bytes) = backlog.filter(|bytes| *bytes < BACKLOG_BYTES_MIN) {
            self.warn(format!(
                "The source's repl-backlog-size is {} KiB, so a short interruption costs a full copy: raise it to \
                 hold a minute of writes.",
                bytes >> 10
            ));
        }
    }

    fn check_databases(&mut self, infos: &[Info]) -> Result<(), Failure> {
        let beyond = infos.iter().flat_map(Info::databases).map(|(db, _)| db).filter(|db| *db >= u64::from(DATABASES));
        let Some(beyond) = format_list(beyond) else { return Ok(()) };
        let message = format!(
            "The source has keys in database {beyond}, but Ringmaster has databases 0 to {}: move those keys, or cover \
             them with skipKeys.",
            DATABASES - 1
        );
        if self.bridge.task.skip_keys.is_empty() {
            return Err(Failure::new("SourceUnsuitable", message));
        }
        self.warn(message);
        Ok(())
    }

    /// The same data needs a different amount of memory here, so the source's memory usage only causes a warning.
    fn check_memory(&mut self, infos: &[Info], ours: &[Summary]) {
        let data_bytes = |info: &Info| {
            let other = ["used_memory_startup", "mem_replication_backlog", "mem_clients_slaves", "mem_clients_normal"];
            other
                .iter()
                .filter_map(|name| info.number(name))
                .fold(info.number("used_memory").unwrap_or(0), u64::saturating_sub)
        };
        self.add_loss(excess_memory(self.bridge, ours));
        let needed: u64 = infos.iter().map(data_bytes).sum();
        let capacity: Option<u64> = ours.iter().map(|shard| shard.capacity_bytes).sum();
        if let Some(capacity) = capacity.filter(|capacity| *capacity < needed) {
            self.warn(format!(
                "The source uses more than the {} MiB that this cluster holds: raise memory.max, or the copy may stop.",
                capacity >> 20
            ));
        }
    }

    async fn check_disabled_commands(&mut self, server: &Server) -> Result<(), Failure> {
        let known: Vec<Value> =
            server.try_query(cmd("COMMAND").arg("INFO").arg(&OFTEN_DISABLED)).await?.unwrap_or_default();
        let ring = self.bridge.ring();
        let denied =
            ring.config.settings.get(DENIED_COMMANDS).map_or(String::new(), |it| it.value.to_ascii_lowercase());
        let disabled = OFTEN_DISABLED.into_iter().zip(known).filter(|(_, known)| *known == Value::Nil);
        let is_allowed = |name: &&str| !denied.split([' ', ',']).any(|other| other == *name);
        if let Some(names) = format_list(disabled.map(|(name, _)| name).filter(is_allowed)) {
            self.warn(format!(
                "The source has disabled commands that will work after the cut-over. To deny them, list them in \
                 {DENIED_COMMANDS} of spec.config, which stops scripts until the cut-over: {names}."
            ));
        }
        Ok(())
    }

    async fn check_long_strings(
        &mut self,
        server: &Server,
        shard: &SourceShard,
        ours: &[Summary],
    ) -> Result<(), Failure> {
        let Some(max) = ours.iter().map(|shard| shard.limits.string_bytes_max).min() else {
            return Ok(());
        };
        let mut keys = self.bridge.long_values(max);
        keys.retain(|key| shard.has_key(&key.name));
        let lengths =
            server.query_each::<Value>(&keys, |pipeline, key| pipeline.ignore_errors().cmd("STRLEN").arg(key));
        let is_too_long = |length: &Value| matches!(length, Value::Int(length) if length.unsigned_abs() > max);
        let too_long = keys.iter().zip(lengths.await?).find(|(_, length)| is_too_long(length));
        self.add_loss(too_long.map(|(key, _)| {
            let key = describe_key(key);
            let mib = max >> 20;
            let message = format!(
                "{key} is longer than the {mib} MiB that a client can read or change here. Raise memory.clients"
            );
            loss(Loss::LargeKeys, &message)
        }));
        Ok(())
    }

    async fn check_ringmaster(&mut self, server: &Server) -> Result<(), Failure> {
        if !server.is_ringmaster {
            return Ok(());
        }
        if server.history.is_none() {
            let message = "The source is too old to hand over tags and memcached flags. Upgrade it to 0.5.0 or later";
            match self.bridge.ring().settings.following.is_some() {
                true => self.add_loss(Some(loss(Loss::Tags, message))),
                false => self.warn(format!("{message}.")),
            }
        }
        let reply = server.barrier(None).await?;
        self.add_loss(format_list(reply.text("buckets").unwrap_or_default().split_whitespace()).map(|buckets| {
            let message =
                format!("Buckets are not copied, and the fence stops their writes too: {buckets}. Move them first");
            loss(Loss::Buckets, &message)
        }));
        Ok(())
    }

    /// Finds out whether the source runs scripts. Without cluster mode a script may use any key, so a script
    /// that works while it is forwarded to the source may fail after the cut-over.
    async fn check_scripts(&mut self, infos: &[Info]) -> Result<(), Failure> {
        let is_script = |name: &str| lookup(name.as_bytes()).is_some_and(|spec| spec.flags.has(Flags::SCRIPT));
        let has_run = infos.iter().flat_map(Info::calls).any(|(name, _)| is_script(name));
        let shard = self.bridge.ring().epochs().into_keys().next().filter(|_| has_run);
        if let Some(shard) = shard
            && sink::fetch_progress(self.bridge, shard, &[]).await?.cluster_mode
        {
            let message = "The source runs scripts, which may use any key there. After the cut-over, each can use only \
                the slot of its KEYS. Create the cluster again with clusterMode: false";
            self.add_loss(Some(loss(Loss::Scripts, message)));
        }
        Ok(())
    }
}

fn feature_warnings(infos: &[Info]) -> impl Iterator<Item = String> {
    let modules = format_list(infos.iter().flat_map(Info::modules).filter(|name| !BUILT_IN_MODULES.contains(name)));
    let used = || infos.iter().flat_map(Info::calls).map(|(name, _)| name);
    let unsupported = used().filter(|name| is_unsupported(name)).map(|name| name.to_uppercase().replace('|', " "));
    let warnings = [
        modules.map(|all| format!("The source has modules, whose values stop the copy unless skipKeys covers them: {all}.")),
        used().any(|name| name.to_ascii_lowercase().starts_with("ft.")).then(|| {
            "The source has run searches. Indexes are not copied, and FT commands are refused until the cut-over: create \
             the indexes again after it."
                .into()
        }),
        format_list(unsupported)
            .map(|all| format!("The source has run commands that Ringmaster lacks; check who sends them: {all}.")),
        used()
            .next()
            .is_none()
            .then(|| "The source has no INFO commandstats: check that Ringmaster has the commands that you use.".into()),
    ];
    warnings.into_iter().flatten()
}

fn is_unsupported(name: &str) -> bool {
    let (command, subcommand) = name.split_once('|').unwrap_or((name, ""));
    let is_known = lookup(command.as_bytes())
        .is_some_and(|spec| subcommand.is_empty() || spec.subcommands().any(|known| known == subcommand));
    !is_known && !ADMIN_COMMANDS.split(' ').any(|known| known == command)
}

/// Formats the items as a sorted, comma-separated list without duplicates. Returns `None` if there are none.
pub(super) fn format_list<T: Ord + ToString>(items: impl IntoIterator<Item = T>) -> Option<String> {
    let all: BTreeSet<T> = items.into_iter().collect();
    let mut shown: Vec<_> =
        all.iter().take(LISTED_MAX).map(|item| item.to_string().escape_debug().to_string()).collect();
    if all.len() > LISTED_MAX {
        shown.push(format!("and {} more", all.len() - LISTED_MAX));
    }
    (!all.is_empty()).then(|| shown.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_source_that_has_run_searches_gets_the_warning_about_indexes() {
        // Modules choose the case of their commands.
        for (command, count) in [("get", 0), ("JSON.SET", 0), ("ft.search", 1), ("FT.SEARCH", 1)] {
            let warnings =
                Vec::from_iter(feature_warnings(&[Info::new(format!("cmdstat_{command}:calls=1").as_bytes())]));
            assert_eq!(warnings.len(), count, "{warnings:?}");
            assert!(warnings.iter().all(|warning| warning.contains("Indexes are not copied")));
        }
    }
}
