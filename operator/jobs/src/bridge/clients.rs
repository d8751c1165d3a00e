//! Finds the applications that are still connected to the source.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use redis::{RedisResult, cmd};
use ringmaster_engine::{Keys, lookup};
use ringmaster_source::{CLIENT_NAME, Connection, Source};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use super::Bridge;
use super::fence::SourceServers;
use super::server::Info;

const LISTED_MAX: usize = 20;
/// `CLIENT LIST` stalls a server with many clients for some milliseconds.
const LIST_INTERVAL: Duration = Duration::from_secs(5);
/// A connection younger than this counts as a health probe, unless its last command used a key.
const PROBE_AGE_S: u64 = 2;
const COUNT_DURATION: Duration = Duration::from_secs(1);
/// `MONITOR` slows a busy server, so it ends after this time or this much output.
const MONITOR_DURATION: Duration = Duration::from_secs(2);
const MONITOR_BYTES_MAX: u64 = 4 << 20;

pub(super) async fn watch(bridge: &Bridge, source: &Source) -> Infallible {
    loop {
        let clients = match SourceServers::connect(&source.by_url_only()).await {
            Ok(servers) => list(&servers).await.unwrap_or_default(),
            Err(_) => Vec::new(),
        };
        bridge.update_report(|report| report.clients_at_source = clients);
        sleep(LIST_INTERVAL).await;
    }
}

/// Returns the host of each connected application, with its client name if it has one.
pub(super) async fn list(servers: &SourceServers) -> RedisResult<Vec<String>> {
    let lists = try_join_all(servers.all.values().map(client_list)).await?;
    let found: BTreeSet<String> = lists.iter().flat_map(|list| list.lines()).filter_map(parse_application).collect();
    Ok(found.into_iter().take(LISTED_MAX).collect())
}

/// Returns the hosts of applications that open a connection per request, which `CLIENT LIST` rarely shows. A server
/// that forbids the necessary commands contributes none.
pub(super) async fn list_short_lived(source: &Source, servers: &SourceServers) -> Vec<String> {
    let found =
        join_all(servers.all.iter().map(|(address, server)| monitor_short_lived(source, address, server))).await;
    found.into_iter().flatten().flatten().collect::<BTreeSet<_>>().into_iter().take(LISTED_MAX).collect()
}

async fn monitor_short_lived(source: &Source, address: &str, server: &Connection) -> Option<Vec<String>> {
    let before = unnamed_connections(server).await?;
    sleep(COUNT_DURATION).await;
    if unnamed_connections(server).await? <= before {
        return None;
    }
    // Only their commands distinguish applications from health probes.
    let mut listed = client_list(server).await.ok()?;
    let mut output = Vec::new();
    let mut stream = source.open(address).await.ok()?;
    stream.write_all(&cmd("MONITOR").get_packed_command()).await.and(stream.flush().await).ok()?;
    drop(timeout(MONITOR_DURATION, stream.take(MONITOR_BYTES_MAX).read_to_end(&mut output)).await);
    listed += &client_list(server).await.ok()?;
    // A Ringmaster replica forwards the requests of many clients, ours included, under its own address.
    let replication = Info::read(server, &["replication"]).await.ok()?;
    listed.extend(replication.replicas().map(|replica| format!(" addr={replica} ")));
    Some(short_lived_applications(&String::from_utf8_lossy(&output), &listed))
}

/// How many connections a server has accepted, not counting those that set a name, as all of ours do.
async fn unnamed_connections(server: &Connection) -> Option<u64> {
    let info = Info::read(server, &["ALL"]).await.ok()?;
    let named = info.calls().find(|(name, _)| *name == "client|setname").map_or(0, |(_, calls)| calls);
    Some(info.number("total_connections_received")?.saturating_sub(named))
}

/// Finds applications in `MONITOR` lines such as `+1.5 [0 10.0.0.9:4312] "incr" "orders"`. Ignores the connections in
/// `listed`, which is `CLIENT LIST` output.
fn short_lived_applications(monitored: &str, listed: &str) -> Vec<String> {
    let lines = monitored.lines().filter_map(|line| line.split_once(" [")?.1.split_once(' ')?.1.split_once("] \""));
    let mut known: BTreeSet<&str> = listed.split(' ').filter_map(|field| field.strip_prefix("addr=")).collect();
    known.extend(lines.clone().filter(|(_, command)| command.contains(CLIENT_NAME)).map(|(address, _)| address));
    let unknown =
        lines.filter(|(address, command)| !known.contains(address) && command.split('"').next().is_some_and(uses_keys));
    unknown.filter_map(|(address, _)| Some(format!("{} (connects briefly)", address.rsplit_once(':')?.0))).collect()
}

async fn client_list(server: &Connection) -> RedisResult<String> {
    cmd("CLIENT").arg("LIST").query_async(&mut server.clone()).await
}

/// Ignores `MEMORY USAGE` and `STRLEN`, which the bridge's own checks send. On Redis 6, `MONITOR` does not show the
/// command that sets our client name, so the name cannot identify us.
fn uses_keys(command: &str) -> bool {
    lookup(command.as_bytes()).is_some_and(|spec| spec.keys != Keys::None && !matches!(spec.name, "memory" | "strlen"))
}

fn parse_application(line: &str) -> Option<String> {
    let fields: BTreeMap<&str, &str> = line.split(' ').filter_map(|field| field.split_once('=')).collect();
    let field = |name: &str| fields.get(name).copied().unwrap_or_default();
    let host = field("addr").rsplit_once(':')?.0;
    let name = field("name");
    let is_replication = field("flags").contains(['S', 'M']);
    let is_tool = name == CLIENT_NAME || name == "redis_exporter" || name.starts_with("sentinel-");
    let is_probe = field("age").parse().is_ok_and(|age: u64| age < PROBE_AGE_S) && !uses_keys(field("cmd"));
    let described = if name.is_empty() { host.to_owned() } else { format!("{host} ({name:.64})") };
    (!is_replication && !is_tool && !is_probe).then_some(described)
}

#[cfg(test)]
mod tests {
    use super::{parse_application, short_lived_applications};

    #[test]
    fn a_short_lived_connection_is_an_application_if_it_uses_a_key_and_is_not_ours() {
        let monitored = r#"+OK
+1.5 [0 10.0.0.1:1] "ping"
+1.5 [0 10.0.0.2:2] "get" "forwarded"
+1.5 [0 lua] "get" "in a script"
+1.5 [0 10.0.0.3:3] "CLIENT" "SETNAME" "ringmaster-follow"
+1.5 [0 10.0.0.3:3] "DUMP" "key"
+1.5 [3 [::1]:4] "INCR" "orders"
+1.5 [0 10.0"#;
        assert_eq!(short_lived_applications(monitored, "id=7 addr=10.0.0.2:2 name="), ["[::1] (connects briefly)"]);
    }

    #[test]
    fn an_idle_pool_is_an_application_and_a_probe_is_not() {
        let parse = |fields: &str| parse_application(&format!("id=7 addr=10.0.0.9:4312 {fields}"));
        assert_eq!(parse("name=shop age=90 flags=N cmd=ping").as_deref(), Some("10.0.0.9 (shop)"));
        assert_eq!(parse("name= age=0 flags=N cmd=get").as_deref(), Some("10.0.0.9"));
        for other in ["age=0 cmd=ping", "age=90 flags=S cmd=replconf", "name=sentinel-ab12-cmd age=90 cmd=publish"] {
            assert_eq!(parse(other), None, "{other}");
        }
    }
}
