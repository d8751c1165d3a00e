//! Discovers the source's topology: its primaries, and their slots.

use std::collections::{BTreeMap, HashMap};
use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use redis::{Cmd, FromRedisValue, InfoDict, Value, cmd, from_redis_value_ref};
use ringmaster_ring::{Slot, SlotRange, SourceKind};

use crate::connect::{Peer, host_of};
use crate::{Connection, Source, SourceError};

/// A cluster that is migrating from a source reports this `INFO` field. A server that reports it is rejected as a
/// source, so that a cluster cannot forward requests to itself or block its own writes.
pub const FOLLOWS_FIELD: &str = "ringmaster_follows";
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
const ALL_SLOTS: SlotRange = SlotRange { first: Slot::FIRST, last: Slot::LAST };

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceTopology {
    pub is_cluster: bool,
    /// Sorted by first slot. A source that is not a cluster has one shard with all slots.
    pub shards: Vec<SourceShard>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceShard {
    /// As `host:port`.
    pub primary: String,
    /// The replicas that could be promoted, and that applications may read from.
    pub replicas: Vec<String>,
    /// In ascending order.
    pub slots: Vec<SlotRange>,
}

impl SourceShard {
    #[must_use]
    pub fn has_key(&self, key: &[u8]) -> bool {
        self.has_slot(Slot::of_key(key))
    }

    fn has_slot(&self, slot: Slot) -> bool {
        self.slots.iter().any(|range| range.contains(slot))
    }
}

/// The servers to query for the topology.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownServers {
    /// In the order in which they are tried. The discovered servers of a Redis Cluster are fallbacks for the hosts in
    /// the URL.
    pub(crate) hosts: Vec<String>,
    pub(crate) node_ids: Vec<String>,
}

impl SourceTopology {
    #[must_use]
    pub fn shard_of(&self, slot: Slot) -> Option<&SourceShard> {
        self.shards.iter().find(|shard| shard.has_slot(slot))
    }

    /// The primaries, then the replicas.
    pub fn servers(&self) -> impl Iterator<Item = &String> {
        let primaries = self.shards.iter().map(|shard| &shard.primary);
        primaries.chain(self.shards.iter().flat_map(|shard| &shard.replicas))
    }

    fn single(primary: String, replicas: Vec<String>) -> Self {
        Self { is_cluster: false, shards: vec![SourceShard { primary, replicas, slots: vec![ALL_SLOTS] }] }
    }
}

impl Source {
    /// Queries the known hosts in turn. If all of them fail, returns the first error.
    pub async fn discover(&self) -> Result<SourceTopology, SourceError> {
        let KnownServers { hosts, node_ids } = self.known().clone();
        let mut first_error = None;
        for address in &hosts {
            let found = match &self.url.kind {
                SourceKind::Sentinel(name) => self.ask_sentinel(address, name).await,
                SourceKind::Redis if self.url.hosts.contains(address) => self.ask_server(address).await,
                SourceKind::Redis => self.ask_known_node(address, &node_ids).await,
                SourceKind::Memcached => {
                    Err(SourceError::unsuitable(address, "is memcached, which cannot be followed"))
                }
            };
            match found {
                Ok(topology) => {
                    self.remember(address, &topology);
                    return Ok(topology);
                }
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        Err(first_error.unwrap_or_else(|| SourceError::unreachable("its URL", "it names no host")))
    }

    fn known(&self) -> MutexGuard<'_, KnownServers> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn remember(&self, answered: &String, topology: &SourceTopology) {
        let mut hosts = self.url.hosts.clone();
        hosts.extend(topology.servers().filter(|_| topology.is_cluster).cloned());
        hosts.sort_by_key(|host| host != answered);
        self.known().hosts = hosts;
    }

    /// The same source, without the servers that were discovered.
    #[must_use]
    pub fn by_url_only(&self) -> Self {
        Self::new(self.url.clone(), self.secret.0.clone())
    }

    /// Checks the node id first, because a pod's address may have been reassigned to an unrelated server.
    async fn ask_known_node(&self, address: &str, node_ids: &[String]) -> Result<SourceTopology, SourceError> {
        let id = query(&mut self.connect(address).await?, address, cmd("CLUSTER").arg("MYID")).await?;
        match node_ids.contains(&id) {
            true => self.ask_server(address).await,
            false => Err(SourceError::unsuitable(address, "belongs to another cluster now")),
        }
    }

    async fn ask_sentinel(&self, address: &str, name: &str) -> Result<SourceTopology, SourceError> {
        let sentinel = &mut self.connect_to(Peer::Sentinel, address).await?;
        let primary: Option<(String, u16)> =
            query(sentinel, address, cmd("SENTINEL").arg("GET-MASTER-ADDR-BY-NAME").arg(name)).await?;
        let (host, port) =
            primary.ok_or_else(|| SourceError::unsuitable(address, format!("knows no primary named {name}")))?;
        let replicas: Vec<HashMap<String, String>> =
            query(sentinel, address, cmd("SENTINEL").arg("REPLICAS").arg(name)).await?;
        let replicas = replicas.iter().filter_map(|replica| {
            replica.get("flags").filter(|flags| !flags.contains("_down") && !flags.contains("disconnected"))?;
            Some(address_of(replica.get("ip")?, replica.get("port")?.parse().ok().filter(|port| *port != 0)?, address))
        });
        Ok(SourceTopology::single(address_of(&host, port, address), replicas.collect()))
    }

    async fn ask_server(&self, address: &str) -> Result<SourceTopology, SourceError> {
        let server = &mut self.connect(address).await?;
        let info: InfoDict = query(server, address, &cmd("INFO")).await?;
        if info.contains_key(&"sentinel_masters") {
            return Err(SourceError::unsuitable(address, "is a Sentinel: write redis+sentinel://HOST:PORT/NAME"));
        }
        if info.contains_key(&FOLLOWS_FIELD) {
            return Err(SourceError::unsuitable(
                address,
                "is this cluster, or another that follows: name the old server",
            ));
        }
        if info.get::<u8>("cluster_enabled") != Some(1) {
            return match info.get::<String>("role").as_deref() {
                Some("slave") => {
                    Err(SourceError::unsuitable(address, "is a replica: name its primary, or its Sentinels"))
                }
                // Any member of a Ringmaster cluster can serve all requests.
                _ if info.contains_key(&"ringmaster_version") => {
                    Ok(SourceTopology::single(address.to_owned(), Vec::new()))
                }
                _ => Ok(SourceTopology::single(address.to_owned(), replicas_in(&info, address))),
            };
        }
        let rows: Vec<Vec<Value>> = query(server, address, cmd("CLUSTER").arg("SLOTS")).await?;
        let shards = shards_of(&rows, address)
            .ok_or_else(|| SourceError::unsuitable(address, "does not name a primary for every slot"))?;
        let ids = rows.iter().flatten().filter_map(|server| from_redis_value_ref(server.as_sequence()?.get(2)?).ok());
        self.known().node_ids = ids.collect();
        Ok(SourceTopology { is_cluster: true, shards })
    }
}

/// Reads lines such as `slave0:ip=10.0.0.7,port=6379,state=online`. Bridges and other tools announce no valid port.
fn replicas_in(info: &InfoDict, queried: &str) -> Vec<String> {
    let replica = |line: String| {
        let part = |name| line.split(',').find_map(|part| part.strip_prefix(name));
        Some(address_of(part("ip=")?, part("port=")?.parse().ok().filter(|port| *port != 0)?, queried))
    };
    (0..).map_while(|number| info.get(&format!("slave{number}"))).filter_map(replica).collect()
}

/// Reads the reply to `CLUSTER SLOTS`.
fn shards_of(rows: &[Vec<Value>], queried: &str) -> Option<Vec<SourceShard>> {
    let slot = |value: &Value| Slot::new(from_redis_value_ref(value).ok()?);
    let server = |value: &Value| {
        let [host, port, ..] = value.as_sequence()? else { return None };
        let host: Option<String> = from_redis_value_ref(host).ok()?;
        Some(address_of(&host.unwrap_or_default(), from_redis_value_ref(port).ok()?, queried))
    };
    let mut shards = BTreeMap::<String, SourceShard>::new();
    let mut missing = vec![ALL_SLOTS];
    for row in rows {
        let [first, last, primary, replicas @ ..] = &row[..] else { return None };
        let range = SlotRange { first: slot(first)?, last: slot(last)? };
        let primary = server(primary)?;
        let shard = shards.entry(primary.clone()).or_default();
        (shard.primary, shard.replicas) = (primary, replicas.iter().filter_map(server).collect());
        shard.slots.push(range);
        missing = SlotRange::difference(&missing, &[range]);
    }
    let mut shards: Vec<SourceShard> = shards.into_values().collect();
    shards.iter_mut().for_each(|shard| shard.slots.sort_by_key(|range| range.first));
    shards.sort_by_key(|shard| shard.slots.first().map(|range| range.first));
    missing.is_empty().then_some(shards)
}

/// The `host:port` of a server that was reported by the server at `queried`. An empty host means that server's own
/// host.
#[must_use]
pub fn address_of(host: &str, port: u16, queried: &str) -> String {
    let host = if host.is_empty() { host_of(queried) } else { host };
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

async fn query<T: FromRedisValue>(server: &mut Connection, address: &str, command: &Cmd) -> Result<T, SourceError> {
    server.set_response_timeout(REPLY_TIMEOUT);
    command.query_async(server).await.map_err(|error| match error.is_io_error() {
        true => SourceError::unreachable(address, error),
        false if error.to_string().contains("unknown command 'SENTINEL'") => {
            SourceError::unsuitable(address, "is not a Sentinel: name port 26379, or write redis://")
        }
        false => SourceError::unsuitable(address, format!("does not tell its topology: {error}")),
    })
}
