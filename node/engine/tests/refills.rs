//! Refill tokens, without connections: compares the engine with a model of the rules, and checks the tokens' memory
//! use.
use std::collections::BTreeSet;
use std::sync::Arc;

use crate::common::{NOW, always, engine, run, show, words};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use ringmaster_engine::{
    BlockingOutcome, Ctx, Engine, EngineConfig, Eviction, Import, Protocol, ReplyBuf, UnixMs, Waiter, lookup,
};
use ringmaster_ring::{BootId, Database, Position, RingEpoch, ShardEpoch, ShardId, Slot, SlotRange};

/// Key `n` of the model is `NAMES[n % 2]` in database `n / 2`. The two names share a lane, but not a slot.
const NAMES: [&str; 2] = ["b", "k716"];
const KEYS: usize = 4;
const TTL_S: u64 = 6;

const DELETIONS: [&str; 8] = [
    "DEL $",
    "UNLINK none $",
    "GETDEL $",
    "EXPIRE $ 0",
    "SET $ x PXAT 1",
    "GETEX $ PXAT 1",
    "SUNIONSTORE $ none",
    "BITOP OR $ none",
];
/// Writes whose conditions fail. They still invalidate tokens, because the writer has changed the backing database
/// anyway.
const FAILED_WRITES: [&str; 5] = [
    "DELIFEQ $ other",
    "DELEX $ IFEQ other",
    "SET $ x IFDEQ 0123456789abcdef",
    "SET $ x IFEQ other",
    "MSETEX 2 $ x none x XX",
];
const READS: [&str; 4] = ["GET $", "GETEX $", "TOUCH $", "TTL $"];

#[derive(Clone, Debug)]
enum Step {
    GetOrFill {
        hold_s: u64,
        below_s: u64,
        waits: bool,
    },
    /// Uses the token that was issued `back` tokens before the latest: on the token's own key, or on the step's key if
    /// `other_key`.
    Refill {
        back: usize,
        other_key: bool,
    },
    Set,
    SetIfPresent,
    ShortenTtl,
    Delete(&'static str),
    FailedWrite(&'static str),
    Read(&'static str),
    Rename,
    Flush,
    Swap,
    Evict,
    AdvanceClock {
        seconds: u64,
        runs_expiry: bool,
    },
    NewTenure,
    SlotLeaves,
    SlotReturns,
}

fn step() -> impl Strategy<Value = Step> {
    use Step::*;
    use proptest::sample::select;
    prop_oneof![
        12 => (0..4u64, 0..TTL_S, any::<bool>()).prop_map(|(hold_s, below_s, waits)| GetOrFill { hold_s, below_s, waits }),
        8 => (0..4usize, prop::bool::weighted(0.2)).prop_map(|(back, other_key)| Refill { back, other_key }),
        3 => (1..4u64, any::<bool>()).prop_map(|(seconds, runs_expiry)| AdvanceClock { seconds, runs_expiry }),
        2 => select(&DELETIONS[..]).prop_map(Delete),
        1 => select(&FAILED_WRITES[..]).prop_map(FailedWrite),
        1 => select(&READS[..]).prop_map(Read),
        6 => select(vec![Set, SetIfPresent, ShortenTtl, Rename, Flush, Swap, Evict, NewTenure, SlotLeaves, SlotReturns]),
    ]
}

#[derive(Default)]
struct ModelKey {
    /// The value, and the second at which it expires.
    value: Option<(usize, u64)>,
    valid_tokens: BTreeSet<String>,
    held_until_s: u64,
    /// The blocked requests, each with its FILL and BELOW arguments.
    waiting: Vec<(Arc<Waiter>, u64, u64)>,
}

struct World {
    engine: Engine,
    now_s: u64,
    keys: [ModelKey; KEYS],
    issued: Vec<(usize, String)>,
}

impl World {
    fn now(&self) -> UnixMs {
        UnixMs(NOW.0 + self.now_s * 1_000)
    }

    fn attempt(&self, key: usize, line: &str) -> Result<String, Arc<Waiter>> {
        let owned = words(&line.replace('$', NAMES[key % 2]));
        let args: Vec<&[u8]> = owned.iter().map(Vec::as_slice).collect();
        let spec = lookup(args[0]).unwrap();
        let db = Database::from_byte((key / 2) as u8);
        let mut reply = ReplyBuf::new(Protocol::Resp2);
        let waiter = Waiter::new(spec, &args, db, Protocol::Resp2, || {});
        let ctx = Ctx::new(self.now(), db, &always);
        match self.engine.execute_or_wait(spec, &args, &ctx, &mut reply, |_| Arc::clone(&waiter)) {
            BlockingOutcome::Done(_) => Ok(show(reply.as_bytes())),
            BlockingOutcome::Waiting { .. } => Err(waiter),
        }
    }

    fn run(&self, key: usize, line: &str) -> String {
        let reply = self.attempt(key, line).unwrap();
        assert!(!reply.contains("error"), "{line}: {reply}");
        reply
    }

    fn change(&mut self, key: usize, value: Option<(usize, u64)>) {
        let waiting = std::mem::take(&mut self.keys[key].waiting);
        self.keys[key] = ModelKey { value, waiting, ..ModelKey::default() };
    }

    fn write(&mut self, key: usize, line: &str, value: Option<(usize, u64)>) {
        self.run(key, line);
        self.change(key, value);
    }

    /// Checks the outcome of a `GETEX FILL` against the model.
    fn check(&mut self, key: usize, reply: Result<String, Arc<Waiter>>, hold_s: u64, below_s: u64, waits: bool) {
        let model = &mut self.keys[key];
        let now_s = self.now_s;
        let is_due = model.value.is_none_or(|(_, end_s)| end_s - now_s < below_s) && now_s >= model.held_until_s;
        if waits && !is_due && model.value.is_none() {
            return model.waiting.push((reply.unwrap_err(), hold_s, below_s));
        }
        let reply = reply.unwrap();
        let (value, token) = reply.trim_matches(['[', ']']).split_once(' ').unwrap();
        assert_eq!(value, model.value.map_or("(nil)".into(), |(value, _)| format!("\"{value}\"")));
        assert_eq!(token != "(nil)", is_due);
        if is_due {
            assert!(self.issued.iter().all(|(_, other)| other != token), "{token} twice");
            model.valid_tokens.insert(token.into());
            model.held_until_s = now_s + hold_s;
            self.issued.push((key, token.into()));
        }
    }

    fn perform(&mut self, number: usize, key: usize, step: &Step) {
        let before = self.keys.each_ref().map(|key| key.value);
        let new = Some((number, self.now_s + TTL_S));
        let set = format!("SET $ {number} EX {TTL_S}");
        match *step {
            Step::GetOrFill { hold_s, below_s, waits } => {
                let line = format!("GETEX $ FILL {hold_s} BELOW {below_s}{}", if waits { " WAIT 0" } else { "" });
                let end = self.engine.log().end();
                self.check(key, self.attempt(key, &line), hold_s, below_s, waits);
                assert_eq!(self.engine.log().end(), end, "a token needs no record");
            }
            Step::Refill { back, other_key } => {
                let Some((own, token)) = self.issued.iter().nth_back(back) else { return };
                let key = if other_key { key } else { *own };
                let is_valid = self.keys[key].valid_tokens.contains(token);
                assert_eq!(self.run(key, &format!("{set} IFTOKEN {token}")), if is_valid { "OK" } else { "(nil)" });
                if is_valid {
                    self.change(key, new);
                }
            }
            Step::Set => self.write(key, &set, new),
            Step::SetIfPresent => self.write(key, &format!("{set} XX"), before[key].and(new)),
            Step::ShortenTtl => self.write(key, "EXPIRE $ 2", before[key].map(|(value, _)| (value, self.now_s + 2))),
            Step::Delete(line) => self.write(key, line, None),
            Step::FailedWrite(line) => self.write(key, line, before[key]),
            Step::Read(line) => drop(self.run(key, line)),
            Step::Rename if before[key].is_none() => {}
            Step::Rename => {
                self.write(key, &format!("RENAME $ {}", NAMES[(key ^ 1) % 2]), None);
                self.change(key ^ 1, before[key]);
            }
            Step::Flush => {
                self.write(key, "FLUSHDB", None);
                self.change(key ^ 1, None);
            }
            Step::Swap => {
                self.run(key, "SWAPDB 0 1");
                (0..KEYS).for_each(|key| self.change(key, before[key ^ 2]));
            }
            Step::Evict => {
                self.engine.limits.set_memory_limit(1);
                while self.engine.lanes.key_count() > 0 {
                    self.engine.evict_cycle(self.now(), KEYS, &always);
                }
                self.engine.limits.set_memory_limit(0);
                self.keys.iter_mut().for_each(|key| key.value = None);
            }
            Step::AdvanceClock { seconds, runs_expiry } => {
                self.now_s += seconds;
                self.engine.expire_cycle(self.now(), if runs_expiry { 1_000 } else { 0 }, &always);
                self.keys.iter_mut().for_each(|key| key.value = key.value.filter(|(_, end_s)| *end_s > self.now_s));
            }
            Step::NewTenure => {
                self.engine.refills.begin_tenure(BootId(1), ShardEpoch(number as u64));
                (0..KEYS).for_each(|key| self.change(key, before[key]));
            }
            Step::SlotLeaves | Step::SlotReturns => {
                let slot = Slot::of_key(NAMES[key % 2].as_bytes());
                let ring = RingEpoch(0);
                if matches!(step, Step::SlotLeaves) {
                    self.engine.empty_slots(&[SlotRange { first: slot, last: slot }], ring, &always);
                } else {
                    // An import skips lanes without keys, except the lane in which it starts.
                    let slots = SlotRange { first: if key.is_multiple_of(2) { Slot::FIRST } else { slot }, last: slot };
                    let import = Import {
                        slots,
                        started_in: ring,
                        from: ShardId(1),
                        position: Position::default(),
                        slots_done: 0,
                        ring,
                    };
                    self.engine.begin_import(&import, &always).unwrap();
                }
                self.change(key, None);
                self.change(key ^ 2, None);
            }
        }
        // Waiters need a refill cycle only after these steps. Every other step serves them immediately.
        if matches!(
            step,
            Step::AdvanceClock { .. } | Step::Swap | Step::NewTenure | Step::SlotLeaves | Step::SlotReturns
        ) {
            self.engine.refill_cycle(self.now(), &always);
        }
        for key in 0..KEYS {
            for (waiter, hold_s, below_s) in std::mem::take(&mut self.keys[key].waiting) {
                let reply = waiter.take().map(|served| show(&served.reply)).ok_or(waiter);
                self.check(key, reply, hold_s, below_s, true);
            }
        }
        assert_eq!(
            self.engine.refills.counts().keys,
            self.keys.iter().filter(|key| !key.valid_tokens.is_empty()).count() as u64
        );
    }
}

#[test]
fn tokens_are_issued_and_accepted_exactly_as_in_the_model() {
    let config = Config { failure_persistence: None, ..Config::default() };
    let mut runner = TestRunner::new_with_rng(config, TestRng::from_seed(RngAlgorithm::ChaCha, &[24; 32]));
    let outcome = runner.run(&prop::collection::vec((0..KEYS, step()), 1..150), |steps| {
        let config = EngineConfig { cluster_mode: false, eviction: Eviction::AllKeysRandom, ..EngineConfig::default() };
        let mut world = World { engine: Engine::new(config), now_s: 0, keys: Default::default(), issued: Vec::new() };
        steps.iter().enumerate().for_each(|(number, (key, step))| world.perform(number, *key, step));
        Ok(())
    });
    outcome.unwrap();
}

fn token(engine: &Engine, key: &str) -> String {
    run(engine, &format!("GETEX {key} FILL 10")).split('"').nth(1).unwrap().into()
}

fn try_refill(engine: &Engine, key: &str, token: &str) -> bool {
    run(engine, &format!("SET {key} v IFTOKEN {token}")) == "OK"
}

#[test]
fn the_first_tokens_of_two_primaries_in_equal_epochs_differ() {
    let [(_, foreign), (second, own)] = [1, 2].map(|boot| {
        let engine = engine();
        engine.refills.begin_tenure(BootId(boot), ShardEpoch(1));
        let token = token(&engine, "k");
        (engine, token)
    });
    assert!(!try_refill(&second, "k", &foreign));
    assert!(try_refill(&second, "k", &own));
}

#[test]
fn tokens_stay_within_their_memory_limit_and_the_oldest_are_evicted_first() {
    const KEYS_MAX: u64 = 2_048;
    let engine = engine();
    engine.limits.set_memory_limit(KEYS_MAX * 160 * 64);
    let tagged: Vec<String> = (0..3_000).map(|number| token(&engine, &format!("{{a}}{number}"))).collect();
    let others = ["{b}1", "{b}2"].map(|key| (key, token(&engine, key)));
    assert!(others.iter().all(|(key, token)| try_refill(&engine, key, token)), "a full lane starves no other");
    assert!(!try_refill(&engine, "{a}1900", &tagged[1_900]));
    assert!(try_refill(&engine, "{a}2000", &tagged[2_000]), "one lane may take half of the room");
    for number in 0..10_000 {
        token(&engine, &format!("k{number}"));
        assert!(engine.refills.counts().keys <= KEYS_MAX);
    }
    engine.refill_cycle(UnixMs(NOW.0 + 610_000), &always);
    assert!(engine.refills.counts().keys > KEYS_MAX / 2);
    engine.refill_cycle(UnixMs(NOW.0 + 610_001), &always);
    assert_eq!(engine.refills.counts().keys, 0, "abandoned tokens go");
}

#[test]
fn invalid_requests_neither_issue_nor_invalidate_a_token() {
    let engine = engine();
    let token = token(&engine, "k");
    run(&engine, "RPUSH list a");
    for (line, error) in [
        ("GETEX x FILL", "syntax"),
        ("GETEX x WAIT 1", "syntax"),
        ("GETEX x FILL 1 FILL 1", "syntax"),
        ("GETEX x FILL 1 EX 1", "syntax"),
        ("GETEX x EX 1 FILL 1", "syntax"),
        ("GETEX x FILL -1", "take seconds"),
        ("GETEX x FILL 1 BELOW inf", "take seconds"),
        ("GETEX x FILL 1 WAIT soon", "timeout"),
        ("GETEX list FILL 1", "WRONGTYPE"),
        ("SET k v IFTOKEN", "syntax"),
        ("SET k v IFTOKEN None", "invalid refill token"),
        ("SET k v NX IFTOKEN $", "syntax"),
        ("SET k v IFTOKEN $ EX 0", "invalid expire"),
        ("MSETEX 1 k v IFTOKEN $", "syntax"),
    ] {
        let reply = run(&engine, &line.replace('$', &token));
        assert!(reply.starts_with("(error)") && reply.contains(error), "{line}: {reply}");
    }
    assert_eq!(engine.refills.counts().issued, 1);
    assert!(try_refill(&engine, "k", &token));
}
