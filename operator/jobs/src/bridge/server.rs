//! Reads a primary of the source with the commands of an ordinary client. Nothing here writes.

mod info;

use std::collections::{BTreeMap, HashMap};
use std::time::SystemTime;

pub(super) use info::Info;
#[cfg(test)]
pub(super) use info::tests::garbled;
use redis::{Cmd, FromRedisValue, Pipeline, RedisError, Value, cmd, from_redis_value};
use ringmaster_engine::UnixMs;
use ringmaster_runtime::jobs::verify::KeyName;
use ringmaster_source::{Connection, Source};

use crate::backup::Failure;

pub(super) const PAGE_KEYS: usize = 500;
/// How many bytes one pipeline of DUMPs reads, unless a single value is larger.
const BATCH_BYTES: u64 = 4 << 20;
/// The assumed size of a key where MEMORY USAGE is forbidden.
const GUESSED_BYTES: u64 = 128 << 10;
/// Even a full source may be asked for a reply of this size, as its applications do all the time.
const REPLY_BYTES_MIN: u64 = 256 << 10;
/// A single value may also take `1 / VALUE_DIVISOR` of the source's `maxmemory`.
const VALUE_DIVISOR: u64 = 256;
/// `DUMP` holds up to this many copies of a value, which count against `maxmemory`.
const DUMP_COPIES: u64 = 3;
const KEY_EXCERPT_BYTES: usize = 100;

/// A clone shares the connection.
#[derive(Clone)]
pub(super) struct Server {
    connection: Connection,
    pub(super) address: String,
    /// Redis before 7.0 has neither functions nor PEXPIRETIME.
    pub(super) is_before_7: bool,
    pub(super) is_ringmaster: bool,
    /// [`Info::ringmaster_history`] when the connection was opened. A server that has one also has `OBJECT EXTENSION`.
    pub(super) history: Option<String>,
    has_memory_usage: bool,
}

/// How much can be dumped without making the source evict keys or refuse writes.
#[derive(Clone, Copy)]
pub(super) struct DumpLimits {
    batch_bytes: u64,
    pub(super) value_bytes: u64,
}

pub(super) struct Dump {
    pub(super) payload: Vec<u8>,
    pub(super) expires_at: Option<UnixMs>,
    /// The tags and memcached metadata of a Ringmaster's key.
    pub(super) extension: Vec<u8>,
}

/// The position of a scan across all databases.
pub(super) struct Cursor {
    databases: Vec<u64>,
    position: String,
}

impl Server {
    pub(super) async fn connect(source: &Source, address: &str) -> Result<Self, Failure> {
        let connection = source.connect(address).await?;
        let address = address.to_owned();
        let mut server = Self {
            connection,
            address,
            is_before_7: false,
            is_ringmaster: false,
            history: None,
            has_memory_usage: true,
        };
        let info = server.section(&["server"]).await?;
        server.is_before_7 = info.major_version().is_some_and(|major| major < 7);
        server.is_ringmaster = info.is_ringmaster();
        server.history = info.ringmaster_history().map(str::to_owned);
        // Reading every key would otherwise change which keys the source evicts.
        server.try_query::<()>(cmd("CLIENT").arg("NO-TOUCH").arg("ON")).await?;
        let sized = server.connection.send_packed_command(cmd("MEMORY").arg("USAGE").arg("")).await?;
        server.has_memory_usage = sized.extract_error().err().is_none_or(|error| error.is_cluster_error());
        Ok(server)
    }

    /// Runs a command. Returns `None` if the source lacks or forbids it.
    pub(super) async fn try_query<T: FromRedisValue>(&self, command: &Cmd) -> Result<Option<T>, Failure> {
        match command.query_async(&mut self.connection.clone()).await {
            Err(error) if is_permanent(&error) => Ok(None),
            reply => reply.map(Some).map_err(|error| self.failure(error)),
        }
    }

    pub(super) async fn run<T: FromRedisValue>(&self, pipeline: &Pipeline) -> Result<T, Failure> {
        pipeline.query_async(&mut self.connection.clone()).await.map_err(|error| self.failure(error))
    }

    pub(super) async fn info(&self) -> Result<Info, Failure> {
        self.section(&["ALL"]).await
    }

    /// Asks each primary of a Ringmaster to publish `token` after its pending notifications. The reply is empty if the
    /// source is too old.
    pub(super) async fn barrier(&self, token: Option<&str>) -> Result<Info, Failure> {
        self.section(&["follow"].into_iter().chain(token).collect::<Vec<_>>()).await
    }

    async fn section(&self, words: &[&str]) -> Result<Info, Failure> {
        Info::read(&self.connection, words).await.map_err(|error| self.failure(error))
    }

    /// Returns how much can be dumped. Queries the source's memory only if keys of these sizes could exceed the limits.
    pub(super) async fn dump_limits(&self, sizes: &[u64]) -> Result<DumpLimits, Failure> {
        let unlimited = DumpLimits { batch_bytes: BATCH_BYTES, value_bytes: u64::MAX };
        if self.is_ringmaster || sizes.iter().fold(0, |sum: u64, bytes| sum.saturating_add(*bytes)) <= REPLY_BYTES_MIN {
            return Ok(unlimited);
        }
        let info = self.section(&["memory"]).await?;
        let [max, used, uncounted] =
            ["maxmemory", "used_memory", "mem_not_counted_for_evict"].map(|name| info.number(name).unwrap_or(0));
        let free = (max.saturating_sub(used.saturating_sub(uncounted)) / DUMP_COPIES).max(REPLY_BYTES_MIN);
        let limited = DumpLimits { batch_bytes: free.min(BATCH_BYTES), value_bytes: free.max(max / VALUE_DIVISOR) };
        Ok(if max == 0 { unlimited } else { limited })
    }

    /// Dumps a key atomically with the source's replication ID and offset. Requires Redis 7.0.
    pub(super) async fn dump_with_offset(&self, key: &KeyName) -> Result<(Option<Dump>, Info), Failure> {
        let mut pipeline = redis::pipe();
        in_database(pipeline.atomic(), key.db, |pipeline| {
            pipeline.cmd("DUMP").arg(&key.name).cmd("PEXPIRETIME").arg(&key.name).cmd("INFO").arg("replication");
        });
        let (payload, expiry, info): (Option<Vec<u8>>, i64, Vec<u8>) = self.run(&pipeline).await?;
        let expires_at = u64::try_from(expiry).ok().map(UnixMs);
        Ok((payload.map(|payload| Dump { payload, expires_at, extension: Vec::new() }), Info::new(&info)))
    }

    pub(super) async fn setting(&self, name: &str) -> Result<Option<String>, Failure> {
        let found: Option<HashMap<String, String>> = self.try_query(cmd("CONFIG").arg("GET").arg(name)).await?;
        Ok(found.and_then(|mut found| found.remove(name)))
    }

    /// The code of each function library by name, or `None` if the source forbids `FUNCTION LIST`.
    pub(super) async fn libraries(&self) -> Result<Option<BTreeMap<String, Vec<u8>>>, Failure> {
        if self.is_before_7 {
            return Ok(Some(BTreeMap::new()));
        }
        let listed: Option<Vec<_>> = self.try_query(cmd("FUNCTION").arg("LIST").arg("WITHCODE")).await?;
        let read = |mut library: HashMap<String, Value>| {
            Ok((parse(library.remove("library_name"))?, parse(library.remove("library_code"))?))
        };
        listed.map(|listed| listed.into_iter().map(read).collect()).transpose()
    }

    pub(super) async fn begin_scan(&self) -> Result<Cursor, Failure> {
        let mut databases: Vec<u64> = self.info().await?.databases().map(|(db, _)| db).filter(|db| *db != 0).collect();
        // Always scan database 0, because a proxy's `INFO` may have no keyspace section.
        databases.push(0);
        Ok(Cursor { databases, position: "0".to_owned() })
    }

    /// Returns the next page of keys, or `None` at the end. A key may be returned more than once.
    pub(super) async fn scan(&self, cursor: &mut Cursor) -> Result<Option<Vec<KeyName>>, Failure> {
        let Some(&db) = cursor.databases.last() else { return Ok(None) };
        let mut pipeline = redis::pipe();
        in_database(&mut pipeline, db, |pipeline| {
            pipeline.cmd("SCAN").arg(&cursor.position).arg("COUNT").arg(PAGE_KEYS);
        });
        let mut replies: Vec<Value> = self.run(&pipeline).await?;
        let (position, names): (String, Vec<Vec<u8>>) = parse(replies.pop())?;
        if position == "0" {
            cursor.databases.pop();
        }
        cursor.position = position;
        Ok(Some(names.into_iter().map(|name| KeyName { db, name }).collect()))
    }

    /// Estimates how many bytes each key takes.
    pub(super) async fn sizes(&self, keys: &[KeyName]) -> Result<Vec<u64>, Failure> {
        if !self.has_memory_usage {
            return Ok(vec![GUESSED_BYTES; keys.len()]);
        }
        let sizes = self.query_each(keys, |pipeline, key| pipeline.cmd("MEMORY").arg("USAGE").arg(key)).await?;
        Ok(sizes.into_iter().map(Option::unwrap_or_default).collect())
    }

    /// Returns the dump of each key, in the order of `keys`.
    pub(super) async fn dump(&self, keys: &[KeyName]) -> Result<Vec<Option<Dump>>, Failure> {
        const ABSENT: i64 = -2;
        let replies = self.query_each::<Value>(keys, |pipeline, key| {
            if self.history.is_some() {
                pipeline.cmd("OBJECT").arg("EXTENSION").arg(key);
            }
            match self.is_before_7 {
                true => pipeline.cmd("DUMP").arg(key).cmd("PTTL").arg(key).cmd("TIME"),
                false => pipeline.cmd("DUMP").arg(key).cmd("PEXPIRETIME").arg(key),
            }
        });
        let mut replies = replies.await?.into_iter();
        let read = |_| {
            let extension: Option<Vec<u8>> = if self.history.is_some() { parse(replies.next())? } else { None };
            let extension = extension.unwrap_or_default();
            let payload: Option<Vec<u8>> = parse(replies.next())?;
            let expiry: i64 = parse(replies.next())?;
            let (seconds, micros): (u64, u64) = if self.is_before_7 { parse(replies.next())? } else { (0, 0) };
            let base_ms = seconds.saturating_mul(1_000).saturating_add(micros / 1_000);
            let expires_at = u64::try_from(expiry).ok().map(|ms| UnixMs(base_ms.saturating_add(ms)));
            Ok(payload.filter(|_| expiry != ABSENT).map(|payload| Dump { payload, expires_at, extension }))
        };
        keys.iter().map(read).collect()
    }

    /// Sends the commands that `add` appends for each key, in one pipeline.
    pub(super) async fn query_each<T: FromRedisValue>(
        &self,
        keys: &[KeyName],
        add: impl for<'p> Fn(&'p mut Pipeline, &[u8]) -> &'p mut Pipeline,
    ) -> Result<Vec<T>, Failure> {
        let mut pipeline = redis::pipe();
        for keys in keys.chunk_by(|one, next| one.db == next.db) {
            in_database(&mut pipeline, keys.first().map_or(0, |key| key.db), |pipeline| {
                for key in keys {
                    add(pipeline, &key.name);
                }
            });
        }
        if keys.is_empty() { Ok(Vec::new()) } else { self.run(&pipeline).await }
    }

    /// Converts an error from the source. Of a pipeline's errors, only the first is reported.
    fn failure(&self, error: RedisError) -> Failure {
        let first = error.clone().into_server_errors().and_then(|all| Some(all.first()?.1.clone()));
        let error = first.map_or(error, RedisError::from);
        let address = &self.address;
        let (reason, problem) = match error.code() {
            Some("MOVED" | "ASK") => ("SourceChanged", "is resharding; wait until that has ended"),
            Some("NOPERM") => ("SourceCredentials", "forbids a command; allow it for the Secret's user"),
            Some(_) => ("SourceUnsuitable", "refused a command"),
            None => ("SourceUnreachable", "did not answer"),
        };
        Failure::new(
            reason,
            format!("the source at {address} {problem}: {}", error.to_string().replace(char::is_control, "?")),
        )
    }
}

impl DumpLimits {
    /// Splits keys into batches whose values [`Server::dump`] can read together. A larger value is a batch by itself.
    pub(super) fn batches<'k>(self, mut keys: &'k [KeyName], sizes: &[u64]) -> Vec<&'k [KeyName]> {
        let mut batches = Vec::new();
        let mut count = 0;
        let mut bytes = 0_u64;
        for size in sizes {
            if count > 0 && bytes.saturating_add(*size) > self.batch_bytes {
                batches.extend(keys.split_off(..count));
                (count, bytes) = (0, 0);
            }
            (count, bytes) = (count + 1, bytes.saturating_add(*size));
        }
        batches.extend((!keys.is_empty()).then_some(keys));
        batches
    }
}

/// Distinguishes a missing or forbidden command from a transient error, such as a busy script.
fn is_permanent(error: &RedisError) -> bool {
    error.code().is_some_and(|code| !matches!(code, "BUSY" | "LOADING" | "MASTERDOWN" | "CLUSTERDOWN" | "TRYAGAIN"))
}

/// Runs `add`'s commands in `db`, and switches back to database 0. A source that only has database 0 thus never gets a
/// SELECT.
fn in_database(pipeline: &mut Pipeline, db: u64, add: impl FnOnce(&mut Pipeline)) {
    if db == 0 {
        return add(pipeline);
    }
    add(pipeline.cmd("SELECT").arg(db).ignore());
    pipeline.cmd("SELECT").arg(0).ignore();
}

/// Parses a reply. The error message omits the reply, which may contain a value.
fn parse<T: FromRedisValue>(reply: Option<Value>) -> Result<T, Failure> {
    let parsed = reply.and_then(|reply| from_redis_value(reply).ok());
    parsed.ok_or_else(|| Failure::new("SourceUnsuitable", "the source does not answer like Redis or Valkey"))
}

/// Formats a key as the subject of a sentence, such as `The key "a" in database 1`.
pub(super) fn describe_key(KeyName { db, name }: &KeyName) -> String {
    let start = name.get(..KEY_EXCERPT_BYTES).unwrap_or(name);
    let rest = if start.len() < name.len() { "..." } else { "" };
    let database = if *db == 0 { String::new() } else { format!(" in database {db}") };
    format!("The key \"{}{rest}\"{database}", start.escape_ascii())
}

pub(super) fn now() -> UnixMs {
    UnixMs(SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64))
}
