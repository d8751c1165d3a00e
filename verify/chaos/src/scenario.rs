//! Generates a round's spec and events from its seed, and derives which evictions and errors clients may observe.

use std::fmt;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};

use crate::events::Event;

pub const NAME: &str = "chaos";
pub const ALTERED_KEY: &str = "altered";
pub const PAUSE_MAX: Duration = Duration::from_millis(PAUSE_MS_MAX);
const PAUSE_MS_MAX: u64 = 2_500;
const API_VERSION: &str = "cache.ringmaster.dev/v1alpha1";
const MEMORY_BYTES: usize = 48 << 20;
const TIER_BYTES: usize = 64 << 20;
const SHARDS_MAX: usize = 3;
const EVENTS: usize = 6;
/// How many events a round of crashes has. Each fifth is a pause, and the others are kills.
const CRASHES: usize = 25;
/// Name, placement and quota. Each shard's share of a quota holds the data of all workloads but the filler.
const BUCKETS: [(&str, &str, usize); 2] = [("spread", "Spread", 24 << 20), ("single", "OneShard", 12 << 20)];
const POLICIES: [&str; 10] = [
    "noeviction",
    "allkeys-lru",
    "allkeys-lfu",
    "allkeys-s3fifo",
    "allkeys-density",
    "allkeys-random",
    "volatile-lru",
    "volatile-lfu",
    "volatile-random",
    "volatile-ttl",
];

pub struct Scenario {
    pub seed: u64,
    pub cluster_mode: bool,
    pub shards: usize,
    pub copies: usize,
    pub has_tls: bool,
    /// Whether every string is compressed, with a new dictionary every few seconds.
    pub compresses: bool,
    /// Whether most clients connect through sidecars, and whether members then move their connections all the time.
    pub has_sidecars: bool,
    pub moves_connections: bool,
    /// Whether the round only kills and pauses members, which clients with one request at a time must not notice.
    pub only_crashes: bool,
    /// Whether the round corrupts the value of [`ALTERED_KEY`] on one copy.
    pub alters_a_copy: bool,
    /// Whether the round ends with the loss of a shard's last in-sync copy, under `onDataLoss: ResumeStale`.
    pub loses_last_copy: bool,
    /// The shard count of a second cluster, which follows this one during the round and takes over at its end.
    pub successor_shards: Option<usize>,
    /// The ordinary databases first, then the buckets.
    pub tenants: Vec<Tenant>,
    /// Each event with the pause that precedes it.
    pub events: Vec<(Duration, Event)>,
    threads: usize,
    policy: &'static str,
    /// `storage.sync`, if the cluster has storage.
    sync: Option<&'static str>,
    has_tier: bool,
    buckets: Vec<Value>,
}

/// A user with keys of its own. Its password is its name.
#[derive(Clone, Copy, Debug)]
pub struct Tenant {
    pub name: &'static str,
    /// How much data the tenant can hold, if the round fills it.
    pub full_at_bytes: Option<usize>,
    pub may_get_oom: bool,
    eviction: Eviction,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Eviction {
    Never,
    KeysWithTtl,
    AllKeys,
}

impl Tenant {
    pub fn is_bucket(&self) -> bool {
        BUCKETS.iter().any(|(name, ..)| *name == self.name)
    }

    pub fn may_evict_any_key(&self) -> bool {
        self.eviction == Eviction::AllKeys
    }

    pub fn may_evict_keys_with_ttl(&self) -> bool {
        self.eviction != Eviction::Never
    }

    pub fn may_evict(&self, has_ttl: bool) -> bool {
        if has_ttl { self.may_evict_keys_with_ttl() } else { self.may_evict_any_key() }
    }
}

pub fn pick<T: Copy>(rng: &mut impl Rng, choices: &[T]) -> T {
    choices[rng.gen_range(0..choices.len())]
}

impl Scenario {
    pub fn generate(seed: u64, must_compress: bool, must_move: bool) -> Self {
        let rng = &mut StdRng::seed_from_u64(seed);
        let cluster_mode = rng.gen_ratio(3, 4);
        let sync = pick(rng, &[None, None, Some("everySecond"), Some("always"), Some("always")]);
        let mut scenario = Self {
            seed,
            cluster_mode,
            shards: if cluster_mode { pick(rng, &[1, 1, 2, 2, SHARDS_MAX]) } else { 1 },
            copies: pick(rng, &[1, 2, 2, 2, 2, 3]),
            has_tls: rng.gen_ratio(1, 4),
            threads: pick(rng, &[1, 1, 2, 4]),
            policy: pick(rng, &POLICIES),
            sync,
            has_tier: sync.is_some() && rng.gen_ratio(1, 3),
            compresses: false,
            has_sidecars: false,
            moves_connections: false,
            only_crashes: false,
            alters_a_copy: false,
            loses_last_copy: false,
            successor_shards: None,
            tenants: Vec::new(),
            events: Vec::new(),
            buckets: Vec::new(),
        };
        scenario.generate_tenants(rng);
        scenario.generate_events(rng);
        scenario.alters_a_copy = scenario.copies > 1 && !scenario.tenants[0].may_evict_any_key() && rng.gen_ratio(1, 3);
        let can_migrate = !scenario.has_tls && scenario.tenants[0].full_at_bytes.is_none();
        scenario.successor_shards = (can_migrate && rng.r#gen()).then(|| rng.gen_range(1..=SHARDS_MAX));
        scenario.compresses = rng.gen_ratio(1, 3) || must_compress;
        if scenario.compresses {
            let at = rng.gen_range(1..EVENTS);
            scenario.events.insert(at + 1, (Duration::ZERO, Event::Compression { is_on: true }));
            scenario.events.insert(at, (Duration::ZERO, Event::Compression { is_on: false }));
        }
        if rng.r#gen() {
            // The playground refuses to scale an invalid spec, so the typo follows the last such event.
            let scaled = scenario.events.iter().rposition(|(_, event)| matches!(event, Event::Scale { .. }));
            scenario
                .events
                .insert(scaled.map_or(0, |at| at + 1), (Duration::from_millis(500), Event::Typo { is_on: true }));
            scenario.events.push((Duration::from_secs(2), Event::Typo { is_on: false }));
        }
        // With storage, the shard would recover from the primary's disk. After a migration, it accepts no writes.
        scenario.loses_last_copy = scenario.copies == 2
            && sync.is_none()
            && scenario.successor_shards.is_none()
            && scenario.tenants[0].full_at_bytes.is_none();
        scenario.has_sidecars = rng.gen_ratio(1, 2) || must_move;
        scenario.moves_connections = scenario.has_sidecars && rng.r#gen() || must_move;
        scenario
    }

    /// A round in which sidecars must hide every fault. Two copies are in sync before each, and no tenant is full.
    pub fn of_crashes(seed: u64) -> Self {
        let rng = &mut StdRng::seed_from_u64(!seed);
        let general = Self::generate(seed, false, false);
        let with_room =
            |it: &Tenant| Tenant { full_at_bytes: None, may_get_oom: false, eviction: Eviction::Never, ..*it };
        let events = (0..CRASHES).flat_map(|number| {
            let target = rng.gen_range(0..60);
            let duration = Duration::from_millis(rng.gen_range(PAUSE_MS_MAX / 2..PAUSE_MS_MAX));
            let fault = if number % 5 == 4 { Event::Pause { target, duration } } else { Event::Kill { target } };
            [(Duration::from_millis(300), Event::Settle), (Duration::from_millis(rng.gen_range(0..300)), fault)]
        });
        Self {
            copies: 2,
            // More rounds have one server than elsewhere, because its pinned connections take their own path in a crash.
            cluster_mode: general.cluster_mode && (general.shards > 1 || seed.is_multiple_of(2)),
            has_sidecars: true,
            moves_connections: false,
            only_crashes: true,
            alters_a_copy: false,
            loses_last_copy: false,
            successor_shards: None,
            tenants: general.tenants.iter().map(with_room).collect(),
            events: events.collect(),
            ..general
        }
    }

    fn generate_tenants(&mut self, rng: &mut StdRng) {
        let is_full: bool = rng.r#gen();
        let eviction = match self.policy.split_once('-') {
            Some(("allkeys", _)) if is_full => Eviction::AllKeys,
            Some(_) if is_full => Eviction::KeysWithTtl,
            _ => Eviction::Never,
        };
        // Ordinary keys that cannot be evicted block the writes of buckets too.
        let may_get_oom = is_full && eviction != Eviction::AllKeys;
        let capacity = self.shards * (MEMORY_BYTES + if self.has_tier { TIER_BYTES } else { 0 });
        let full_at_bytes = is_full.then_some(capacity);
        self.tenants.push(Tenant { name: "default", full_at_bytes, may_get_oom, eviction });
        for (name, placement, quota) in BUCKETS {
            let exists: bool = rng.gen_ratio(2, 3);
            let is_full: bool = rng.r#gen();
            let rejects: bool = rng.r#gen();
            if !exists {
                continue;
            }
            self.tenants.push(Tenant {
                name,
                full_at_bytes: is_full.then_some(quota),
                may_get_oom: may_get_oom || is_full && rejects,
                eviction: if is_full && !rejects { Eviction::AllKeys } else { Eviction::Never },
            });
            let mut spec = json!({"cluster": NAME, "placement": placement, "memory": quota});
            if rejects != self.is_store() {
                spec["whenFull"] = json!(if rejects { "Reject" } else { "Evict" });
            }
            self.buckets.push(resource("CacheBucket", name, spec));
        }
    }

    /// Generates only events that the spec guarantees to survive without losing an acknowledged write.
    fn generate_events(&mut self, rng: &mut StdRng) {
        let mut shards = self.shards;
        while self.events.len() < EVENTS {
            let target = rng.gen_range(0..60);
            let new_shards = rng.gen_range(1..=SHARDS_MAX);
            let has_room = new_shards > shards || !self.tenants[0].may_get_oom;
            let event = match rng.gen_range(0..22) {
                0..4 => Event::Cordon { target },
                4..9 if self.cluster_mode && new_shards != shards && has_room => {
                    shards = new_shards;
                    Event::Scale { shards }
                }
                9..13 if self.copies > 1 || self.is_durable() => Event::Kill { target },
                13..17 => Event::Pause { target, duration: Duration::from_millis(rng.gen_range(100..PAUSE_MS_MAX)) },
                17..19 if self.is_durable() => Event::PowerCut,
                19..22 if self.copies > 1 => {
                    Event::CutOff { target, duration: Duration::from_millis(rng.gen_range(100..PAUSE_MS_MAX)) }
                }
                _ => continue,
            };
            self.events.push((Duration::from_millis(rng.gen_range(200..3_500)), event));
        }
    }

    /// Whether acknowledged writes survive the loss of all processes.
    pub fn is_durable(&self) -> bool {
        self.sync == Some("always")
    }

    /// Whether the policy tracks idle times, and no member replays its log, which resets them.
    pub fn keeps_idle_times(&self) -> bool {
        !self.policy.ends_with("lfu") && !self.policy.ends_with("s3fifo") && self.sync.is_none()
    }

    pub fn moves_slots(&self) -> bool {
        self.events.iter().any(|(_, event)| matches!(event, Event::Scale { .. }))
    }

    pub fn has_storage(&self) -> bool {
        self.sync.is_some()
    }

    /// Whether the policy gives the cluster the defaults that keep data.
    fn is_store(&self) -> bool {
        !self.policy.starts_with("allkeys")
    }

    /// The resource, which names a setting only where the scenario differs from its default.
    pub fn cluster(&self) -> Value {
        let mut spec = json!({
            "shards": self.shards,
            "copies": self.copies,
            "clusterMode": self.cluster_mode,
            "threads": self.threads,
            "memory": {"max": MEMORY_BYTES, "policy": self.policy},
            "memcached": true,
            "sentinel": {"name": NAME},
            "maintenance": {"lingerSeconds": 2},
        });
        if let Some(sync) = self.sync {
            spec["storage"] = json!({"sync": sync});
        } else if self.is_store() {
            spec["storage"] = json!({"type": "Memory"});
        }
        if self.loses_last_copy && !self.is_store() {
            spec["consistency"] = json!({"onDataLoss": "ResumeStale"});
        }
        if self.has_tier {
            spec["storage"]["tier"] = json!({"size": TIER_BYTES});
        }
        if self.compresses {
            spec["memory"]["compression"] = json!("Zstd");
        }
        if self.seed % 2 == 1 {
            spec["config"] = json!({"denied-commands": "flushall"});
        }
        if self.has_tls {
            spec["tls"] = json!({"secretName": "tls"});
        }
        resource("CacheCluster", NAME, spec)
    }

    /// The cluster, its buckets and their Secrets. The certificate and its key are in PEM.
    pub fn manifest(&self, certificate: &str, key: &str) -> String {
        let mut documents = vec![self.cluster(), secret("tls", json!({"tls.crt": certificate, "tls.key": key}))];
        for Tenant { name, .. } in &self.tenants {
            // The operator generates a password only if its Secret is missing.
            let secret_name = if *name == "default" { &format!("{NAME}-password") } else { *name };
            documents.push(secret(secret_name, json!({"password": name})));
        }
        documents.iter().chain(&self.buckets).map(Value::to_string).collect::<Vec<_>>().join("\n---\n")
    }
}

/// The manifest of a cluster that migrates from the cluster under test at `port`, and of the Secret for that source.
pub fn successor_manifest(source: &Scenario, shards: usize, port: u16) -> String {
    let spec = json!({
        "memory": {"policy": source.policy},
        "storage": source.sync.map_or(json!({"type": "Memory"}), |sync| json!({"type": "Volume", "sync": sync})),
        "shards": shards,
        "copies": 1,
        "clusterMode": shards > 1,
        "auth": {"generatePassword": false},
        "follow": {"url": format!("redis://127.0.0.1:{port}"), "secretName": "source"},
    });
    format!(
        "{}\n---\n{}",
        resource("CacheCluster", "successor", spec),
        secret("source", json!({"password": "default"}))
    )
}

fn secret(name: &str, data: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": data})
}

pub fn resource(kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": API_VERSION, "kind": kind, "metadata": {"name": name}, "spec": spec})
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { shards, copies, threads, policy, .. } = self;
        write!(f, "{shards} × {copies}, threads {threads}, {policy}")?;
        let options = [
            (!self.cluster_mode, "one server"),
            (self.has_tls, "TLS"),
            (self.has_tier, "tier"),
            (self.compresses, "compression"),
            (self.has_sidecars, "sidecars"),
            (self.moves_connections, "constant moves"),
            (self.only_crashes, "only crashes"),
            (self.alters_a_copy, "altered copy"),
            (self.loses_last_copy, "last copy lost"),
            (self.successor_shards.is_some(), "migration"),
        ];
        for option in options.into_iter().filter_map(|(is_on, name)| is_on.then_some(name)).chain(self.sync) {
            write!(f, ", {option}")?;
        }
        self.tenants.iter().try_for_each(|tenant| match tenant.full_at_bytes {
            Some(_) => write!(f, "; {} full, evicts {:?}", tenant.name, tenant.eviction),
            None => write!(f, "; {}", tenant.name),
        })
    }
}
