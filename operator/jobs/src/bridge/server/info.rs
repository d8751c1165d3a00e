//! Parses a reply to `INFO ALL`. Managed services omit parts of it, so every field is optional.

use redis::{RedisResult, cmd};
use ringmaster_source::{Connection, HISTORY_FIELD};

#[derive(Debug)]
pub(crate) struct Info(String);

impl Info {
    pub(crate) fn new(reply: &[u8]) -> Self {
        Self(String::from_utf8_lossy(reply).into_owned())
    }

    /// `arguments` are those of `INFO`, such as a section.
    pub(crate) async fn read(server: &Connection, arguments: &[&str]) -> RedisResult<Self> {
        let reply: Vec<u8> = cmd("INFO").arg(arguments).query_async(&mut server.clone()).await?;
        Ok(Self::new(&reply))
    }

    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        self.fields().find(|(field, _)| *field == name).map(|(_, value)| value)
    }

    pub(crate) fn number(&self, name: &str) -> Option<u64> {
        self.text(name)?.parse().ok()
    }

    pub(crate) fn major_version(&self) -> Option<u32> {
        self.text("redis_version")?.split('.').next()?.parse().ok()
    }

    /// The databases that have keys, each with its number of keys.
    pub(crate) fn databases(&self) -> impl Iterator<Item = (u64, u64)> {
        self.counts("db", "keys").filter_map(|(db, keys)| Some((db.parse().ok()?, keys)))
    }

    pub(crate) fn keys(&self) -> u64 {
        self.databases().fold(0, |sum, (_, keys)| sum.saturating_add(keys))
    }

    /// The commands that have succeeded, each with its count of calls. A subcommand is named like `function|load`.
    pub(crate) fn calls(&self) -> impl Iterator<Item = (&str, u64)> {
        let count = |value, name| subfield(value, name).and_then(|count| count.parse().ok()).unwrap_or(0_u64);
        let commands = self.fields().filter_map(|(field, value)| Some((field.strip_prefix("cmdstat_")?, value)));
        commands
            .map(move |(name, value)| (name, count(value, "calls").saturating_sub(count(value, "failed_calls"))))
            .filter(|(_, calls)| *calls > 0)
    }

    /// How many error replies began with this code.
    pub(crate) fn errors(&self, code: &str) -> u64 {
        self.counts("errorstat_", "count").find(|(other, _)| *other == code).map_or(0, |(_, count)| count)
    }

    /// The `host:port` of each connected replica.
    pub(crate) fn replicas(&self) -> impl Iterator<Item = String> {
        let replicas = self.fields().filter(|(field, _)| field.starts_with("slave"));
        replicas.filter_map(|(_, value)| Some(format!("{}:{}", subfield(value, "ip")?, subfield(value, "port")?)))
    }

    pub(crate) fn is_ringmaster(&self) -> bool {
        self.text("ringmaster_version").is_some()
    }

    /// A value that changes whenever a Ringmaster may have lost data. `None` before its feature level 16.
    pub(crate) fn ringmaster_history(&self) -> Option<&str> {
        self.text(HISTORY_FIELD)
    }

    /// Whether the process has never been a replica, so that its data came from its own files or clients.
    pub(crate) fn was_never_replica(&self) -> bool {
        self.number("total_net_repl_input_bytes") == Some(0)
    }

    pub(crate) fn modules(&self) -> impl Iterator<Item = &str> {
        self.fields().filter(|(field, _)| *field == "module").filter_map(|(_, value)| subfield(value, "name"))
    }

    fn counts(&self, prefix: &str, name: &str) -> impl Iterator<Item = (&str, u64)> {
        self.fields()
            .filter_map(move |(field, value)| Some((field.strip_prefix(prefix)?, subfield(value, name)?.parse().ok()?)))
            .filter(|(_, count)| *count > 0)
    }

    fn fields(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.lines().filter_map(|line| line.split_once(':'))
    }
}

/// Looks up `name` in a value like `keys=3,expires=0`.
fn subfield<'a>(value: &'a str, name: &str) -> Option<&'a str> {
    value.split(',').find_map(|part| part.strip_prefix(name)?.strip_prefix('='))
}

#[cfg(test)]
pub(crate) mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::*;

    /// Generates truncated copies of `valid` in which some bytes are replaced at random.
    pub(crate) fn garbled(valid: &[u8]) -> impl Iterator<Item = Vec<u8>> {
        let mut random = StdRng::seed_from_u64(1);
        (0..2_000).map(move |_| {
            let start = valid[..random.gen_range(0..=valid.len())].iter();
            start.map(|byte| if random.gen_ratio(1, 20) { random.r#gen() } else { *byte }).collect()
        })
    }

    #[test]
    fn garbage_only_hides_fields() {
        let reply = b"redis_version:6.2.6\r\nmodule:name=bf,ver=1\r\ncmdstat_get:calls=2,usec=1\r\n\
            cmdstat_set:calls=0,rejected_calls=1\r\ndb0:keys=18446744073709551615,expires=0\r\ndb9:keys=3\r\n";
        let info = Info::new(reply);
        assert_eq!((info.major_version(), info.keys()), (Some(6), u64::MAX));
        assert!(info.modules().eq(["bf"]) && info.calls().eq([("get", 2)]));
        for info in garbled(reply).map(|reply| Info::new(&reply)) {
            assert!(info.modules().count() <= 1 && info.calls().count() <= 2);
            assert!(info.keys() >= info.databases().count() as u64 && info.major_version() < Some(100_000));
        }
    }
}
