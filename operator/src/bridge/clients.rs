//! Finds the applications that are still connected to the source.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use redis::{RedisResult, cmd};
use ringmaster_engine::{Keys, lookup};
use ringmaster_source::{CLIENT_NAME, Source};

use super::Bridge;
use super::fence::Servers;

const LISTED_MAX: usize = 20;
/// `CLIENT LIST` stalls a server with many clients for some milliseconds.
const LIST_EVERY: Duration = Duration::from_secs(5);
/// A younger connection that has not touched a key is taken for a health probe.
const PROBE_AGE_S: u64 = 2;

pub(super) async fn watch(bridge: &Bridge, source: &Source) -> Infallible {
    loop {
        let clients = match Servers::connect(&source.by_url_only()).await {
            Ok(servers) => list(&servers).await.unwrap_or_default(),
            Err(_) => Vec::new(),
        };
        bridge.report(|report| report.clients_at_source = clients);
        tokio::time::sleep(LIST_EVERY).await;
    }
}

/// Their hosts, with their names if they have any.
pub(super) async fn list(servers: &Servers) -> RedisResult<Vec<String>> {
    let lists: Vec<String> = servers.ask_all(cmd("CLIENT").arg("LIST")).await?;
    let found: BTreeSet<String> = lists.iter().flat_map(|list| list.lines()).filter_map(application).collect();
    Ok(found.into_iter().take(LISTED_MAX).collect())
}

fn application(line: &str) -> Option<String> {
    let fields: BTreeMap<&str, &str> = line.split(' ').filter_map(|field| field.split_once('=')).collect();
    let field = |name: &str| fields.get(name).copied().unwrap_or_default();
    let (host, name) = (field("addr").rsplit_once(':')?.0, field("name"));
    let is_replication = field("flags").contains(['S', 'M']);
    let is_tool = name == CLIENT_NAME || name == "redis_exporter" || name.starts_with("sentinel-");
    let is_probe = field("age").parse().is_ok_and(|age: u64| age < PROBE_AGE_S)
        && lookup(field("cmd").as_bytes()).is_none_or(|spec| spec.keys == Keys::None);
    let described = if name.is_empty() { host.to_owned() } else { format!("{host} ({name:.64})") };
    (!is_replication && !is_tool && !is_probe).then_some(described)
}

#[cfg(test)]
mod tests {
    use super::application;

    #[test]
    fn an_idle_pool_is_an_application_and_a_probe_is_not() {
        let of = |fields: &str| application(&format!("id=7 addr=10.0.0.9:4312 {fields}"));
        assert_eq!(of("name=shop age=90 flags=N cmd=ping").as_deref(), Some("10.0.0.9 (shop)"));
        assert_eq!(of("name= age=0 flags=N cmd=get").as_deref(), Some("10.0.0.9"));
        for other in ["age=0 cmd=ping", "age=90 flags=S cmd=replconf", "name=sentinel-ab12-cmd age=90 cmd=publish"] {
            assert_eq!(of(other), None, "{other}");
        }
    }
}
