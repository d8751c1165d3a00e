//! Checks that at each released feature level, [`Ring::apply`] gives the same results as that release did, bugs
//! included. Members of a released version may vote in the same ring as members of this version.
//!
//! `golden/level-N.txt` holds the results of random commands, many of them stale or absurd, from the release that
//! introduced level N. It has one line per seed, and for each command the digest of the resulting ring (`=`) or
//! rejection (`!`).
//!
//! When the next level is released, add it to [`RELEASED`] and generate its file right away. The release itself must
//! generate the file: check out that release, copy this file to its `ring/tests`, and run
//! `WRITE_GOLDEN=1 cargo test -p ringmaster-ring released_level`. This file compiles there because it uses only JSON,
//! and no field of a Rust type. Up to 0.3.0, write 1 for `SEARCH_DIVISOR`. If the command generator changes, every file must be regenerated.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use ringmaster_ring::{Command, Formation, Rejection, Ring};
use serde_json::{Value, from_value, json, to_value};

/// The highest feature level of each release.
const RELEASED: [u64; 5] = [1, 9, 13, 14, 15];
const SEEDS: u64 = 50;
const STEPS: usize = 120;

/// SplitMix64.
struct Rng(u64);

impl Rng {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    fn below(&mut self, n: u64) -> u64 {
        self.next() % n.max(1)
    }

    /// True with probability 1/`n`.
    fn once_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    fn one_of<const N: usize>(&mut self, texts: [&'static str; N]) -> &'static str {
        texts[self.below(N as u64) as usize]
    }
}

/// A random process announcement. It includes fields of later feature levels, which the released version drops when
/// parsing.
fn presence(rng: &mut Rng, member: u64, boot: u64, level: u64) -> Value {
    json!({
        "boot": format!("{boot:x}"),
        "voter": format!("{:x}", member + 1),
        "address": {"host": format!("10.0.0.{member}"), "clientPort": 1 + rng.below(2), "peerPort": 2, "httpPort": 3},
        "featureLevel": level,
        "pod": format!("pod-{member}-{boot}"),
    })
}

fn settings(rng: &mut Rng, lease_ms: u64) -> Value {
    json!({
        "copies": if rng.once_in(9) { 0 } else { 1 + rng.below(3) },
        "minInSync": if rng.once_in(9) { rng.below(5) } else { 1 },
        "acks": rng.one_of(["inSync", "primary"]),
        "onDataLoss": rng.one_of(["Wait", "StartEmpty"]),
        "leaseMs": if rng.once_in(9) { lease_ms + 1 } else { lease_ms },
        "failoverAfterMs": if rng.once_in(9) { 0 } else { 500 },
        "copyLagMsMax": 1_000,
        "copyFreshMs": 1_000,
        "lingerS": rng.below(60),
        "memoryBytesMax": rng.once_in(2).then_some(1 << 30),
        "ofALaterLevel": rng.below(5),
    })
}

fn formation(rng: &mut Rng, level: u64) -> Value {
    let shards = 1 + rng.below(2);
    let founders = shards * (1 + rng.below(3)) + rng.below(2);
    let mut members = BTreeMap::new();
    for member in 0..founders {
        // A founding member beyond those that the shards need is a witness, and has no shard.
        let shard = if member / shards < founders / shards { Some(member % shards) } else { None };
        let shard = if rng.once_in(40) { Some(7) } else { shard };
        let supported = level + rng.below(2) * member;
        let presence = presence(rng, member, 1, supported);
        let placement = json!({"zone": format!("zone-{}", member % 3), "node": ""});
        members.insert(
            member.to_string(),
            json!({"shard": shard, "template": "t", "placement": placement, "presence": presence}),
        );
    }
    let end = if rng.once_in(20) { 16_000 } else { 16_383 };
    let ranges = match shards {
        1 => json!({"0": [{"first": 0, "last": end}]}),
        _ => json!({"0": [{"first": 0, "last": 8_191}], "1": [{"first": 8_192, "last": end}]}),
    };
    json!({
        "cluster": "7",
        "generation": 1,
        "settings": settings(rng, 400),
        "members": members,
        "shards": ranges,
        "nextSerial": if rng.once_in(20) { founders - 1 } else { founders },
    })
}

/// A random member, which may not exist, usually with the boot ID that it announced.
fn holder(rng: &mut Rng, ring: &Value) -> Value {
    let member = rng.below(ring["nextSerial"].as_u64().unwrap() + 1);
    let known = ring["members"][member.to_string()]["present"]["boot"].as_str().unwrap_or("1");
    let boot = if rng.once_in(7) { format!("{:x}", rng.below(5)) } else { known.to_owned() };
    json!({"member": member, "boot": boot})
}

fn number(rng: &mut Rng, now: &Value) -> u64 {
    let now = now.as_u64().unwrap_or(1);
    if rng.once_in(7) { now.saturating_sub(rng.below(3)) } else { now }
}

fn command(rng: &mut Rng, ring: &Value, level: u64) -> Value {
    let process = holder(rng, ring);
    let id = process["member"].as_u64().unwrap();
    let member = &ring["members"][id.to_string()];
    let if_version = number(rng, &member["version"]);
    match rng.below(24) {
        0..=2 => json!({"reserveMember": {
            "ifNextSerial": number(rng, &ring["nextSerial"]),
            "shard": (!rng.once_in(9)).then(|| rng.below(3)),
            "template": "t2",
            "replaces": rng.once_in(2).then_some(id),
            "reason": rng.one_of(["NodeCordoned", "Terminating", "Outdated", "Lost", "Misplaced"]),
        }}),
        3 => json!({"place": {"member": id, "placement": {"zone": rng.one_of(["a", "b"]), "node": "n"}}}),
        4..=6 => {
            let boot = 1 + rng.below(9);
            let supported = if rng.once_in(9) { level - 1 } else { level + rng.below(3) };
            let presence = presence(rng, id, boot, supported);
            json!({"announce": {"member": id, "ifVersion": if_version, "presence": presence}})
        }
        7 => json!({"leave": process}),
        8 => json!({"stay": process}),
        9 | 10 => json!({"retire": {"member": id, "ifVersion": if_version}}),
        11 => json!({"forget": {"member": id, "ifVersion": if_version}}),
        12 => json!({"gone": process}),
        13 => {
            let settings = settings(rng, ring["settings"]["leaseMs"].as_u64().unwrap());
            json!({"configure": {"ifVersion": number(rng, &ring["settingsVersion"]), "settings": settings}})
        }
        14 => json!({"raiseFeatureLevel": {"to": level + rng.below(4) - 1}}),
        15 if rng.once_in(3) => json!({"form": formation(rng, level)}),
        _ => {
            // Usually the member's own shard.
            let shard = member["shard"].as_u64().filter(|_| !rng.once_in(9)).unwrap_or_else(|| rng.below(3));
            let now = &ring["shards"][shard.to_string()];
            let change = match rng.below(10) {
                0..=2 => json!({"add": process}),
                3 => json!({"remove": process}),
                4 | 5 => json!({"handover": {"to": process}}),
                6 => {
                    json!({"handoverDone": {"start": {"epoch": now["epoch"].as_u64().unwrap_or(1), "seq": rng.below(9)}}})
                }
                7 => json!({"failover": {"to": process, "dropFormer": rng.once_in(2)}}),
                8 => json!({"startEmpty": {"on": process}}),
                _ => json!({"recover": {"on": process, "position": {"epoch": 1, "seq": rng.below(9)}}}),
            };
            let if_epoch = number(rng, &now["epoch"]);
            let if_version = number(rng, &now["version"]);
            json!({"shard": {"shard": shard, "ifEpoch": if_epoch, "ifVersion": if_version, "change": change}})
        }
    }
}

/// Picks a random subset of the announced members as voters.
fn voters(rng: &mut Rng, ring: &Value) -> Value {
    let members = ring["members"].as_object().unwrap().values();
    members
        .filter(|_| rng.once_in(2))
        .map(|member| member["present"]["voter"].clone())
        .filter(Value::is_string)
        .collect()
}

/// One input, and its result.
struct Step {
    done: Value,
    outcome: Result<Ring, Rejection>,
}

impl Step {
    /// 32 bits of the 64-bit FNV-1a hash of the JSON, with its keys in order.
    fn digest(&self) -> String {
        let (sign, json) = match &self.outcome {
            Ok(ring) => ('=', to_value(ring).unwrap()),
            Err(rejection) => ('!', to_value(rejection).unwrap()),
        };
        let hash = json
            .to_string()
            .bytes()
            .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3));
        format!("{sign}{:08x}", hash >> 32)
    }
}

/// Forms a ring at `level` and applies random commands. A step that raises the level is recorded, but its ring is
/// discarded.
fn run(level: u64, seed: u64) -> Vec<Step> {
    let mut rng = Rng(seed);
    let mut ring: Option<Ring> = None;
    let mut steps = Vec::new();
    for _ in 0..STEPS {
        let (done, outcome) = match &ring {
            None => {
                let formation = formation(&mut rng, level);
                let outcome = Ring::form(&from_value::<Formation>(formation.clone()).unwrap());
                (formation, outcome)
            }
            Some(ring) => {
                let json = to_value(ring).unwrap();
                if rng.once_in(12) {
                    let voters = voters(&mut rng, &json);
                    (voters.clone(), Ok(ring.with_voters(from_value(voters).unwrap())))
                } else {
                    let command = command(&mut rng, &json, level);
                    let outcome = ring.apply(&from_value::<Command>(command.clone()).unwrap());
                    (command, outcome)
                }
            }
        };
        if let Ok(next) = &outcome
            && to_value(next).unwrap()["featureLevel"] == level
        {
            ring = Some(next.clone());
        }
        steps.push(Step { done, outcome });
    }
    steps
}

/// The name of a JSON variant.
fn name(variant: &Value) -> String {
    let name = variant.as_str().or_else(|| variant.as_object()?.keys().next().map(String::as_str));
    name.unwrap_or_default().to_owned()
}

#[test]
fn at_a_released_level_commands_have_the_same_results_as_in_that_release() {
    for level in RELEASED {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/golden/level-{level}.txt"));
        if std::env::var_os("WRITE_GOLDEN").is_some() {
            let digests = |seed| run(level, seed).iter().map(Step::digest).collect::<Vec<_>>().join(" ");
            std::fs::write(&path, (0..SEEDS).map(|seed| digests(seed) + "\n").collect::<String>()).unwrap();
        }
        let golden = std::fs::read_to_string(&path).unwrap();
        assert_eq!(golden.lines().count() as u64, SEEDS);
        for (seed, line) in golden.lines().enumerate().step_by(crate::SEARCH_DIVISOR as usize) {
            for (nth, (step, then)) in run(level, seed as u64).iter().zip(line.split(' ')).enumerate() {
                let Step { done, outcome } = step;
                let outcome = outcome.as_ref().map(|_| "it is applied");
                assert_eq!(
                    step.digest(),
                    then,
                    "level {level}, seed {seed}, step {nth}: {done} now leads to {outcome:?}"
                );
            }
        }
    }
}

#[test]
fn the_random_commands_meet_every_rule_of_the_first_level() {
    let mut taken = BTreeSet::new();
    let mut refused = BTreeMap::<String, u32>::new();
    for Step { done, outcome } in (0..SEEDS).flat_map(|seed| run(1, seed)) {
        match outcome {
            Ok(_) if done["shard"].is_object() => drop(taken.insert(name(&done["shard"]["change"]))),
            Ok(_) => drop(taken.insert(name(&done))),
            Err(rejection) => *refused.entry(name(&to_value(rejection).unwrap())).or_default() += 1,
        }
    }
    for command in [
        "reserveMember",
        "place",
        "announce",
        "leave",
        "stay",
        "retire",
        "forget",
        "gone",
        "configure",
        "raiseFeatureLevel",
        "add",
        "remove",
        "handover",
        "handoverDone",
        "failover",
        "startEmpty",
        "recover",
    ] {
        assert!(taken.contains(command), "{command} was never applied: {taken:?}");
    }
    for rejection in [
        "alreadyFormed",
        "badFormation",
        "unknownMember",
        "unknownShard",
        "retired",
        "notRetired",
        "staleVersion",
        "staleEpoch",
        "staleBoot",
        "staleSerial",
        "notOfShard",
        "notInSync",
        "lastLiving",
        "inSyncUnderOtherBoot",
        "isPrimary",
        "inHandover",
        "handoverPending",
        "noHandover",
        "isVoter",
        "tooFewCopies",
        "copyMayExist",
        "badSettings",
        "featureUnsupported",
        "alreadyReplaced",
    ] {
        assert!(refused.contains_key(rejection), "nothing was refused as {rejection}: {refused:?}");
    }
}
