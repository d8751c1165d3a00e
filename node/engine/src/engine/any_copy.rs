//! Decides which reads get the same answer from every copy that has the same log.
//!
//! Copies differ in their clocks, in the order of their hash tables, in how recently they saw a key used, and in refill
//! tokens, which only the primary has.

use ringmaster_ring::Slot;

use super::{Ctx, Engine, ExecOutcome, KeyLocation, Txn};
use crate::resp::ReplyBuf;
use crate::table::{CommandSpec, Flags, Handler, Keys};
use crate::time::UnixMs;

/// By how much the wall clocks of two copies may differ. Only the primary decides whether a key that expires sooner
/// than this still exists.
const CLOCK_SKEW_MS_MAX: u64 = 500;

impl CommandSpec {
    /// Whether any copy may try to answer a request with [`Engine::read_at_any_copy`].
    #[inline]
    #[must_use]
    pub fn suits_any_copy(&self, args: &[&[u8]]) -> bool {
        let is_plain_read = matches!(self.handler, Handler::Data(_))
            && self.flags.has(Flags::READONLY)
            && !self.flags.has(Flags::BLOCKING)
            && !self.flags.has(Flags::CONTAINER)
            && self.keys != Keys::None;
        is_plain_read
            && match self.name {
                "mc.get" => args.get(2).is_some_and(|line| line.starts_with(b"get") || line.starts_with(b"mg")),
                // These show the clock.
                "ttl" | "pttl" | "httl" | "hpttl" | "xpending" => false,
                // Cursors belong to one copy, and clients pair the results of HKEYS and HVALS by their order.
                "hscan" | "sscan" | "zscan" | "hkeys" | "hvals" => false,
                // The first may store its result, and the second may read keys that it does not name.
                "pfcount" | "sort_ro" => false,
                _ => true,
            }
    }
}

impl Engine {
    /// Like [`Self::execute_at`], for a read that [suits any copy](CommandSpec::suits_any_copy). Returns
    /// [`ExecOutcome::NotPermitted`] if another copy might answer differently, or if the read may take long.
    pub fn read_at_any_copy(
        &self,
        slot: Option<Slot>,
        first_key: Option<KeyLocation>,
        spec: &CommandSpec,
        args: &[&[u8]],
        ctx: &Ctx<'_>,
        reply: &mut ReplyBuf,
    ) -> ExecOutcome {
        self.execute_if(slot, first_key, (spec, args), ctx, reply, |txn| {
            // All memcached reads but the plain `get` may show a CAS value or hand out a refill token.
            let shows_marks = spec.name == "mc.get" && args.get(2).is_some_and(|line| *line != b"get");
            let is_same = |key| txn.is_same_at_all_copies(key, shows_marks);
            let are_same = match args {
                [_, key, ..] if matches!(spec.keys, Keys::FIRST) => is_same(key),
                _ => spec.keys_of(args).is_ok_and(|mut keys| keys.all(is_same)),
            };
            are_same && !txn.is_slow_read(spec, args)
        })
    }
}

impl Txn<'_> {
    #[inline]
    fn is_same_at_all_copies(&self, name: &[u8], shows_marks: bool) -> bool {
        let key = self.key(name);
        let soon = UnixMs(self.now.0.saturating_add(CLOCK_SKEW_MS_MAX));
        let lane = self.lane(&key);
        if !shows_marks && !lane.may_have_expired(soon) {
            return true;
        }
        lane.entry(&key).is_none_or(|entry| {
            let expires = entry.is_expired(soon) || entry.next_field_expiry().is_some_and(|at| at <= soon);
            // The primary keeps the CAS value of a string that no memcached client wrote, and the token of a stale one.
            let needs_tokens = || {
                let marks = entry.extension().marks;
                marks.cas == 0 || marks.bits != 0
            };
            !(expires || shows_marks && needs_tokens())
        })
    }
}
