//! Updates the usage of a lane's keys, for local reads and for reads at other copies of the shard.

use super::lane::table_of;
use super::usage::{Usage, UsageHint, UsageKind};
use super::{Entry, Key, Lane};
use crate::time::UnixMs;

/// Under S3-FIFO, a hot key's usage stops changing. The hint that reported it to the other copies may have been lost,
/// so it is resent about once per this many reads.
const READS_PER_REPEATED_HINT: u64 = 64;

impl Lane {
    /// The entry of a key that has not expired. This counts as a use of the key.
    #[inline]
    pub(crate) fn read(&mut self, key: &Key<'_>, now: UnixMs) -> Option<&Entry> {
        self.touch(key, now, |usage| usage)
    }

    /// Counts a read that a replica reported in a usage hint. The hint may stand for many reads, which only an LFU
    /// counter can reflect.
    pub(crate) fn add_remote_use(&mut self, key: &Key<'_>, hint: UsageHint, now: UnixMs) {
        let kind = UsageKind::Frequency;
        let is_frequency = hint.kind == kind && self.eviction.usage_kind() == kind;
        self.touch(key, now, |usage| match is_frequency && hint.count > usage.count(kind, now) {
            true => Usage::new(kind, now, hint.count),
            false => usage,
        });
    }

    /// Gives a key the usage that it has at another member.
    pub(crate) fn adopt_usage(&mut self, key: &Key<'_>, hint: UsageHint, now: UnixMs) {
        self.set_usage(key, hint.to_usage(self.eviction.usage_kind(), now));
    }

    /// Sets a key's usage. This changes no data and is not reported to the other copies.
    pub(crate) fn set_usage(&mut self, key: &Key<'_>, usage: Usage) {
        let table = table_of(&mut self.slots, &mut self.buckets, key);
        if let Some(entry) = table.and_then(|table| table.entries.get_mut(key.hash, |e| e.has_key(key.db, key.bytes))) {
            entry.set_usage(usage);
        }
    }

    #[inline]
    fn touch(&mut self, key: &Key<'_>, now: UnixMs, adjust: impl FnOnce(Usage) -> Usage) -> Option<&Entry> {
        let kind = self.eviction.usage_kind();
        let rng = &mut self.rng;
        let table = table_of(&mut self.slots, &mut self.buckets, key)?;
        let entry = table.entries.get_mut(key.hash, |entry| entry.has_key(key.db, key.bytes))?;
        if entry.is_expired(now) || self.flushed_tags.is_flushed(entry) {
            return None;
        }
        let before = entry.usage();
        let after = adjust(entry.usage().touched(kind, now, || rng.next()));
        // Most reads of a hot key change nothing, and then its cache line stays clean.
        if after != before || kind == UsageKind::Queue && rng.next().is_multiple_of(READS_PER_REPEATED_HINT) {
            entry.set_usage(after);
            self.hints.record(key, kind, before, after, now);
        }
        Some(entry)
    }
}
