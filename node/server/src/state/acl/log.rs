//! The log of recent refusals, for ACL LOG.

use std::collections::VecDeque;

const LEN_MAX_DEFAULT: usize = 128;
/// A new entry is compared with at most this many of the newest ones, so that a long log does not slow refusals down.
const COMPARED_MAX: usize = 128;
/// A refusal that repeats within this time increments the existing entry's count.
const MERGE_WINDOW_MS: u64 = 60_000;
/// Longer strings in an entry are truncated, because clients choose them and no memory limit covers the log.
const TEXT_BYTES_MAX: usize = 4 << 10;

/// Where a request came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Context {
    TopLevel,
    Multi,
    Script,
}

impl Context {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::TopLevel => "toplevel",
            Self::Multi => "multi",
            Self::Script => "lua",
        }
    }
}

/// One refusal, or several identical ones.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) count: u64,
    pub(crate) reason: &'static str,
    pub(crate) context: Context,
    pub(crate) object: Vec<u8>,
    pub(crate) user: Vec<u8>,
    /// The client as CLIENT LIST shows it, when it was last refused.
    pub(crate) client: String,
    pub(crate) id: u64,
    pub(crate) created_ms: u64,
    pub(crate) updated_ms: u64,
}

#[derive(Debug)]
pub(super) struct Log {
    entries: VecDeque<Entry>,
    next_id: u64,
    len_max: usize,
}

impl Default for Log {
    fn default() -> Self {
        Self { entries: VecDeque::new(), next_id: 0, len_max: LEN_MAX_DEFAULT }
    }
}

impl Log {
    /// Adds an entry, and sets its count and id.
    pub(super) fn add(&mut self, mut entry: Entry) {
        for text in [&mut entry.object, &mut entry.user] {
            text.truncate(TEXT_BYTES_MAX);
            text.shrink_to_fit();
        }
        entry.client = entry.client.chars().take(TEXT_BYTES_MAX).collect();
        let is_same = |other: &Entry| {
            other.reason == entry.reason
                && other.context == entry.context
                && other.object == entry.object
                && other.user == entry.user
                && entry.updated_ms.saturating_sub(other.updated_ms) <= MERGE_WINDOW_MS
        };
        if let Some(same) =
            self.entries.iter().take(COMPARED_MAX).position(is_same).and_then(|at| self.entries.remove(at))
        {
            entry.count = same.count;
            (entry.id, entry.created_ms) = (same.id, same.created_ms);
        } else {
            entry.id = self.next_id;
            self.next_id = self.next_id.saturating_add(1);
        }
        entry.count = entry.count.saturating_add(1);
        self.entries.push_front(entry);
        self.entries.truncate(self.len_max);
    }

    pub(super) fn len_max(&self) -> usize {
        self.len_max
    }

    /// A longer log is truncated when the next entry is added, as in Valkey.
    pub(super) fn set_len_max(&mut self, len_max: usize) {
        self.len_max = len_max;
    }

    /// Newest first.
    pub(super) fn newest(&self, count: usize) -> Vec<Entry> {
        self.entries.iter().take(count).cloned().collect()
    }

    pub(super) fn reset(&mut self) {
        self.entries.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(user: &str, updated_ms: u64) -> Entry {
        Entry {
            count: 0,
            reason: "command",
            context: Context::TopLevel,
            object: b"get".to_vec(),
            user: user.into(),
            client: String::new(),
            id: 0,
            created_ms: updated_ms,
            updated_ms,
        }
    }

    #[test]
    fn a_repeated_refusal_is_counted_in_one_entry() {
        let mut log = Log::default();
        log.add(entry("a", 1_000));
        log.add(entry("b", 2_000));
        log.add(entry("a", 3_000));
        log.add(entry("b", 100_000));
        let shown: Vec<_> =
            log.newest(10).iter().map(|entry| (entry.user.clone(), entry.count, entry.id, entry.created_ms)).collect();
        let user = |name: &str| name.as_bytes().to_vec();
        assert_eq!(shown, [(user("b"), 1, 2, 100_000), (user("a"), 2, 0, 1_000), (user("b"), 1, 1, 2_000)]);
        log.reset();
        assert!(log.newest(10).is_empty());
    }
}
