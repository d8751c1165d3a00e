//! Turns a measurement into tables of text. The terminal and the live page show the same ones.

mod culprits;

use std::fmt;

use culprits::share;
use ringmaster_plan::backups;
use ringmaster_ring::top::{BigKey, BigSlot, Load, ReportedKey};
use ringmaster_ring::{CompressionEstimate, Database, Slot};
use serde::Serialize;

use super::Measurement;

const LOAD: [&str; 4] = ["Ops/s", "Share", "Writes/s", "Traffic/s"];
const SLOT: [&str; 2] = ["Shard", "Slot"];
const KEY: [&str; 4] = ["Shard", "Slot", "Database", "Key"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyNames {
    Shown,
    Hidden,
}

impl KeyNames {
    /// The name of a key, a client or a user.
    fn quote(self, name: &str) -> String {
        if self == Self::Shown { format!("\"{name}\"") } else { "(hidden)".to_owned() }
    }
}

#[derive(Debug, Serialize)]
pub struct Tables {
    notes: Vec<String>,
    tables: Vec<Table>,
}

#[derive(Debug, Serialize)]
struct Table {
    title: &'static str,
    columns: Vec<&'static str>,
    rows: Vec<Vec<String>>,
    /// What the live page draws above the rows.
    bars: Vec<Bar>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Bar {
    label: String,
    /// The share of all bytes.
    share: f64,
    /// The share of its own keys that have no TTL.
    without_ttl: f64,
    /// It is a part of an earlier bar.
    is_part: bool,
}

impl Measurement {
    pub fn tables(&self, names: KeyNames) -> Tables {
        let report = &self.report;
        let hot_keys = report.hot_keys.iter().map(|(key, load)| [self.load(*load), self.key(key, names)]);
        let big_keys = report.big_keys.iter().map(|BigKey { key, kind, bytes, elements }| {
            [vec![size(*bytes), kind.clone(), or_dash(*elements)], self.key(key, names)]
        });
        let hot_slots = report.hot_slots.iter().map(|(slot, load)| [self.load(*load), self.slot(*slot)]);
        let big_slot = |&BigSlot { slot, keys, bytes }| [vec![size(bytes), keys.to_string()], self.slot(slot)];
        let [users, clients, commands] = self.callers(names);
        let mut tables = vec![
            self.prefixes(names),
            users,
            clients,
            commands,
            Table::new("Busiest keys", [&LOAD, &KEY], hot_keys),
            Table::new("Largest keys", [&["Size", "Type", "Elements"], &KEY], big_keys),
            Table::new("Busiest slots", [&LOAD, &SLOT], hot_slots),
            Table::new("Largest slots", [&["Size", "Keys"], &SLOT], report.big_slots.iter().map(big_slot)),
            self.buckets(),
            self.compression(),
        ];
        tables.retain(|table| !table.rows.is_empty());
        Tables { notes: self.notes(names), tables }
    }

    fn notes(&self, names: KeyNames) -> Vec<String> {
        let report = &self.report;
        let seconds = self.options.seconds;
        let operations = rate(report.load.operations);
        let traffic = size(report.load.traffic_bytes as u64);
        let mut notes = vec![format!("Over {seconds} s: {operations} ops/s, {traffic}/s. Keys: {}.", report.keys)];
        if report.unsearched_keys > 0 {
            notes.push(format!(
                "Prefixes and large keys leave out {} keys in the smallest slots. `top --seconds` gives the search more time.",
                report.unsearched_keys
            ));
        }
        if names == KeyNames::Hidden {
            notes.push(
                "To see the names of keys and clients, open the full address that the command printed.".to_owned(),
            );
        }
        notes.extend(self.failures.iter().map(|failure| printable(failure)));
        notes
    }

    /// The table of buckets, sorted by load and then by size.
    fn buckets(&self) -> Table {
        let mut buckets = Vec::from_iter(self.ring.buckets.buckets.iter().map(|(name, bucket)| {
            let load = self.report.bucket_loads.get(&bucket.db).copied().unwrap_or_default();
            let used = self.report.bucket_sizes.get(&bucket.db).copied().unwrap_or_default();
            (load, used.bytes, vec![used.keys.to_string(), size(used.bytes), size(bucket.memory_bytes), name.clone()])
        }));
        buckets.sort_by(|one, other| other.0.operations.total_cmp(&one.0.operations).then(other.1.cmp(&one.1)));
        let rows = buckets.into_iter().take(self.options.count.into()).map(|(load, _, cells)| [self.load(load), cells]);
        Table::new("Busiest buckets", [&LOAD, &["Keys", "Size", "Limit", "Bucket"]], rows)
    }

    /// The estimates that a sample was large enough for.
    fn compression(&self) -> Table {
        let buckets = self.ring.buckets.buckets.iter().map(|(name, bucket)| (&**name, bucket.db, bucket.compresses));
        let owners = [("-", 0, self.ring.settings.compresses)].into_iter().chain(buckets);
        let rows = owners.filter_map(|(name, number, is_on)| {
            let estimate = self.report.compression.get(&number).filter(|estimate| estimate.tested_values > 0)?;
            let CompressionEstimate { plain_bytes, compressed_bytes, tested_values } = *estimate;
            let ratio = format!("{:.1}", plain_bytes as f64 / compressed_bytes.max(1) as f64);
            let figures = vec![size(plain_bytes), size(compressed_bytes), ratio, tested_values.to_string()];
            Some([figures, vec![if is_on { "on" } else { "off" }.to_owned(), name.to_owned()]])
        });
        Table::new(
            "Compression, estimated",
            [&["Plain", "Compressed", "Ratio", "Sample"], &["Setting", "Bucket"]],
            rows,
        )
    }

    fn load(&self, Load { operations, writes, traffic_bytes }: Load) -> Vec<String> {
        vec![
            rate(operations),
            percent(operations, self.report.load.operations),
            rate(writes),
            size(traffic_bytes as u64),
        ]
    }

    fn slot(&self, slot: Slot) -> Vec<String> {
        vec![or_dash(self.ring.shard_of_slot(slot).map(|(shard, _)| shard.0)), slot.to_string()]
    }

    fn key(&self, ReportedKey { name, db, slot }: &ReportedKey, names: KeyNames) -> Vec<String> {
        [self.slot(*slot), vec![self.database(*db), names.quote(name)]].concat()
    }

    fn database(&self, db: Database) -> String {
        match db.bucket().map(|number| self.ring.buckets.buckets.iter().find(|(_, bucket)| bucket.db == number)) {
            Some(bucket) => format!("{}/{}", or_dash(bucket.map(|(name, _)| name)), db.number()),
            None => db.number().to_string(),
        }
    }
}

impl Table {
    /// Columns and rows come in two parts: the figures, and the key, slot or bucket that they describe.
    fn new(title: &'static str, columns: [&[&'static str]; 2], rows: impl Iterator<Item = [Vec<String>; 2]>) -> Self {
        let rows = rows.map(|parts| parts.iter().flatten().map(|cell| printable(cell)).collect());
        Self { title, columns: columns.concat(), rows: rows.collect(), bars: Vec::new() }
    }
}

impl fmt::Display for Tables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.notes.iter().try_for_each(|note| writeln!(f, "{note}"))?;
        for Table { title, columns, rows, .. } in &self.tables {
            writeln!(f, "\n{title}")?;
            let header = Vec::from_iter(columns.iter().map(|column| column.to_uppercase()));
            let lines = || std::iter::once(&header).chain(rows);
            let width = |column: usize| lines().filter_map(|line| line.get(column)).map(String::len).max().unwrap_or(0);
            for line in lines() {
                let cells = line.iter().enumerate().map(|(column, cell)| format!("{cell:0$}", width(column).min(80)));
                writeln!(f, "{}", Vec::from_iter(cells).join("  ").trim_end())?;
            }
        }
        Ok(())
    }
}

/// Replaces control characters with spaces. Members escape key names, but anyone who may create pods can forge a
/// member's response.
fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

fn rate(per_second: f64) -> String {
    if per_second > 0.0 && per_second < 10.0 { format!("{per_second:.1}") } else { format!("{per_second:.0}") }
}

fn percent(part: f64, whole: f64) -> String {
    format!("{:.1}%", 100.0 * share(part, whole))
}

fn size(bytes: u64) -> String {
    if bytes < 1 << 10 { format!("{bytes}B") } else { backups::size(bytes) }
}

fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}
