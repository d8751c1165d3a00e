//! Backs up playgrounds to a real S3 server, and restores new playgrounds from those backups.

use rand::{Rng, RngCore, SeedableRng, rngs::StdRng};
use ringmaster_engine::{Ctx, Engine, EngineConfig, Protocol, ReplyBuf, UnixMs, lookup};
use ringmaster_ring::{Database, Slot, SlotRange};
use ringmaster_store::BackupIndex;
use serde_json::{Value, json};

use super::s3::{S3, http};
use super::*;

/// A Unix time in the year 2100, in milliseconds.
const FAR_FUTURE_MS: u64 = 4_102_444_800_000;

pub(super) fn manifest(shards: u16, mut spec: Value, others: &[Value]) -> String {
    spec["shards"] = json!(shards);
    spec["copies"] = spec.get("copies").cloned().unwrap_or(json!(2));
    spec["auth"] = spec.get("auth").cloned().unwrap_or(json!({"generatePassword": false}));
    spec["maintenance"] = json!({"lingerSeconds": 2, "repairAfterSeconds": 600});
    let cluster = object("CacheCluster", "playground", spec);
    std::iter::once(&cluster).chain(others).map(|document| format!("---\n{document}\n")).collect()
}

fn object(kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": "cache.ringmaster.dev/v1alpha1", "kind": kind, "metadata": {"name": name}, "spec": spec})
}

pub(super) fn secret(name: &str, data: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": data})
}

pub(super) fn restored_from(name: &str) -> Value {
    json!({"restoreFrom": {"url": format!("s3://backups/playground/{name}"), "secretName": "s3"}})
}

/// A `ringmaster playground backup` command with no other credentials than those of `s3`.
pub(super) fn backup(playground: &Playground, s3: &S3, name: &str) -> Command {
    let mut backup = playground.command();
    backup.env_clear().env("XDG_RUNTIME_DIR", playground.driver.scratch()).envs(s3.credentials());
    backup.args(["backup", "--to", "s3://backups", "--name", name]);
    backup
}

fn verify(s3: &S3, name: &str) -> Command {
    let mut verify = Command::new(env!("CARGO_BIN_EXE_ringmaster"));
    verify.env_clear().envs(s3.credentials()).args(["verify-backup", &format!("s3://backups/playground/{name}")]);
    verify
}

pub(super) fn succeeds(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn fails(command: &mut Command, cause: &[&str]) {
    let output = command.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && cause.iter().all(|words| stderr.contains(words)), "no {cause:?} in: {stderr}");
}

fn index(s3: &S3, name: &str) -> BackupIndex {
    BackupIndex::decode(&s3.request("GET", &format!("playground/{name}/backup.json"), b"")).unwrap()
}

fn primaries(playground: &Playground) -> Vec<Member> {
    let mut primaries = playground.members();
    primaries.retain(|member| member.role == "Primary");
    primaries.sort_by_key(|member| member.shard);
    primaries
}

fn get_json(member: &Member, path: &str) -> Value {
    serde_json::from_slice(&http(member.ports.http, "GET", path, b"")).unwrap()
}

/// The digests of the non-empty slots, from the members with this role.
fn digests(playground: &Playground, role: &str) -> BTreeMap<String, Value> {
    let members = playground.members().into_iter().filter(|member| member.role == role);
    members.flat_map(|member| get_json(&member, "/v1/digests")["digests"].as_object().unwrap().clone()).collect()
}

fn wait_for_text(playground: &Playground, text: &str) {
    playground.wait(text, |_| playground.run(&["status"]).contains(text));
}

type Request = Vec<Vec<u8>>;

/// Writes to one shard on a single connection, so that the order of execution is known.
struct ShardWriter {
    connection: redis::Connection,
    /// Hash tags of the shard's slots.
    tags: Vec<String>,
    random: StdRng,
    sent: Vec<Request>,
}

impl ShardWriter {
    fn new(primary: &Member, slots: SlotRange) -> Self {
        let connection = redis::Client::open(format!("redis://127.0.0.1:{}", primary.ports.client))
            .unwrap()
            .get_connection()
            .unwrap();
        let tags =
            (0..).map(|number| format!("{{{number}}}")).filter(|tag| slots.contains(Slot::of_key(tag.as_bytes())));
        Self {
            connection,
            tags: tags.take(400).collect(),
            random: StdRng::seed_from_u64(slots.first.number().into()),
            sent: Vec::new(),
        }
    }

    fn send(&mut self, requests: Vec<Request>) {
        let mut pipeline = redis::pipe();
        requests.iter().for_each(|request| _ = pipeline.add_command(redis::Cmd::new().arg(request).clone()));
        pipeline.exec(&mut self.connection).unwrap();
        self.sent.extend(requests);
    }

    /// Writes collections that span several chunks of a scan, and enough incompressible data for more than one part
    /// (backup object).
    fn fill(&mut self) {
        for (tag, command) in self.tags.clone().iter().zip(["RPUSH", "HSET", "ZADD", "SADD"].repeat(2)) {
            let elements = (0..12_000).map(|number| format!("{number:024}")).collect::<Vec<_>>().join(" ");
            self.send(vec![words(&format!("{command} {tag}{command} {elements}"))]);
        }
        for tag in &self.tags.clone()[..180] {
            let mut value = vec![0; 100_000];
            self.random.fill_bytes(&mut value);
            self.send(vec![vec![b"SET".to_vec(), format!("{tag}noise").into_bytes(), value]]);
        }
    }

    fn write_until(&mut self, stop: &AtomicBool, per_second: usize) {
        let began = Instant::now();
        let before = self.sent.len();
        while !stop.load(Ordering::Relaxed) {
            let due = before + began.elapsed().as_millis() as usize * per_second / 1_000;
            let requests: Vec<Request> = (self.sent.len()..due).map(|number| words(&self.any_write(number))).collect();
            if !requests.is_empty() {
                self.send(requests);
            }
            thread::sleep(Duration::from_millis(2));
        }
    }

    fn any_write(&mut self, number: usize) -> String {
        let tag = &self.tags[self.random.gen_range(0..400)];
        let large = 4 * self.random.gen_range(0..2);
        let large = &self.tags[large..];
        let element = format!("{:024}", self.random.gen_range(0..12_000));
        match self.random.gen_range(0..12) {
            0 => format!("INCR {tag}count"),
            1 => format!("SET {tag}text {number} PXAT {}", FAR_FUTURE_MS + number as u64),
            2 => format!("APPEND {tag}text {number}"),
            3 => format!("DEL {tag}text"),
            4 => format!("LPUSH {}RPUSH {number}", large[0]),
            5 => format!("LPOP {}RPUSH", large[0]),
            6 => format!("HSET {}HSET {element} {number}", large[1]),
            7 => format!("HPEXPIREAT {}HSET {FAR_FUTURE_MS} FIELDS 1 {element}", large[1]),
            8 => format!("ZINCRBY {}ZADD 1 {element}", large[2]),
            9 => format!("SREM {}SADD {element}", large[3]),
            10 => format!("XADD {tag}stream {number}-1 field {number}"),
            _ => format!("SET {tag}tagged {number} TAGS 1 {}", number % 3),
        }
    }
}

fn words(line: &str) -> Request {
    line.split(' ').map(|word| word.as_bytes().to_vec()).collect()
}

/// The slot digests of a model shard that has executed these requests up to the record `seq`.
fn digests_at(requests: &[Request], seq: u64) -> BTreeMap<String, Value> {
    let model = Engine::new(EngineConfig::default());
    for request in requests.iter().take_while(|_| model.log().end().seq.0 < seq) {
        let args: Vec<&[u8]> = request.iter().map(Vec::as_slice).collect();
        let ctx = Ctx::new(UnixMs(1), Database::ZERO, &|_| true);
        let _ = model.execute(lookup(args[0]).unwrap(), &args, &ctx, &mut ReplyBuf::new(Protocol::Resp2));
    }
    assert_eq!(model.log().end().seq.0, seq);
    let with_keys = Slot::all().filter(|slot| model.count_keys_in_slot(Database::ZERO, *slot) != Ok(0));
    with_keys.map(|slot| (slot.to_string(), json!(format!("{:016x}", model.lanes.slot_digest(slot))))).collect()
}

#[test]
fn a_backup_under_2000_writes_a_second_is_restored_into_twice_the_shards_as_of_its_positions() {
    let s3 = S3::start();
    let source = Playground::start_alone(Some(&manifest(2, json!({}), &[])));
    source.wait_for_shards(2);
    let primaries = primaries(&source);
    let mut writers: Vec<_> =
        primaries.iter().zip(SlotRange::split(2)).map(|(at, slots)| ShardWriter::new(at, slots)).collect();
    writers.iter_mut().for_each(ShardWriter::fill);
    let stop = AtomicBool::new(false);
    let filled = writers[0].sent.len();
    let began = Instant::now();
    let output = thread::scope(|scope| {
        writers.iter_mut().for_each(|writer| drop(scope.spawn(|| writer.write_until(&stop, 1_000))));
        thread::sleep(Duration::from_millis(500));
        let output = backup(&source, &s3, "busy").output();
        stop.store(true, Ordering::Relaxed);
        output.unwrap()
    });
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let written = writers.iter().map(|writer| writer.sent.len() - filled).sum::<usize>();
    let took = began.elapsed();
    println!("{written} writes in {took:.1?}: {}", String::from_utf8_lossy(&output.stdout));
    let at_the_end = digests(&source, "Primary");
    let index = index(&s3, "busy");
    drop(source);
    assert!(
        index.shards.iter().all(|shard| shard.parts.len() > 1 && shard.position.seq.0 > filled as u64),
        "{index:?}"
    );
    let at_positions =
        writers.iter().zip(&index.shards).flat_map(|(writer, shard)| digests_at(&writer.sent, shard.position.seq.0));
    let at_positions: BTreeMap<String, Value> = at_positions.collect();
    assert!(at_positions != at_the_end, "nothing was written after the backup's positions");

    let target = Playground::start_from(&manifest(4, restored_from("busy"), &[secret("s3", json!(s3.credentials()))]));
    target.wait_for_shards(4);
    assert!(digests(&target, "Primary") == at_positions && digests(&target, "Copy") == at_positions);
}

#[test]
fn with_tls_and_a_password_buckets_tags_and_functions_come_back_although_members_are_killed_meanwhile() {
    let s3 = S3::start();
    let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let secrets = [
        secret("tls", json!({"tls.crt": generated.cert.pem(), "tls.key": generated.signing_key.serialize_pem()})),
        secret("s3", json!(s3.credentials())),
    ];
    let with = |shards, mut spec: Value, buckets: &[&str]| {
        spec["auth"] = json!({"passwordSecret": {"name": "default"}});
        spec["tls"] = json!({"secretName": "tls", "mode": "Optional"});
        let passwords = buckets.iter().chain(&["default"]).map(|name| secret(name, json!({"password": name})));
        let buckets = buckets.iter().map(|name| {
            let placement = if name.ends_with("shop") { "OneShard" } else { "Spread" };
            object("CacheBucket", name, json!({"cluster": "playground", "placement": placement, "memory": "16Mi"}))
        });
        manifest(shards, spec, &secrets.iter().cloned().chain(passwords).chain(buckets).collect::<Vec<_>>())
    };
    let connect = |playground: &Playground, name: &str| {
        playground.wait_until_all_reply("+OK", &format!("AUTH {name} {name}"));
        playground.cluster_for(&format!("{name}:{name}@")).get_connection().unwrap()
    };
    let source = Playground::start_from(&with(3, json!({}), &["blog", "gone", "shop"]));
    source.wait_for_shards(3);
    let [mut admin, mut blog, mut gone, mut shop] =
        ["default", "blog", "gone", "shop"].map(|name| connect(&source, name));
    let library = "#!lua name=library\nredis.register_function('answer', function() return 42 end)";
    redis::cmd("FUNCTION").arg("LOAD").arg(library).exec(&mut admin).unwrap();
    let large = |key: u32| key.to_string().repeat(100_000);
    for key in 0..200 {
        redis::cmd("SET")
            .arg(key)
            .arg("shop")
            .arg("EX")
            .arg(3_600)
            .arg("TAGS")
            .arg(1)
            .arg(key % 3)
            .exec(&mut shop)
            .unwrap();
        let () = blog.set(key, "blog").unwrap();
        let () = gone.set(key, 1).unwrap();
        let () = admin.set(key, large(key)).unwrap();
    }
    redis::cmd("FLUSHTAG").arg(0).exec(&mut shop).unwrap();
    // Kill the replica that the backup reads in one shard, and the primary of another shard.
    let is_victim =
        |member: &Member| [(Some(0), "Copy"), (Some(1), "Primary")].contains(&(member.shard, &*member.role));
    let victims: Vec<Member> = source.members().into_iter().filter(is_victim).collect();
    let mut taking = backup(&source, &s3, "all").stderr(Stdio::piped()).spawn().unwrap();
    let mut log = BufReader::new(taking.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(log.any(|line| line.contains("copying shard 0")));
    victims.iter().for_each(|member| signal(member.pid, Signal::KILL));
    let log: Vec<String> = log.collect();
    assert!(taking.wait().unwrap().success(), "{log:#?}");
    println!("{log:#?}");
    assert_eq!(s3.list("playground/all").len(), 2 + index(&s3, "all").parts().count());
    drop(source);

    // The buckets get different numbers here, and the `OneShard` bucket gets a different slot.
    let mut spec = restored_from("all");
    spec["restoreFrom"]["buckets"] = json!({"shop": "a-shop", "gone": ""});
    s3.signal(Signal::STOP);
    let target = Playground::begin_from(&with(2, spec, &["a-shop", "blog", "new"]));
    target.wait_for_shards_to_load(2);
    let first = primaries(&target).remove(0);
    let query = |request| raw_replies(first.ports.client, &["AUTH default", request]).unwrap();
    target.wait("LOADING", |_| query("GET 2").contains("-LOADING"));
    assert!(query("SET 2 early").contains("-LOADING") && query("INFO persistence").contains("\nloading:1"));
    s3.signal(Signal::CONT);
    Wait::up_to(TIMEOUT).every_ms(0).until(target.describe("keys"), || get_json(&first, "/v1/status")["keys"] != 0);
    signal(first.pid, Signal::KILL);
    target.wait("the killed member to be back", |members| {
        members.iter().any(|member| member.name == first.name && member.pid != first.pid)
    });
    target.wait_for_shards(2);
    let [mut admin, mut blog, mut new, mut shop] =
        ["default", "blog", "new", "a-shop"].map(|name| connect(&target, name));
    redis::cmd("FLUSHTAG").arg(1).exec(&mut shop).unwrap();
    for key in 0..200 {
        assert_eq!(shop.get::<_, Option<String>>(key).unwrap().as_deref(), (key % 3 == 2).then_some("shop"), "{key}");
        assert_eq!((blog.get(key).unwrap(), new.get(key).unwrap()), ("blog".to_owned(), None::<String>));
        assert!(admin.get::<_, String>(key).unwrap() == large(key), "{key}");
        assert_eq!(redis::cmd("FCALL").arg("answer").arg(1).arg(key).query::<u32>(&mut admin).unwrap(), 42);
    }
    assert!((3_000..3_600).contains(&shop.ttl::<_, i64>(2).unwrap()));
}

#[test]
fn keep_deletes_only_its_own_backups_and_bad_credentials_or_backups_are_reported() {
    let s3 = S3::start();
    let small = |mut spec: Value| {
        (spec["copies"], spec["memory"]) = (json!(1), json!({"max": "16Mi"}));
        manifest(1, spec, &[secret("s3", json!(s3.credentials()))])
    };
    let source = Playground::start_from(&manifest(1, json!({"copies": 1}), &[]));
    // A member that is alone in its shard keeps a log only during a backup.
    let ledger = Ledger::begin(&source);
    ledger.wait_for_progress();
    fails(
        backup(&source, &s3, "x").env("AWS_SECRET_ACCESS_KEY", "wrong"),
        &["CredentialsRefused", "SignatureDoesNotMatch"],
    );
    let mut elsewhere = source.command();
    fails(elsewhere.envs(s3.credentials()).args(["backup", "--to", "s3://absent"]), &["NoSuchBucket", "absent"]);

    let foreign = json!({"cluster": format!("{:032x}", 1), "run": "schedule"}).to_string();
    s3.request("PUT", "playground/0-namesake/begun.json", foreign.as_bytes());
    succeeds(&mut backup(&source, &s3, "0-by-hand"));
    fails(&mut backup(&source, &s3, "0-by-hand"), &["AlreadyExists"]);
    for name in ["1", "2", "3"] {
        succeeds(backup(&source, &s3, name).args(["--keep", "3"]));
    }
    s3.request("PUT", "playground/1/notes.txt", b"somebody's");
    s3.request("DELETE", "playground/3/backup.json", b"");
    fails(&mut verify(&s3, "3"), &["BackupIncomplete"]);
    succeeds(backup(&source, &s3, "4").args(["--keep", "2"]));
    let left = ["0-namesake", "0-by-hand", "1", "2", "3", "4"].map(|name| s3.list(&format!("playground/{name}")).len());
    assert_eq!(left, [1, 3, 1, 3, 0, 3]);
    assert!(succeeds(&mut verify(&s3, "2")).contains("is complete and verified"));
    fails(&mut verify(&s3, "3"), &["BackupMissing"]);
    ledger.stop.store(true, Ordering::Relaxed);
    assert_eq!(ledger.writer.join().unwrap().1, Vec::<String>::new());
    let mut client = source.client();
    (0..30).for_each(|key| client.set::<_, _, ()>(key, vec![b'x'; 1 << 20]).unwrap());
    succeeds(&mut backup(&source, &s3, "large"));
    drop(source);

    let part = format!("playground/4/{}", index(&s3, "4").shards[0].parts[0].name);
    let whole = s3.request("GET", &part, b"");
    s3.request("PUT", &part, &whole[1..]);
    fails(&mut verify(&s3, "4"), &["BackupDamaged", &part, "bytes instead of"]);
    s3.request("PUT", &part, &whole.iter().rev().copied().collect::<Vec<u8>>());
    let target = Playground::begin_from(&small(restored_from("4")));
    wait_for_text(&target, "BackupDamaged: the restore from s3://backups/playground/4 failed");
    target.wait_until_all_reply("-LOADING", "GET ledger-1");
    s3.request("PUT", &part, &whole);
    target.wait_until_all_reply("$1\r\n1", "GET ledger-1");
    drop(target);

    wait_for_text(&Playground::begin_from(&small(restored_from("large"))), "TooLittleMemory");
    let mut tiered = restored_from("large");
    tiered["storage"] = json!({"type": "Volume", "tier": {"size": "256Mi"}});
    let target = Playground::start_from(&small(tiered));
    let mut client = target.client();
    assert!((0..30).all(|key| client.get::<_, Vec<u8>>(key).unwrap() == vec![b'x'; 1 << 20]));
}

#[test]
fn backups_of_an_emptied_cluster_do_not_displace_the_last_good_one() {
    let s3 = S3::start();
    let source = Playground::start_from(&manifest(1, json!({"copies": 1}), &[]));
    let mut client = source.client();
    let names = ["1", "2", "3", "4", "5", "6", "7"];
    let mut left_after = |name: &str, keys: u32| {
        redis::cmd("FLUSHALL").exec(&mut client).unwrap();
        (0..keys).for_each(|key| client.set::<_, _, ()>(key, key).unwrap());
        succeeds(backup(&source, &s3, name).args(["--keep", "2"]));
        names.into_iter().filter(|name| !s3.list(&format!("playground/{name}")).is_empty()).collect::<String>()
    };
    let left = names.into_iter().zip([100, 90, 0, 0, 5, 60, 70]).map(|(name, keys)| left_after(name, keys));
    assert_eq!(left.collect::<Vec<_>>(), ["1", "12", "23", "234", "245", "256", "67"]);
}

#[test]
fn backups_of_an_emptied_bucket_do_not_displace_its_last_good_one() {
    let s3 = S3::start();
    let mut objects = ["default", "shop"].map(|name| secret(name, json!({"password": name}))).to_vec();
    objects.push(object("CacheBucket", "shop", json!({"cluster": "playground", "memory": "16Mi"})));
    let spec = json!({"copies": 1, "auth": {"passwordSecret": {"name": "default"}}});
    let source = Playground::start_from(&manifest(1, spec, &objects));
    let [mut admin, mut shop] = ["default", "shop"].map(|name| {
        source.wait_until_all_reply("+OK", &format!("AUTH {name} {name}"));
        source.cluster_for(&format!("{name}:{name}@")).get_connection().unwrap()
    });
    (0..500).for_each(|key| admin.set::<_, _, ()>(key, key).unwrap());
    let names = ["1", "2", "3", "4", "5"];
    let mut left_after = |name: &str, keys: u32| {
        redis::cmd("FLUSHALL").exec(&mut shop).unwrap();
        (0..keys).for_each(|key| shop.set::<_, _, ()>(key, key).unwrap());
        succeeds(backup(&source, &s3, name).args(["--keep", "1"]));
        names.into_iter().filter(|name| !s3.list(&format!("playground/{name}")).is_empty()).collect::<String>()
    };
    let left = names.into_iter().zip([100, 90, 0, 5, 60]).map(|(name, keys)| left_after(name, keys));
    assert_eq!(left.collect::<Vec<_>>(), ["1", "2", "23", "24", "5"]);
}

#[test]
fn a_restore_evicts_only_keys_that_the_backed_up_cluster_could_have_evicted() {
    let s3 = S3::start();
    let cluster = |mut spec: Value, max: &str, policy: &str| {
        spec["copies"] = json!(1);
        spec["memory"] = json!({"max": max, "policy": policy});
        manifest(1, spec, &[secret("s3", json!(s3.credentials()))])
    };
    for policy in ["noeviction", "allkeys-lfu"] {
        let source = Playground::start_from(&cluster(json!({}), "64Mi", policy));
        let mut client = source.client();
        // This is a sixteenth more than 16Mi, which a member accepts while it loads.
        (0..1_100).for_each(|key| client.set::<_, _, ()>(key, vec![b'x'; 16_000]).unwrap());
        succeeds(&mut backup(&source, &s3, policy));
    }
    let cache = Playground::begin_from(&cluster(restored_from("noeviction"), "64Mi", "allkeys-lru"));
    wait_for_text(&cache, "create it again with memory.policy: noeviction");
    drop(cache);
    for (name, policy, keys) in [("noeviction", "noeviction", 1_100..1_101), ("allkeys-lfu", "allkeys-lru", 900..1_101)]
    {
        let target = Playground::start_from(&cluster(restored_from(name), "16Mi", policy));
        assert!(keys.contains(&redis::cmd("DBSIZE").query::<u32>(&mut target.client()).unwrap()));
    }
}

impl Playground {
    fn wait_for_shards_to_load(&self, wanted: usize) {
        self.wait("a ring that waits for data", |members| {
            members.iter().filter(|member| member.state == "InSync").count() == 2 * wanted
        });
    }
}
