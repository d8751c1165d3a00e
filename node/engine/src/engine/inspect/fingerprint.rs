//! A digest of a key that is the same here and at a Redis or Valkey server, however each encodes the value.
//!
//! It leaves out what may differ between such a server and its own replicas: the cached count of a HyperLogLog and, in
//! streams, idle times, the counts of reads and deliveries, and consumers without pending entries.

use std::collections::BTreeSet;

use ringmaster_json::{Kind, Node};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::hyperloglog::Registers;
use crate::keyspace::{Entry, StreamChange};
use crate::rdb::{self, BadRdb};
use crate::record::Change;
use crate::time::UnixMs;

/// Each digest is a sum over elements, so their order does not matter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Fingerprint {
    pub value: u64,
    pub field_expiries: u64,
    /// The consumer groups of a stream; 0 if it has none.
    pub groups: u64,
    pub expires_at_ms: Option<u64>,
}

impl Fingerprint {
    /// Digests a reply to DUMP. Returns `None` if the key, or each of its fields, has expired by `now`.
    ///
    /// # Errors
    /// Why the payload cannot be read, in a message that names `key`.
    pub fn of_dump(
        key: &[u8],
        payload: &[u8],
        expires_at: Option<UnixMs>,
        now: UnixMs,
    ) -> Result<Option<Self>, BadRdb> {
        let mut read = Ok(());
        let found = Self::of(expires_at, now, |visit| read = rdb::restore(payload, usize::MAX, usize::MAX, visit));
        read.map(|()| found).map_err(|error| error.of_key(key))
    }

    pub(super) fn of_entry(entry: &Entry, now: UnixMs) -> Option<Self> {
        Self::of(entry.expires_at(), now, |visit| entry.describe(visit))
    }

    fn of(
        expires_at: Option<UnixMs>,
        now: UnixMs,
        mut describe: impl FnMut(&mut dyn FnMut(Change<'_>)),
    ) -> Option<Self> {
        let mut sum = Self { expires_at_ms: expires_at.map(|at| at.0), ..Self::default() };
        let mut expired = BTreeSet::new();
        describe(&mut |change| match change {
            Change::HashExpire { field, at: Some(at) } if at <= now => drop(expired.insert(field.to_vec())),
            _ => sum.add(change),
        });
        // A field's expiry comes after its value, so leaving out expired fields takes a second pass.
        if !expired.is_empty() {
            sum.value = 0;
            describe(&mut |change| {
                if matches!(change, Change::HashSet { field, .. } if !expired.contains(field)) {
                    sum.add(change);
                }
            });
        }
        (sum.value != 0 && expires_at.is_none_or(|at| at > now)).then_some(sum)
    }

    fn add(&mut self, change: Change<'_>) {
        let sum = &mut self.value;
        match change {
            Change::Put { value, .. } | Change::PutExtended { value, .. } => match Registers::of(value) {
                Some(registers) => add(sum, &[b"hyperloglog", &registers]),
                None => add(sum, &[b"string", value]),
            },
            Change::HashSet { field, value } => add(sum, &[b"hash", field, value]),
            Change::HashExpire { field, at: Some(at) } => add(&mut self.field_expiries, &[field, &at.0.to_le_bytes()]),
            // Adding 0 turns -0 into 0, as a listpack does.
            Change::ZSet { member, score } => add(sum, &[b"zset", member, &(score + 0.0).to_le_bytes()]),
            Change::SetAdd { member } => add(sum, &[b"set", member]),
            Change::ListInsert { index, value } => add(sum, &[b"list", &index.to_le_bytes(), value]),
            Change::Stream(change) => self.add_stream_change(change),
            Change::Json { text, .. } => add_json(sum, Node::root(text), 0),
            // The key's expiry is already stored, and no other kind of change describes a value.
            _ => {}
        }
    }

    fn add_stream_change(&mut self, change: StreamChange<'_>) {
        let (sum, change) = match change {
            StreamChange::Consumer { .. } => return,
            StreamChange::Group { group, last_id, .. } => {
                (&mut self.groups, StreamChange::Group { group, last_id, read: None })
            }
            StreamChange::Pending { group, consumer, id, .. } => {
                (&mut self.groups, StreamChange::Pending { group, consumer, id, delivered_ms: 0, deliveries: 0 })
            }
            _ => (&mut self.value, change),
        };
        let mut bytes = Vec::new();
        change.write(&mut bytes);
        add(sum, &[b"stream", &bytes]);
    }
}

/// Redis rewrites numbers, and not always to the nearest double, so only their leading digits count. `path` is the hash
/// of the value's place.
fn add_json(sum: &mut u64, node: Node<'_>, path: u64) {
    let number = node.as_f64().filter(|_| node.kind() == Kind::Number).map(|number| (number as f32).to_le_bytes());
    let own = if node.children().next().is_some() { &[][..] } else { number.as_ref().map_or(node.text, |bytes| bytes) };
    add(sum, &[b"json", &path.to_le_bytes(), own]);
    for (index, child) in (0_u64..).zip(node.children()) {
        let step = if child.quoted_name.is_empty() { &index.to_le_bytes() } else { child.quoted_name };
        add_json(sum, child, xxh3_64_with_seed(step, path));
    }
}

fn add(sum: &mut u64, parts: &[&[u8]]) {
    *sum = sum.wrapping_add(parts.iter().fold(0, |seed, part| xxh3_64_with_seed(part, seed)));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hyperloglog::HyperLogLog;

    fn of(changes: &[Change<'_>]) -> Option<Fingerprint> {
        Fingerprint::of(None, UnixMs(100), |visit| changes.iter().for_each(|change| visit(*change)))
    }

    #[test]
    fn expired_fields_count_as_absent() {
        let [a, b] = [b"a", b"b"].map(|field| Change::HashSet { field, value: b"1" });
        let expire_a = |at| Change::HashExpire { field: b"a", at: Some(UnixMs(at)) };
        assert_eq!(of(&[a, b, expire_a(100)]), of(&[b]));
        assert_eq!(of(&[a, expire_a(100)]), None);
        assert_eq!(of(&[a, expire_a(101), b]), of(&[b, a, expire_a(101)]));
        assert_ne!(of(&[a, expire_a(101)]), of(&[a, expire_a(102)]));
    }

    #[test]
    fn a_hyperloglog_is_compared_by_its_registers() {
        let digest = |counter: &HyperLogLog| of(&[Change::Put { value: counter.as_bytes(), expires_at: None }]);
        let mut counter = HyperLogLog::default();
        counter.add(b"a").unwrap();
        let sparse = digest(&counter);
        counter.make_dense().unwrap();
        counter.invalidate_estimate();
        assert_eq!(digest(&counter), sparse);
        counter.add(b"b").unwrap();
        assert_ne!(digest(&counter), sparse);
    }
}
