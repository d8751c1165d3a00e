//! Refill tokens: after a cache miss, a client may store the value from its own database only if the key has not
//! changed since the miss.
//!
//! This file defines tokens and their lifetime; `keyspace::tokens` stores the valid ones. The rules:
//!
//! 1. A token belongs to one key and one *tenure*: the time for which this process is the primary in one epoch.
//! 2. A command that writes or deletes a key, or sets its expiry, voids the key's tokens, even if the key is absent.
//! 3. A new tenure voids all tokens, and a slot migration in either direction voids the slot's tokens. So tokens need
//!    not be replicated.
//! 4. Each caller gets a new token, and all tokens issued since the key's last change are valid.
//! 5. A key that expires or is evicted keeps its tokens, because neither means that the client's database has changed.
//! 6. A refill is refused if one of its tags was flushed after its token was issued.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use ringmaster_ring::{BootId, Database, ShardEpoch};

use super::{Ctx, Engine, Txn};
use crate::keyspace::{Key, LANE_COUNT, Seed, Tag, TokenCounts, Tokens};
use crate::permit::{Access, Permit};
use crate::slots::SlotState;
use crate::time::UnixMs;

/// A token counts as abandoned this long after its client's exclusive period to refill the key has ended.
const ABANDONED_MS: u64 = 10 * 60 * 1_000;

/// The token state that all lanes share.
pub struct Refills {
    seed: Seed,
    tenure: AtomicU64,
    keys: Arc<TokenCounts>,
    /// Whether any lane may have tokens, or requests that wait for a refill.
    pub(super) needs_cycle: AtomicBool,
    issued: AtomicU64,
    refused: AtomicU64,
}

impl Refills {
    pub(super) fn new(seed: Seed) -> Self {
        let (tenure, keys, needs_cycle, issued, refused) = Default::default();
        Self { seed, tenure, keys, needs_cycle, issued, refused }
    }

    /// Invalidates all refill tokens, because another primary may have changed their keys. Call it before this process
    /// serves as primary in an epoch. Waits for no lane.
    pub fn begin_tenure(&self, boot: BootId, epoch: ShardEpoch) {
        self.tenure.store(self.hash_words([boot.0, epoch.0]), Ordering::Release);
    }

    pub fn counts(&self) -> RefillCounts {
        let Refills { keys, issued, refused, seed: _, tenure: _, needs_cycle: _ } = self;
        RefillCounts {
            keys: keys.total() as u64,
            issued: issued.load(Ordering::Relaxed),
            refused: refused.load(Ordering::Relaxed),
        }
    }

    pub(super) fn tenure(&self) -> u64 {
        self.tenure.load(Ordering::Acquire)
    }

    pub(super) fn token(&self, key: &Key<'_>, number: u64) -> Token {
        let signature = self.hash_words([self.tenure(), key.hash, number]);
        Token { signature, masked: number ^ self.mask(signature) }
    }

    fn number_of(&self, token: Token) -> u64 {
        token.masked ^ self.mask(token.signature)
    }

    /// A hash that no client can learn. SCAN cursors reveal the hashes of keys, so it is computed for a database that
    /// has no keys.
    pub(super) fn mask(&self, word: u64) -> u64 {
        self.seed.hash_key(Database::ALL, &word.to_le_bytes())
    }

    fn hash_words<const N: usize>(&self, words: [u64; N]) -> u64 {
        self.seed.hash(words.map(u64::to_le_bytes).as_flattened())
    }

    pub(super) fn tokens_of_lane(&self, counter: Arc<AtomicU64>) -> Tokens {
        Tokens::counted_in(Arc::clone(&self.keys), counter)
    }
}

/// Refill statistics for INFO and the metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RefillCounts {
    /// How many keys have tokens now.
    pub keys: u64,
    /// How many tokens this process has issued.
    pub issued: u64,
    /// How many refills this process has refused.
    pub refused: u64,
}

/// A refill token. Its text begins with a letter, so that no client parses it as a number and rounds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Token {
    /// A hash of the primary's boot ID and epoch, the key, and the token's number.
    pub(super) signature: u64,
    /// The token's number, XORed with a mask derived from the signature. The number counts the tokens of all databases,
    /// which a bucket must not learn.
    masked: u64,
}

impl Token {
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let (signature, number) = std::str::from_utf8(text).ok()?.strip_prefix('t')?.split_at_checked(16)?;
        Some(Self {
            signature: u64::from_str_radix(signature, 16).ok()?,
            masked: u64::from_str_radix(number, 16).ok()?,
        })
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "t{:016x}{:016x}", self.signature, self.masked)
    }
}

impl Engine {
    /// Issues a token to the next blocked request for each key whose previous client did not refill it within its
    /// exclusive period. Also drops abandoned tokens. Call it often.
    pub fn refill_cycle(&self, now: UnixMs, permit: Permit<'_>) {
        if !self.refills.needs_cycle.swap(false, Ordering::Relaxed) {
            return;
        }
        let mut due = Vec::new();
        let mut needs_another = false;
        for number in 0..LANE_COUNT {
            let Ok(mut lane) = self.lanes.lock_unless_busy(number) else {
                needs_another = true;
                continue;
            };
            lane.tokens.enter(self.refills.tenure());
            lane.tokens.forget_before(UnixMs(now.0.saturating_sub(ABANDONED_MS)));
            needs_another |= !lane.tokens.is_empty();
            let awaited = lane.waiting.awaited_refills();
            due.extend(awaited.filter(|(db, key)| !lane.tokens.is_held(&Key::new(self.seed, *db, key), now)).cloned());
        }
        if needs_another || !due.is_empty() {
            self.refills.needs_cycle.store(true, Ordering::Relaxed);
        }
        // Requests that cannot be served now are found again by the next cycle.
        due.retain(|(db, key)| self.slots.of(db.slot_of(key)) == SlotState::Served);
        if !due.is_empty() && permit(Access::Write) {
            self.lock_and_serve(due, &Ctx::new(now, Database::ZERO, permit));
        }
    }
}

impl Txn<'_> {
    /// Issues a new token, unless another client is already refilling the key.
    pub(crate) fn issue_token(&mut self, key: &Key<'_>, held_until: UnixMs) -> Option<Token> {
        if self.is_refill_held(key) {
            return None;
        }
        let engine = self.engine;
        let number = self.tokens(key).issue(key, held_until, engine.limits.token_keys_max());
        self.has_issued_token = true;
        engine.refills.issued.fetch_add(1, Ordering::Relaxed);
        engine.refills.needs_cycle.store(true, Ordering::Relaxed);
        Some(engine.refills.token(key, number))
    }

    /// Whether a refill with this token may be stored. A refusal is counted.
    pub(crate) fn admit_refill(&mut self, key: &Key<'_>, token: Token) -> bool {
        let number = self.engine.refills.number_of(token);
        let is_valid = self.tokens(key).accepts(key, number) && token == self.engine.refills.token(key, number);
        if !is_valid {
            self.engine.refills.refused.fetch_add(1, Ordering::Relaxed);
        }
        is_valid
    }

    /// Like `admit_refill`, and also refuses the refill if one of `tags` was flushed after the token was issued.
    pub(crate) fn admit_tagged_refill(&mut self, key: &Key<'_>, token: Token, tags: &[Tag]) -> bool {
        if !self.admit_refill(key, token) {
            return false;
        }
        let is_void = self.engine.shared.flushed_tags.voids(self.engine.refills.number_of(token), key, tags);
        if is_void {
            self.engine.refills.refused.fetch_add(1, Ordering::Relaxed);
            // Invalidate the key's refill tokens, so that the next client can refill it at once instead of waiting for
            // this client's exclusive period to end.
            self.void_tokens(key);
        }
        !is_void
    }

    /// Invalidates the key's refill tokens. For a command that finds nothing to change, but would have changed the
    /// value that a pending refill is about to store. Real changes invalidate the tokens automatically.
    #[inline]
    pub(crate) fn void_tokens(&mut self, key: &Key<'_>) {
        self.lane_mut(key).void_tokens(key);
    }

    pub(crate) fn is_refill_held(&mut self, key: &Key<'_>) -> bool {
        let now = self.now;
        self.tokens(key).is_held(key, now)
    }

    pub(super) fn tokens(&mut self, key: &Key<'_>) -> &mut Tokens {
        let tenure = self.engine.refills.tenure();
        let tokens = &mut self.lane_mut(key).tokens;
        tokens.enter(tenure);
        tokens
    }
}
