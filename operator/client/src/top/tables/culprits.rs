//! The tables that tell who fills the cache, and who makes it slow.

use ringmaster_ring::top::{Call, Usage, Work, sums};

use super::{Bar, KeyNames, Table, or_dash, percent, rate, size};
use crate::top::Measurement;
use crate::top::prefixes::{Group, groups};

/// A part of a group is shown if it has this share of all keys, bytes, misses or evictions.
const PART_SHARE_MIN: f64 = 0.05;
const PARTS_MAX: usize = 3;

impl Measurement {
    pub(super) fn prefixes(&self, names: KeyNames) -> Table {
        let mut total = Usage::default();
        let mut keys = Vec::from_iter(self.report.sampled_keys.iter().inspect(|(_, usage)| total += *usage));
        keys.sort_by_key(|(key, _)| key.db);
        let all = keys.chunk_by(|(one, _), (other, _)| one.db == other.db).flat_map(|keys| {
            let sample = Vec::from_iter(keys.iter().map(|(key, usage)| (key.name.as_str(), *usage)));
            groups(&sample).into_iter().zip(keys.first().map(|(key, _)| key.db).into_iter().cycle())
        });
        let all = Vec::from_iter(all);
        let mut rows = Vec::new();
        let mut bars = Vec::new();
        for (group, db) in select(all.iter().map(|(group, db)| (group, *db)), &total, self.options.count.into()) {
            let parts = group.parts.iter().filter(|part| largest_share(&part.usage, &total) >= PART_SHARE_MIN);
            let parts = select(parts.map(|part| (part, "- ")), &total, PARTS_MAX);
            for (Group { prefix, usage, .. }, mark) in [(group, "")].into_iter().chain(parts) {
                let Usage { keys, keys_without_ttl, bytes, misses, evictions } = *usage;
                let figures = vec![
                    size(bytes as u64),
                    percent(bytes, total.bytes),
                    format!("{keys:.0}"),
                    or_dash((keys > 0.0).then(|| percent(keys_without_ttl, keys))),
                    rate(misses),
                    rate(evictions),
                ];
                let label = format!("{mark}{}", names.quote(prefix));
                rows.push([figures, vec![self.database(db), label.clone()]]);
                let without_ttl = share(keys_without_ttl, keys);
                bars.push(Bar { label, share: share(bytes, total.bytes), without_ttl, is_part: !mark.is_empty() });
            }
        }
        let figures = ["Size", "Share", "Keys", "No TTL", "Misses/s", "Evictions/s"];
        Table { bars, ..Table::new("Keys by prefix", [&figures, &["Database", "Prefix"]], rows.into_iter()) }
    }

    /// The users, clients and commands that take the most time. Each row also names what takes most of that time.
    pub(super) fn callers(&self, names: KeyNames) -> [Table; 3] {
        let user = |call: &Call| names.quote(&call.user);
        let client = |call: &Call| names.quote(&call.client);
        let command = |call: &Call| call.command.clone();
        [
            self.by_time("Users by time", ["User", "Top client"], |call| &call.user, [&user, &client]),
            self.by_time("Clients by time", ["Client", "Top command"], |call| &call.client, [&client, &command]),
            self.by_time("Commands by time", ["Command", "Top client"], |call| &call.command, [&command, &client]),
        ]
    }

    fn by_time(
        &self,
        title: &'static str,
        columns: [&'static str; 2],
        subject: fn(&Call) -> &String,
        [label, detail]: [&dyn Fn(&Call) -> String; 2],
    ) -> Table {
        let calls = &self.report.calls;
        let total: f64 = calls.iter().map(|(_, work)| work.seconds).sum();
        let mut subjects = sums(calls.iter().map(|(call, work)| (subject(call), *work)));
        subjects.sort_by(|(_, one), (_, other)| other.seconds.total_cmp(&one.seconds));
        let rows = subjects.into_iter().take(self.options.count.into()).filter_map(|(name, work)| {
            let own = || calls.iter().filter(|(call, _)| subject(call) == name);
            let details = sums(own().map(|(call, work)| (detail(call), work.seconds)));
            let (top, _) = details.into_iter().max_by(|(_, one), (_, other)| one.total_cmp(other))?;
            let Work { requests, seconds } = work;
            let mean = format!("{:.0}us", 1e6 * seconds / requests);
            let figures = vec![format!("{}ms", rate(1e3 * seconds)), percent(seconds, total), rate(requests), mean];
            Some([figures, vec![label(&own().next()?.0), top]])
        });
        Table::new(title, [&["Time/s", "Share", "Requests/s", "Mean"], &columns], rows)
    }
}

/// The `count` groups that matter most, largest first. A group matters even if eviction has left nothing of it.
fn select<'a, T>(groups: impl Iterator<Item = (&'a Group, T)>, total: &Usage, count: usize) -> Vec<(&'a Group, T)> {
    let mut groups = Vec::from_iter(groups);
    let importance = |group: &Group| largest_share(&group.usage, total);
    groups.sort_by(|(one, _), (other, _)| importance(other).total_cmp(&importance(one)));
    groups.truncate(count);
    groups.sort_by(|(one, _), (other, _)| other.usage.bytes.total_cmp(&one.usage.bytes));
    groups
}

fn largest_share(usage: &Usage, total: &Usage) -> f64 {
    let figures = |usage: &Usage| [usage.keys, usage.bytes, usage.misses, usage.evictions];
    figures(usage).into_iter().zip(figures(total)).map(|(part, whole)| share(part, whole)).fold(0.0, f64::max)
}

pub(super) fn share(part: f64, whole: f64) -> f64 {
    part / whole.max(f64::MIN_POSITIVE)
}
