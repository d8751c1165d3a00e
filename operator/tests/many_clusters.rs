//! Tests that with many idle clusters the operator writes nothing, and uses little memory and CPU.
//!
//! The real operator runs against a fake API server and fake members (`members`), which follow the ring's rules and
//! respond like real ones. With the default of 20 clusters the test takes a few seconds. For a measurement, set
//! `RINGMASTER_CLUSTERS=1000`, preferably with a `dist` build in `RINGMASTER`. The clusters then idle until the
//! operator has reconciled each of them once, or for `RINGMASTER_QUIET_S` seconds.

#[path = "../controller/src/reconcile/tests/api.rs"]
#[allow(dead_code, reason = "the operator's own tests use the rest")]
mod api;
mod members;

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use api::FakeApi;
use members::Kubelet;
use ringmaster_testkit::process::KillOnDrop;
use serde_json::{Value, json};

/// The operator's memory limit for all clusters together: 60 MB.
const MEMORY_KB_MAX: u64 = 60_000;
/// A percentage of one core. It is printed but not asserted, because a busy machine needs more.
const CPU_PERCENT_GOAL: u32 = 1;
/// The operator reconciles one quiet cluster in this many ms (`IDLE_SPACING` in controller.rs), and each at most every
/// 30 s.
const IDLE_SPACING_MS: usize = 500;
const CLUSTERS_PER_NAMESPACE: usize = 10;
/// Clusters are created in batches, since real users do not create them all at once.
const BATCH_SIZE: usize = 50;
const TIMEOUT: Duration = Duration::from_secs(120);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clusters_at_rest_cost_no_write_and_little_memory() {
    let count = number("RINGMASTER_CLUSTERS", 20);
    let round_s = (count * IDLE_SPACING_MS).div_ceil(1_000).max(30);
    let quiet_s = number("RINGMASTER_QUIET_S", if count > 20 { round_s } else { 3 });
    let api = FakeApi::default();
    api.assign_ips();
    let ready = json!([{"type": "Ready", "status": "True"}]);
    for node in 1..=3 {
        let name = format!("node{node}");
        let labels = json!({"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": format!("zone{node}")});
        let node = json!({"metadata": {"name": name, "labels": labels}, "status": {"conditions": ready}});
        api.put(&format!("/api/v1/nodes/{name}"), node);
    }
    tokio::spawn(Kubelet::default().run(api.clone()));
    let mut operator = Operator::start(&format!("http://{}", api.serve().await));

    let began = Instant::now();
    for first in (0..count).step_by(BATCH_SIZE) {
        let created = (first..count.min(first + BATCH_SIZE)).map(|number| create_cluster(&api, number));
        let created: Vec<String> = created.collect();
        let began = Instant::now();
        while let Some(waiting) = created.iter().find(|path| !is_settled(&api.object(path))) {
            assert!(operator.0.try_wait().unwrap().is_none(), "the operator has ended");
            assert!(began.elapsed() < TIMEOUT, "{waiting}: {:#}", api.object(waiting)["status"]);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    println!("{count} clusters are made and settled after {} s", began.elapsed().as_secs());
    let unassigned = api.object("/api/v1/namespaces/team0/services/cache0-shard-0-2");
    assert!(unassigned["spec"]["clusterIP"].is_string(), "every stable address has a Service");
    // Let any work finish that is still in progress when the last cluster settles.
    let take_writes = || api.take_writes().into_iter().filter(|write| !write.contains("/leases/")).collect::<Vec<_>>();
    let began = Instant::now();
    while !take_writes().is_empty() {
        assert!(began.elapsed() < TIMEOUT, "the operator keeps writing");
        tokio::time::sleep(Duration::from_secs(2)).await;
    }

    let (requests, cpu_ms) = (api.requests(), operator.cpu_ms());
    tokio::time::sleep(Duration::from_secs(quiet_s as u64)).await;
    let (requests, cpu_ms) = (api.requests() - requests, operator.cpu_ms() - cpu_ms);
    let writes = take_writes();
    // The size of the program's code depends on the build, so the limit excludes it.
    let (memory_kb, with_code_kb) = (operator.0.status_kib("RssAnon:"), operator.0.status_kib("VmRSS:"));
    println!(
        "{count} clusters at rest for {quiet_s} s (a round takes {round_s} s): {} writes, {requests} requests to the API server, {cpu_ms} ms of CPU ({:.2}% of a core, goal {CPU_PERCENT_GOAL}%), {:.1} MB, {:.1} MB with the code (goal {} MB)",
        writes.len(),
        cpu_ms as f64 / 10.0 / quiet_s as f64,
        memory_kb as f64 / 1_000.0,
        with_code_kb as f64 / 1_000.0,
        MEMORY_KB_MAX / 1_000,
    );
    assert_eq!(writes, Vec::<String>::new());
    assert!(memory_kb <= MEMORY_KB_MAX, "the operator takes {memory_kb} kB");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_that_loses_its_lease_waits_for_it() {
    let (api, path) = (FakeApi::default(), "/apis/coordination.k8s.io/v1/namespaces/default/leases/ringmaster");
    let mut operator = Operator::start(&format!("http://{}", api.serve().await));
    let own =
        |lease: &Value| lease["spec"]["holderIdentity"].as_str().is_some_and(|name| name.starts_with("ringmaster-"));
    // The operator must wait while the other holder may still lead: a Lease is valid for 15 s.
    for (is_taken, at_least) in [(true, Duration::ZERO), (false, Duration::from_secs(14))] {
        let began = Instant::now();
        while !own(&api.object(path)) {
            assert!(operator.0.try_wait().unwrap().is_none(), "the operator has ended");
            assert!(began.elapsed() < TIMEOUT, "{:#}", api.object(path));
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert!(began.elapsed() >= at_least, "it led again after {} ms", began.elapsed().as_millis());
        if is_taken {
            let mut lease = api.object(path);
            lease["spec"]["holderIdentity"] = json!("another");
            api.put(path, lease);
        }
    }
}

fn number(name: &str, otherwise: usize) -> usize {
    std::env::var(name).map_or(otherwise, |text| text.parse().unwrap())
}

/// Creates a `CacheCluster`, and returns its path.
fn create_cluster(api: &FakeApi, number: usize) -> String {
    let (namespace, name) = (format!("team{}", number / CLUSTERS_PER_NAMESPACE), format!("cache{number}"));
    let path = format!("/apis/cache.ringmaster.dev/v1alpha1/namespaces/{namespace}/cacheclusters/{name}");
    let uid = format!("6f1e5a4c-0000-4000-8000-{number:012x}");
    let metadata = json!({"name": name, "namespace": namespace, "uid": uid, "generation": 1});
    let (version, spec) = ("cache.ringmaster.dev/v1alpha1", json!({"shards": 1, "copies": 2}));
    api.put(&path, json!({"apiVersion": version, "kind": "CacheCluster", "metadata": metadata, "spec": spec}));
    path
}

fn is_settled(cluster: &Value) -> bool {
    let conditions = cluster["status"]["conditions"].as_array();
    let has = |kind: &str, status: &str| {
        conditions.is_some_and(|all| all.iter().any(|it| it["type"] == kind && it["status"] == status))
    };
    has("Ready", "True") && has("Redundant", "True") && has("Progressing", "False")
}

/// The operator's own process.
struct Operator(KillOnDrop);

impl Operator {
    fn start(server: &str) -> Self {
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR"));
        let port = server.rsplit(':').next().unwrap();
        let config = folder.join(format!("many-clusters-{port}.kubeconfig"));
        let cluster = json!([{"name": "test", "cluster": {"server": server}}]);
        let contexts = json!([{"name": "test", "context": {"cluster": "test", "user": "test"}}]);
        let users = json!([{"name": "test", "user": {}}]);
        let text = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": cluster, "contexts": contexts, "users": users,
        });
        std::fs::write(&config, text.to_string()).unwrap();
        let program = std::env::var_os("RINGMASTER").unwrap_or_else(|| env!("CARGO_BIN_EXE_ringmaster").into());
        let mut command = Command::new(program);
        command.args(["run", "--node-image", "ringmaster-node:1", "--listen", "127.0.0.1:0", "--log", "warn"]);
        Self(KillOnDrop(command.env("KUBECONFIG", config).spawn().unwrap()))
    }

    fn cpu_ms(&self) -> u64 {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.0.id())).unwrap();
        // User and system time are the 12th and 13th fields after the name in parentheses, in hundredths of a second.
        let fields: Vec<&str> = stat.rsplit_once(')').unwrap().1.split_whitespace().collect();
        fields[11..13].iter().map(|ticks| ticks.parse::<u64>().unwrap() * 10).sum()
    }
}
