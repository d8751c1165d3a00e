//! Prevents the source from acknowledging writes that the cluster would not get. Its writes are paused during the
//! cut-over, and fenced (rejected permanently) afterwards.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use redis::{Cmd, RedisResult, cmd};
use ringmaster_engine::{Flags, lookup};
use ringmaster_ring::{FollowStage, SourceKind, SourceWrites};
use ringmaster_source::{Connection, Source};

use super::server::Info;
use super::{Bridge, millis};
use crate::backup::Failure;

/// The setting that implements the fence. If it requires more replicas than a server has, writes fail with
/// `NOREPLICAS`.
pub(super) const MIN_REPLICAS: &str = "min-replicas-to-write";
pub(super) const FENCED: u32 = 99;
/// Setting this to 0 disables the check of `min-replicas-to-write`.
const MAX_LAG: &str = "min-replicas-max-lag";
const DEFAULT_MAX_LAG: u32 = 10;
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Connections to the source's primaries, and to the replicas that answer.
#[derive(Default)]
pub(super) struct SourceServers {
    primaries: Vec<Connection>,
    pub(super) all: BTreeMap<String, Connection>,
    /// The addresses of replicas that did not respond, or at which an unrelated server responded.
    pub(super) unreachable: Vec<String>,
    pub(super) is_ringmaster: bool,
}

impl SourceServers {
    pub(super) async fn connect(source: &Source) -> Result<Self, Failure> {
        let topology = source.discover().await?;
        let mut opened = join_all(topology.servers().map(|address| source.connect(address))).await;
        opened.iter_mut().flatten().for_each(|server| server.set_response_timeout(REPLY_TIMEOUT));
        let primaries: Vec<_> = opened.iter().take(topology.shards.len()).cloned().collect::<Result<_, _>>()?;
        let mut servers = Self { primaries, ..Self::default() };
        let first = servers.infos().await?.into_iter().next();
        servers.is_ringmaster = first.as_ref().is_some_and(Info::is_ringmaster);
        // Behind NAT, the address that a standalone primary reports for its replica may belong to an unrelated server.
        let is_standalone = !topology.is_cluster && source.url().kind == SourceKind::Redis;
        let replication_id = first.as_ref().and_then(|info| info.text("master_replid"));
        for (index, (address, opened)) in topology.servers().zip(opened).enumerate() {
            match opened {
                Ok(server) if !is_standalone || index == 0 || has_replication_id(&server, replication_id).await => {
                    servers.all.insert(address.clone(), server);
                }
                _ => servers.unreachable.push(address.clone()),
            }
        }
        Ok(servers)
    }

    /// Checks that the source allows the commands of a cut-over, by sending them in forms that change nothing.
    pub(super) async fn check_permissions(&self) -> RedisResult<()> {
        for server in &mut self.primaries.clone() {
            let value = setting(server, MIN_REPLICAS).await?;
            set(server, MIN_REPLICAS, value).await?;
        }
        self.pause(Duration::ZERO).await
    }

    pub(super) async fn pause(&self, time: Duration) -> RedisResult<()> {
        run_on_all(&self.primaries, cmd("CLIENT").arg("PAUSE").arg(millis(time)).arg("WRITE")).await
    }

    /// Errors are ignored, because the pause expires anyway.
    pub(super) async fn unpause(&self) {
        drop(run_on_all(&self.primaries, cmd("CLIENT").arg("UNPAUSE")).await);
    }

    /// Replicas are fenced too, since they may be promoted.
    pub(super) async fn fence(&self) -> RedisResult<()> {
        join_all(self.all.values().cloned().map(fence_one)).await.into_iter().collect()
    }

    pub(super) async fn write_counts(&self) -> RedisResult<SourceWrites> {
        let infos = self.infos().await?;
        let counts = infos.iter().filter_map(|info| Some((info.text("run_id")?.to_owned(), count_writes(info))));
        let mut writes: SourceWrites = counts.collect();
        if let Some(mut primary) = self.primaries.first().cloned()
            && let Ok(former @ 1..) = setting(&mut primary, MIN_REPLICAS).await
        {
            writes.insert(MIN_REPLICAS.to_owned(), former.into());
        }
        Ok(writes)
    }

    async fn infos(&self) -> RedisResult<Vec<Info>> {
        try_join_all(self.primaries.iter().map(|server| Info::read(server, &["ALL"]))).await
    }
}

/// After the cut-over, fences restarted servers again and reports writes that got through. Returns when `spec.follow`
/// is removed.
pub(super) async fn maintain(bridge: &Bridge, source: &Source) {
    let Some(FollowStage::Serving { mut writes }) = bridge.ring().settings.stage().cloned() else { return };
    if let Some(former) = writes.remove(MIN_REPLICAS) {
        bridge.warn(format!("Before the fence, the source's {MIN_REPLICAS} was {former}."));
    }
    let mut refused = u64::MAX;
    while bridge.ring().settings.following.is_some() {
        // The source may have been shut down, which is fine. Connect only by its URL, so that another server that now
        // has one of its addresses does not get the password.
        if let Ok(servers) = SourceServers::connect(&source.by_url_only()).await {
            let is_fenced = servers.fence().await.is_ok();
            bridge.update_report(|report| report.is_fenced = is_fenced);
            let infos = servers.infos().await.unwrap_or_default();
            let now = infos.iter().map(|info| info.errors("NOREPLICAS")).reduce(u64::saturating_add).unwrap_or(refused);
            if std::mem::replace(&mut refused, now) < now {
                bridge.warn("The source has refused writes since the cut-over: an application still uses it.".into());
            }
            if has_written(&infos, &mut writes) {
                let message = "the source has executed writes since the cut-over, and the cluster does not have them: an application still uses the old address";
                bridge.update_report(|report| report.problem = Some(Failure::new("SourceWritten", message).into()));
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Whether a primary has executed a write since the counts in `known` were taken. Adds new primaries to `known`.
fn has_written(infos: &[Info], known: &mut SourceWrites) -> bool {
    let mut has_written = false;
    let has_baseline = !known.is_empty();
    for info in infos {
        let (Some(id), writes) = (info.text("run_id").map(str::to_owned), count_writes(info)) else { continue };
        // A promoted replica's count includes the writes that it replicated, so it becomes the baseline. A restarted
        // server counts from 0.
        let is_restarted = has_baseline && info.was_never_replica();
        has_written |= writes > *known.entry(id).or_insert(if is_restarted { 0 } else { writes });
    }
    has_written
}

async fn has_replication_id(server: &Connection, replication_id: Option<&str>) -> bool {
    Info::read(server, &["replication"]).await.is_ok_and(|info| info.text("master_replid") == replication_id)
}

async fn fence_one(mut server: Connection) -> RedisResult<()> {
    if setting(&mut server, MIN_REPLICAS).await? != FENCED {
        set(&mut server, MIN_REPLICAS, FENCED).await?;
    }
    if setting(&mut server, MAX_LAG).await? == 0 {
        set(&mut server, MAX_LAG, DEFAULT_MAX_LAG).await?;
    }
    Ok(())
}

async fn setting(server: &mut Connection, name: &str) -> RedisResult<u32> {
    cmd("CONFIG").arg("GET").arg(name).query_async(server).await.map(|(_, value): (String, u32)| value)
}

async fn set(server: &mut Connection, name: &str, value: u32) -> RedisResult<()> {
    cmd("CONFIG").arg("SET").arg(name).arg(value).exec_async(server).await
}

async fn run_on_all(servers: &[Connection], command: &Cmd) -> RedisResult<()> {
    try_join_all(servers.to_vec().iter_mut().map(|server| command.exec_async(server))).await.map(drop)
}

/// Adds up the calls of write commands. Unlike the replication offset, they do not grow with pings and expiries.
fn count_writes(info: &Info) -> u64 {
    let writes =
        info.calls().filter(|(name, _)| lookup(name.as_bytes()).is_some_and(|spec| spec.flags.has(Flags::WRITE)));
    writes.map(|(_, calls)| calls).fold(0, u64::saturating_add)
}
