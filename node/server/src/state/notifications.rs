//! Keyspace notifications: which classes are on (`notify-keyspace-events`), and the name of each change's event.
//!
//! Events describe actual changes, so a command that changes nothing causes no event.

use std::fmt;
use std::sync::atomic::{AtomicU32, Ordering};

use ringmaster_engine::{Cause, KeyChange, KeyEvent};
use ringmaster_runtime::feed::Namespace;

pub(crate) const SETTING: &str = "notify-keyspace-events";
/// The setting's letters in Valkey's order. Each letter's index is its bit. `A` stands for [`ALL`].
const LETTERS: &[u8] = b"g$lshzxetdnKEm";
const ALL: &[u8] = b"g$lshzxetd";
/// Marks a bucket that inherits the cluster's setting.
const INHERITED: u32 = u32::MAX;

/// A value of the setting.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Classes(u32);

impl Classes {
    pub(crate) fn parse(letters: &str) -> Option<Self> {
        let letters = letters.as_bytes().chunks(1).flat_map(|letter| if letter == b"A" { ALL } else { letter });
        letters.copied().map(bit).try_fold(0, |bits, bit| (bit != 0).then_some(bits | bit)).map(Self)
    }

    fn has(self, letter: u8) -> bool {
        self.0 & bit(letter) != 0
    }

    fn has_channel(self) -> bool {
        self.has(b'K') || self.has(b'E')
    }
}

impl fmt::Display for Classes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let on: Vec<u8> = LETTERS.iter().copied().filter(|letter| self.has(*letter)).collect();
        let (all, rest) = on.strip_prefix(ALL).map_or(("", on.as_slice()), |rest| ("A", rest));
        write!(f, "{all}{}", String::from_utf8_lossy(rest))
    }
}

#[derive(Debug)]
pub(crate) struct Notifications {
    cluster: AtomicU32,
    buckets: [AtomicU32; 256],
}

impl Default for Notifications {
    fn default() -> Self {
        Self { cluster: AtomicU32::new(0), buckets: std::array::from_fn(|_| AtomicU32::new(INHERITED)) }
    }
}

impl Notifications {
    pub(crate) fn are_on(&self) -> bool {
        (0..=u8::MAX).map(Some).chain([None]).any(|namespace| self.classes(namespace).has_channel())
    }

    pub(crate) fn set(&self, classes: Classes) {
        self.cluster.store(classes.0, Ordering::Relaxed);
    }

    /// Sets each bucket's own value, if it has one.
    pub(crate) fn set_buckets(&self, own: impl Fn(u8) -> Option<Classes>) {
        for (bucket, stored) in (0..=u8::MAX).zip(&self.buckets) {
            stored.store(own(bucket).map_or(INHERITED, |classes| classes.0), Ordering::Relaxed);
        }
    }

    /// Whether a read of a missing key causes a notification.
    pub(crate) fn reports_misses(&self, namespace: Namespace) -> bool {
        let classes = self.classes(namespace);
        classes.0 != 0 && classes.has(b'm')
    }

    pub(crate) fn classes(&self, namespace: Namespace) -> Classes {
        let own = namespace.and_then(|bucket| self.buckets.get(usize::from(bucket)));
        let own = own.map(|own| own.load(Ordering::Relaxed)).filter(|own| *own != INHERITED);
        Classes(own.unwrap_or_else(|| self.cluster.load(Ordering::Relaxed)))
    }

    /// Whether a change causes a notification.
    pub(crate) fn reports(&self, changed: &KeyChange<'_>) -> bool {
        let classes = self.classes(changed.db.bucket());
        let is_reportable = changed.key.is_some() && !changed.is_muted;
        is_reportable && classes.has_channel() && events(changed).iter().any(|(class, _)| classes.has(*class))
    }

    /// Calls `publish` with the channel and payload of each notification of a change.
    pub(crate) fn notify(&self, changed: &KeyChange<'_>, publish: impl Fn(&[u8], &[u8])) {
        let classes = self.classes(changed.db.bucket());
        let db = changed.db.number();
        let Some(key) = changed.key.filter(|_| classes.has_channel()) else { return };
        for (_, event) in events(changed).into_iter().filter(|(class, _)| classes.has(*class)) {
            if classes.has(b'K') {
                publish(&[format!("__keyspace@{db}__:").as_bytes(), key].concat(), event.as_bytes());
            }
            if classes.has(b'E') {
                publish(format!("__keyevent@{db}__:{event}").as_bytes(), key);
            }
        }
    }
}

/// The key that a keyspace notification is about. `None` for other messages.
pub(crate) fn notified_key([channel, payload]: [&[u8]; 2]) -> Option<&[u8]> {
    if channel.starts_with(b"__keyevent@") {
        return Some(payload);
    }
    channel.strip_prefix(b"__keyspace@")?.splitn(2, |byte| *byte == b':').nth(1)
}

fn bit(letter: u8) -> u32 {
    LETTERS.iter().position(|other| *other == letter).map_or(0, |index| 1 << index)
}

/// The event names for a change, each with its class.
fn events(changed: &KeyChange<'_>) -> Vec<(u8, &'static str)> {
    let command = match changed.cause {
        Cause::Expired if matches!(changed.event, KeyEvent::Remove { .. }) => "hexpired",
        Cause::Expired => return vec![(b'x', "expired")],
        Cause::Evicted => return vec![(b'e', "evicted")],
        Cause::Primary => return Vec::new(),
        Cause::Command("object" | "hash-keepttl") => return Vec::new(),
        Cause::Command(name)
            if name.starts_with("json.") && matches!(changed.event, KeyEvent::Splice | KeyEvent::Del) =>
        {
            return vec![(b'd', name)];
        }
        Cause::Command(name) => name,
    };
    let sorted_set = command.starts_with('z') || command.starts_with("bz") || command.starts_with("geo");
    let list = matches!(command, "linsert" | "lset" | "lrem" | "ltrim" | "sort")
        || ["push", "pop", "move"].iter().any(|part| command.contains(part))
            && !sorted_set
            && command != "spop"
            && command != "smove";
    let class = match command {
        _ if sorted_set => b'z',
        _ if list => b'l',
        _ if command.starts_with('h') => b'h',
        _ if matches!(command, "sadd" | "srem" | "spop" | "smove")
            || command.ends_with("store") && command.starts_with('s') =>
        {
            b's'
        }
        _ if command.starts_with('x') => b't',
        _ => b'$',
    };
    let mut events = match changed.event {
        KeyEvent::Put { expires } => {
            let name = match command {
                "incr" | "decr" | "incrby" | "decrby" | "mc.incr" => "incrby",
                "incrbyfloat" | "append" | "setrange" | "setbit" | "pfadd" => command,
                "rename" | "renamenx" => return vec![(b'g', "rename_to")],
                "copy" => return vec![(b'g', "copy_to")],
                "move" => return vec![(b'g', "move_to")],
                "restore" => return vec![(b'g', "restore")],
                "getex" | "expire" | "pexpire" => return vec![(b'g', "expire")],
                _ => "set",
            };
            let mut events = vec![(b'$', name)];
            if expires && name == "set" && command != "set-keepttl" {
                events.push((b'g', "expire"));
            }
            return events;
        }
        KeyEvent::Splice if command == "mc.set" => vec![(b'$', "append")],
        KeyEvent::Splice if command == "restore" => vec![(b'g', command)],
        KeyEvent::Splice => vec![(b'$', command)],
        KeyEvent::Del if matches!(command, "rename" | "renamenx") => return vec![(b'g', "rename_from")],
        KeyEvent::Del if command == "move" => return vec![(b'g', "move_from")],
        // These delete a key only by giving it an expiry in the past.
        KeyEvent::Del
            if matches!(command, "expire" | "expireat" | "pexpire" | "pexpireat" | "getex" | "set" | "msetex") =>
        {
            return vec![(b'x', "expired")];
        }
        KeyEvent::New => return vec![(b'n', "new")],
        KeyEvent::Miss => return vec![(b'm', "keymiss")],
        KeyEvent::Del if command == "ltrim" => vec![(b'l', command)],
        KeyEvent::Expire | KeyEvent::ExpireFields if command == "restore" => return Vec::new(),
        KeyEvent::Del if changed.is_deleted => return vec![(b'g', "del")],
        KeyEvent::Del | KeyEvent::Other => return Vec::new(),
        KeyEvent::Expire => vec![(b'g', "expire")],
        KeyEvent::Persist => vec![(b'g', "persist")],
        KeyEvent::ExpireFields => vec![(b'h', "hexpire")],
        KeyEvent::PersistFields => vec![(b'h', "hpersist")],
        KeyEvent::Replace => vec![(b'l', "lset")],
        KeyEvent::Trim => vec![(b't', "xtrim")],
        // Every read changes a consumer group's position, which is not an event.
        KeyEvent::StreamMetadata if command == "xsetid" || command.starts_with("xgroup-") => vec![(b't', command)],
        KeyEvent::StreamMetadata => return Vec::new(),
        KeyEvent::Add { .. } if command == "restore" => vec![(b'g', "restore")],
        KeyEvent::Add { .. } => vec![(
            class,
            match command {
                "lpushx" => "lpush",
                "rpushx" => "rpush",
                "hmset" | "hsetnx" | "hsetex" => "hset",
                "sort" => "sortstore",
                "zincrby" => "zincr",
                "smove" => "sadd",
                command => command,
            },
        )],
        KeyEvent::Remove { .. } => vec![(
            class,
            match command {
                "hgetdel" => "hdel",
                "smove" => "srem",
                command => command,
            },
        )],
    };
    if changed.is_deleted {
        events.push((b'g', "del"));
    }
    events
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_setting_is_shown_in_normalized_form() {
        for (given, shown) in [("", ""), ("KEA", "AKE"), ("Ex", "xE"), ("KEg$nmd", "g$dnKEm"), ("g", "g")] {
            assert_eq!(Classes::parse(given).unwrap().to_string(), shown, "{given}");
        }
        assert!(Classes::parse("Kq").is_none());
    }
}
