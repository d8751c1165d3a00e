//! Subscribes to keyspace notifications, and verifies with a probe key that every data type sends them.
//!
//! Managed services forbid CONFIG, so the setting often cannot be read. The probe is the copier's only write.

use std::collections::BTreeSet;
use std::sync::Arc;

use redis::aio::{PubSub, PubSubSink, PubSubStream};
use redis::{RedisConnectionInfo, RedisError};
use ringmaster_source::{BARRIER_CHANNEL, Source, SourceShard};
use tokio::time::{sleep, timeout};

use super::subscription::{Notification, REPLY_TIMEOUT, Subscription, broken, try_next};
use super::{BATCH_INTERVAL, NO_NOTIFICATIONS};
use crate::backup::Failure;
use crate::bridge::Bridge;
use crate::bridge::server::Server;

const SETTING: &str = "notify-keyspace-events";
/// The two channel patterns, each with the flag that enables it. Either one is enough.
const PATTERNS: [(char, &str); 2] = [('E', "__keyevent@*__:*"), ('K', "__keyspace@*__:*")];
/// The required event classes. The flag `A` includes all of them.
const CLASSES: &str = "g$lshzxet";
/// A write command for each data type, with its arguments after the key. Each sends an event with the command's name.
const WRITES: [(&str, &[&str]); 6] = [
    ("rpush", &["1"]),
    ("sadd", &["1"]),
    ("hset", &["1", "1"]),
    ("zadd", &["1", "1"]),
    ("xadd", &["*", "1", "1"]),
    ("set", &["1", "PX", "10"]),
];

pub(super) async fn subscribe(
    bridge: &Arc<Bridge>,
    source: &Source,
    server: &Server,
    shard: &SourceShard,
) -> Result<Subscription, Failure> {
    if server.is_ringmaster && server.barrier(None).await?.number("primaries").is_none() {
        let message = format!("the Ringmaster at {} is older than 0.3.0: upgrade its image", server.address);
        return Err(Failure::new("SourceUnsuitable", message));
    }
    check_setting(server).await?;
    let settings = RedisConnectionInfo::default().set_skip_set_lib_name();
    for (flag, pattern) in PATTERNS {
        let (mut sink, mut messages) = PubSub::new(&settings, source.open(&shard.primary).await?).await?.split();
        let attempt = async {
            sink.psubscribe(pattern).await.map_err(subscribe_failure)?;
            if server.is_ringmaster {
                sink.subscribe(BARRIER_CHANNEL).await.map_err(subscribe_failure)?;
                return Ok(server.setting(SETTING).await?.is_some_and(|flags| flags.contains(flag)));
            }
            probe(server, &probe_key(shard), &mut sink, &mut messages).await
        };
        if timeout(REPLY_TIMEOUT, attempt).await.map_err(|_| broken())?? {
            return Ok(Subscription::new(Arc::clone(bridge), sink, messages));
        }
    }
    Err(notifications_off(server))
}

/// Checks `notify-keyspace-events`. Succeeds if the source does not allow reading the setting.
pub(super) async fn check_setting(server: &Server) -> Result<(), Failure> {
    let is_enough = |flags: String| {
        flags.contains(['E', 'K']) && (flags.contains('A') || CLASSES.chars().all(|class| flags.contains(class)))
    };
    if server.setting(SETTING).await?.is_none_or(is_enough) { Ok(()) } else { Err(notifications_off(server)) }
}

/// Returns whether all of the probe's events arrive. Events for other keys are discarded, since the scan has yet to
/// read those keys.
async fn probe(
    server: &Server,
    key: &str,
    sink: &mut PubSubSink,
    messages: &mut PubSubStream,
) -> Result<bool, Failure> {
    // The transaction leaves only a string with a TTL, so nothing remains if the bridge is killed.
    let mut writes = redis::pipe();
    for (command, arguments) in WRITES {
        writes.cmd("DEL").arg(key).cmd(command).arg(key).arg(arguments);
    }
    let explain =
        |failure: Failure| Failure { message: format!("cannot write the probe key: {}", failure.message), ..failure };
    server.run::<()>(writes.atomic()).await.map_err(explain)?;
    while server.run::<(bool,)>(redis::pipe().cmd("EXISTS").arg(key)).await?.0 {
        sleep(BATCH_INTERVAL).await;
    }
    sink.ping::<()>().await?;
    let mut awaited: BTreeSet<_> = WRITES.iter().map(|(event, _)| *event).chain(["del", "expired"]).collect();
    while let Some(message) = try_next(messages).transpose()? {
        let channel: Vec<u8> = message.get_channel()?;
        if let Some(notification) = Notification::parse(&channel, message.get_payload_bytes()) {
            awaited.retain(|event| event.as_bytes() != notification.event);
        }
    }
    Ok(awaited.is_empty())
}

/// A key in the shard's slots that no application uses.
fn probe_key(shard: &SourceShard) -> String {
    loop {
        let key = format!("ringmaster:probe:{:032x}", rand::random::<u128>());
        if shard.has_key(key.as_bytes()) {
            return key;
        }
    }
}

fn notifications_off(server: &Server) -> Failure {
    let message = format!(
        "the source at {} does not send all keyspace notifications, which following needs without PSYNC: add the \
         flags EA to its setting notify-keyspace-events",
        server.address
    );
    Failure::new(NO_NOTIFICATIONS, message)
}

fn subscribe_failure(error: RedisError) -> Failure {
    let message = format!("cannot subscribe at the source ({error}): allow PSUBSCRIBE and all channels for the user");
    Failure::new(NO_NOTIFICATIONS, message)
}
