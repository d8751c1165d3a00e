//! Keeps the source from acknowledging writes that the cluster would not get: paused during the cut-over, fenced after it.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use redis::{Cmd, FromRedisValue, RedisResult, cmd};
use ringmaster_engine::{Flags, lookup};
use ringmaster_ring::{FollowStage, SourceWrites};
use ringmaster_source::{Connection, Source};

use super::server::Info;
use super::{Bridge, millis};
use crate::backup::Failure;

/// With more required replicas than it has, a server answers writes with `NOREPLICAS`.
pub(super) const MIN_REPLICAS: &str = "min-replicas-to-write";
pub(super) const FENCED: u32 = 99;
/// The value 0 turns that check off.
const MAX_LAG: &str = "min-replicas-max-lag";
const DEFAULT_MAX_LAG: u32 = 10;
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Connections to the source's primaries, and to the replicas that answer.
pub(super) struct Servers {
    primaries: Vec<Connection>,
    all: Vec<Connection>,
}

impl Servers {
    pub(super) async fn connect(source: &Source) -> Result<Self, Failure> {
        let topology = source.discover().await?;
        let mut opened = join_all(topology.servers().map(|address| source.connect(address))).await;
        opened.iter_mut().flatten().for_each(|server| server.set_response_timeout(REPLY_TIMEOUT));
        let primaries = opened.iter().take(topology.shards.len()).cloned().collect::<Result<_, _>>()?;
        Ok(Self { primaries, all: opened.into_iter().flatten().collect() })
    }

    pub(super) async fn ask_all<T: FromRedisValue>(&self, command: &Cmd) -> RedisResult<Vec<T>> {
        ask(&self.all, command).await
    }

    /// Tries the commands of a cut-over in forms that change nothing.
    pub(super) async fn check_rights(&self) -> RedisResult<()> {
        for server in &mut self.primaries.clone() {
            let value = setting(server, MIN_REPLICAS).await?;
            set(server, MIN_REPLICAS, value).await?;
        }
        self.pause(Duration::ZERO).await
    }

    pub(super) async fn pause(&self, time: Duration) -> RedisResult<()> {
        ask::<()>(&self.primaries, cmd("CLIENT").arg("PAUSE").arg(millis(time)).arg("WRITE")).await.map(drop)
    }

    /// If this fails, the pause ends by itself.
    pub(super) async fn unpause(&self) {
        drop(ask::<()>(&self.primaries, cmd("CLIENT").arg("UNPAUSE")).await);
    }

    /// Replicas are fenced too, since they may be promoted.
    pub(super) async fn fence(&self) -> RedisResult<()> {
        join_all(self.all.clone().into_iter().map(fence_one)).await.into_iter().collect()
    }

    pub(super) async fn writes(&self) -> RedisResult<SourceWrites> {
        Ok(self
            .infos()
            .await?
            .iter()
            .filter_map(|info| Some((info.text("run_id").map(str::to_owned)?, writes_in(info))))
            .collect())
    }

    /// Whether a primary has executed a write since the counts in `known`, to which it adds new primaries.
    async fn has_written(&self, known: &mut SourceWrites) -> RedisResult<bool> {
        let mut has_written = false;
        for info in self.infos().await? {
            let (Some(id), writes) = (info.text("run_id").map(str::to_owned), writes_in(&info)) else { continue };
            // A promoted replica has counted what it replicated. A restarted server began at 0.
            let is_restarted = !known.is_empty() && info.number("total_net_repl_input_bytes") == Some(0);
            has_written |= writes > *known.entry(id).or_insert(if is_restarted { 0 } else { writes });
        }
        Ok(has_written)
    }

    async fn infos(&self) -> RedisResult<Vec<Info>> {
        let replies: Vec<Vec<u8>> = ask(&self.primaries, cmd("INFO").arg("all")).await?;
        Ok(replies.iter().map(|reply| Info::new(reply)).collect())
    }
}

/// Fences servers again that restart, and reports writes that got through. Returns when `spec.follow` is removed.
pub(super) async fn keep_up(bridge: &Bridge, source: &Source) {
    let Some(FollowStage::Serving { mut writes }) = bridge.ring().settings.stage().cloned() else { return };
    while bridge.ring().settings.following.is_some() {
        // A source that was shut down is no problem. Whoever has its addresses now must not get its password.
        if let Ok(servers) = Servers::connect(&source.by_url_only()).await {
            let is_fenced = servers.fence().await.is_ok();
            bridge.report(|report| report.is_fenced = is_fenced);
            if servers.has_written(&mut writes).await.unwrap_or(false) {
                let message = "the source has executed writes since the cut-over, and the cluster does not have them: an application still uses the old address";
                bridge.report(|report| report.problem = Some(Failure::new("SourceWritten", message).into()));
            }
        }
        tokio::time::sleep(CHECK_EVERY).await;
    }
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

async fn ask<T: FromRedisValue>(servers: &[Connection], command: &Cmd) -> RedisResult<Vec<T>> {
    try_join_all(servers.to_vec().iter_mut().map(|server| command.query_async(server))).await
}

/// Adds up the calls of write commands. Unlike the replication offset, they do not grow with pings and expiries.
fn writes_in(info: &Info) -> u64 {
    let writes =
        info.calls().filter(|(name, _)| lookup(name.as_bytes()).is_some_and(|spec| spec.flags.has(Flags::WRITE)));
    writes.map(|(_, calls)| calls).fold(0, u64::saturating_add)
}
