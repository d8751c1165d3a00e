//! The DEBUG subcommands that read data: digests, a key's encoding, and a check that every value survives DUMP and
//! RESTORE.
//!
//! The digests match Valkey's, so a Ringmaster and a Valkey server with the same data return the same digest. The
//! algorithm is documented only by Valkey's code for `DEBUG DIGEST`.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use ringmaster_ring::Database;

use super::{Ctx, Engine, ExecOutcome, Lanes, UnreadableValue};
use crate::commands::CommandError;
use crate::keyspace::{DataType, Entry, Eviction, Key, Lane, LaneShared, Seed, Sha1Sum, Tokens, with_kind, with_value};
use crate::permit::Access;
use crate::rdb;
use crate::record::{Change, Effect, RecordWriter, effects};
use crate::resp::ReplyBuf;

const NO_SUCH_KEY: &str = "ERR no such key";
/// The size of a DUMP payload without the value.
const FOOTER_BYTES: usize = 11;

impl Sha1Sum {
    fn to_hex(self) -> String {
        hex::encode(self.0)
    }

    /// Adds an entry's type, value and expiry flag to the digest of its key.
    fn add_value(&mut self, entry: &Entry) {
        self.mix(&with_kind!(entry.value().kind(), Type => Type::VALKEY_NUMBER).to_be_bytes());
        with_value!(entry.value(), value => value.add_to_debug_digest(self), _ => {
            debug_assert!(false, "{entry:?} is summed up without its value");
        });
        if entry.expires_at().is_some() {
            self.add(b"!!expire!!");
        }
    }
}

impl Engine {
    /// `DEBUG DIGEST`: a point-in-time digest of all databases outside buckets.
    pub fn debug_digest(&self, ctx: &Ctx<'_>, reply: &mut ReplyBuf) -> ExecOutcome {
        let Ok(mut txn) = self.begin_unless_busy(Lanes::all(), ctx) else { return ExecOutcome::NotPermitted };
        if !(ctx.permit)(Access::Read) {
            return ExecOutcome::NotPermitted;
        }
        let mut databases: BTreeMap<u8, Sha1Sum> = BTreeMap::new();
        let mut is_unreadable = false;
        let visited = txn.visit_lanes(0, |number, lane| {
            for entry in
                lane.entries_with(Database::ZERO, self.slots.own_in(number)).filter(|entry| !entry.is_expired(ctx.now))
            {
                let mut sum = Sha1Sum::of(&[entry.key()]);
                is_unreadable = self.with_value(entry, |entry| sum.add_value(entry)).is_err();
                if is_unreadable {
                    return ControlFlow::Break(());
                }
                databases.entry(entry.db().number()).or_default().add(&sum.0);
            }
            ControlFlow::Continue(())
        });
        let mut all = Sha1Sum::default();
        for (db, sum) in databases {
            all.mix(&u32::from(db).to_be_bytes());
            all.combine(sum);
        }
        if visited.is_err() {
            return ExecOutcome::NotPermitted;
        }
        if is_unreadable {
            reply.error(&CommandError::Unreadable.to_string());
        } else {
            reply.simple(&all.to_hex());
        }
        self.finish(&mut txn)
    }

    /// `DEBUG DIGEST-VALUE key…`: the digest of each value, or zeros for an absent key.
    pub fn debug_digest_values(&self, keys: &[&[u8]], ctx: &Ctx<'_>, reply: &mut ReplyBuf) -> ExecOutcome {
        let Ok(mut txn) = self.begin_unless_busy(super::script::lanes_of_keys(ctx.db, keys), ctx) else {
            return ExecOutcome::NotPermitted;
        };
        if txn.holds_lanes() && !(ctx.permit)(Access::Read) {
            return ExecOutcome::NotPermitted;
        }
        reply.array(keys.len());
        for key in keys {
            let mut sum = Sha1Sum::default();
            match txn.peek(&txn.key(key)).map(|entry| self.with_value(entry, |entry| sum.add_value(entry))) {
                Some(Err(UnreadableValue)) => reply.error(&CommandError::Unreadable.to_string()),
                Some(Ok(())) | None => reply.simple(&sum.to_hex()),
            }
        }
        self.finish(&mut txn)
    }

    /// `DEBUG OBJECT key [FAST]`. With `fast`, the serialized length is omitted.
    pub fn debug_object(&self, key: &[u8], fast: bool, ctx: &Ctx<'_>, reply: &mut ReplyBuf) -> ExecOutcome {
        let Ok(mut txn) = self.begin_unless_busy(super::script::lanes_of_keys(ctx.db, &[key]), ctx) else {
            return ExecOutcome::NotPermitted;
        };
        if !(ctx.permit)(Access::Read) {
            return ExecOutcome::NotPermitted;
        }
        let describe = |entry: &Entry| {
            let value = entry.value();
            let length = match fast {
                true => String::new(),
                false => format!(" serializedlength:{}", rdb::dump(value).len().saturating_sub(FOOTER_BYTES)),
            };
            let encoding = value.encoding();
            let idle_s = entry.usage().idle_ms(self.limits.eviction().usage_kind(), ctx.now) / 1_000;
            // The value's address is useless to clients, so it is reported as 0.
            format!("Value at:0x0 refcount:1 encoding:{encoding}{length} lru:0 lru_seconds_idle:{idle_s}")
        };
        match txn.peek(&txn.key(key)).map(|entry| self.with_value(entry, describe)) {
            None => reply.error(NO_SUCH_KEY),
            Some(Ok(description)) => reply.simple(&description),
            Some(Err(UnreadableValue)) => reply.error(&CommandError::Unreadable.to_string()),
        }
        self.finish(&mut txn)
    }

    /// `DEBUG RELOAD`: serializes every value like DUMP, and restores it like RESTORE into a scratch lane. The data is
    /// not changed.
    pub fn debug_reload(&self, ctx: &Ctx<'_>, reply: &mut ReplyBuf) -> ExecOutcome {
        let Ok(mut txn) = self.begin_unless_busy(Lanes::None, ctx) else { return ExecOutcome::NotPermitted };
        let mut failed_key = None;
        let visited = txn.visit_lanes(0, |number, lane| {
            let mut scratch =
                Lane::new(self.seed, Eviction::NoEviction, number, Tokens::default(), &LaneShared::default());
            let mut entries = lane.entries_with(Database::ZERO, self.slots.own_in(number));
            let mut check = |entry| self.with_value(entry, |entry| round_trips(self.seed, entry, &mut scratch, ctx));
            failed_key = entries.find(|entry| check(entry) != Ok(true)).map(|e| e.key().to_vec());
            if failed_key.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        if visited.is_err() {
            return ExecOutcome::NotPermitted;
        }
        match failed_key {
            None => reply.ok(),
            Some(key) => {
                let key = String::from_utf8_lossy(&key).into_owned();
                reply.error(&format!("ERR the value of '{key}' is another one once it was written and read again"));
            }
        }
        self.finish(&mut txn)
    }
}

/// Whether a value is unchanged after DUMP and RESTORE.
fn round_trips(seed: Seed, entry: &Entry, scratch: &mut Lane, ctx: &Ctx<'_>) -> bool {
    let key = Key::new(seed, entry.db(), entry.key());
    let mut description = RecordWriter::default();
    let payload = rdb::dump(entry.value());
    let read = rdb::restore(&payload, usize::MAX, usize::MAX, &mut |change| {
        description.push(&Effect::Keyed { db: key.db, key: key.bytes, change });
    });
    let applied = effects(description.content()).all(|effect| match effect {
        Ok(Effect::Keyed { change, .. }) => scratch.apply(&key, &change, ctx.now).is_ok(),
        _ => false,
    });
    let same = scratch.entry(&key).is_some_and(|other| other.value().digest() == entry.value().digest());
    let removed = scratch.apply(&key, &Change::Del, ctx.now).is_ok();
    read.is_ok() && applied && same && removed
}
