//! Tests that with many clusters and nodes the operator writes nothing, uses little memory and CPU, notices a failover,
//! and spares an API server that is overloaded.
//!
//! The real operator runs against a fake API server and fake members (`members`), which follow the ring's rules and
//! respond like real ones. With the default of 20 clusters and 200 nodes, the test takes half a minute. For a
//! measurement, set `RINGMASTER_CLUSTERS` and `RINGMASTER_NODES`, preferably with a `dist` build in `RINGMASTER`. The
//! clusters then idle until the operator has reconciled each of them once, or for `RINGMASTER_QUIET_S` seconds.

#[path = "../controller/src/reconcile/tests/api.rs"]
#[allow(dead_code, reason = "the operator's own tests use the rest")]
mod api;
mod members;

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use api::FakeApi;
use members::Kubelet;
use ringmaster_plan::names;
use ringmaster_testkit::process::KillOnDrop;
use serde_json::{Value, json};

/// Half of the memory limit in the chart.
const MEMORY_KIB_MAX: u64 = 128 << 10;
/// A percentage of one core. It is printed but not asserted, because a busy machine needs more.
const CPU_PERCENT_GOAL: u32 = 2;
/// The operator reconciles one quiet cluster in this many ms (`IDLE_SPACING` in controller.rs), and each at most every
/// 30 s.
const IDLE_SPACING_MS: usize = 500;
const CLUSTERS_PER_NAMESPACE: usize = 10;
/// Clusters are created in batches, since real users do not create them all at once.
const BATCH_SIZE: usize = 50;
const LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases/ringmaster";
const TIMEOUT: Duration = Duration::from_secs(120);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clusters_at_rest_cost_no_write_and_little_memory() {
    let count = number("RINGMASTER_CLUSTERS", 20);
    let round_s = (count * IDLE_SPACING_MS).div_ceil(1_000).max(30);
    let quiet_s = number("RINGMASTER_QUIET_S", if count > 20 { round_s } else { 3 });
    ringmaster_node::raise_file_limit();
    let api = FakeApi::default();
    api.assign_ips();
    (1..=number("RINGMASTER_NODES", 200)).for_each(|number| create_node(&api, number));
    tokio::spawn(Kubelet::new(0, false).run(api.clone()));
    let server = format!("http://{}", api.serve().await);
    let mut operator = Operator::start(&server);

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
    // A new operator reconciles all clusters at once, which takes the most memory.
    let peak_kib = operator.0.status_kib("VmHWM:");
    drop(operator);
    api.remove(LEASE);
    let requests = api.requests();
    let operator = Operator::start(&server);
    until("the new operator's first round", || api.requests() > requests + 5 * count as u64).await;
    until_quiet(&api).await;

    // No idle reconciliation is due yet.
    let requests = api.requests();
    for node in ["node1", "node4"] {
        api.change(&format!("/api/v1/nodes/{node}"), |node| node["metadata"]["labels"]["team"] = json!("shop"));
    }
    create_node(&api, 0);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(api.requests(), requests, "a label, or a node that no cluster needs, caused requests");

    let requests = api.requests();
    let cpu_ms = operator.cpu_ms();
    tokio::time::sleep(Duration::from_secs(quiet_s as u64)).await;
    let requests = api.requests() - requests;
    let cpu_ms = operator.cpu_ms() - cpu_ms;
    let writes = take_writes(&api);
    // The size of the program's code depends on the build, so the limit excludes it.
    let memory_kib = operator.0.status_kib("RssAnon:");
    let code_kib = operator.0.status_kib("RssFile:");
    let peak_kib = peak_kib.max(operator.0.status_kib("VmHWM:"));
    println!(
        "{count} clusters at rest for {quiet_s} s (a round takes {round_s} s): {} writes, {requests} requests to the API server, {cpu_ms} ms of CPU ({:.2}% of a core, goal {CPU_PERCENT_GOAL}%), {} MiB and {} MiB of code, at most {} MiB together",
        writes.len(),
        cpu_ms as f64 / 10.0 / quiet_s as f64,
        memory_kib >> 10,
        code_kib >> 10,
        peak_kib >> 10,
    );
    assert_eq!(writes, Vec::<String>::new());
    assert!(peak_kib - code_kib <= MEMORY_KIB_MAX, "the operator took {peak_kib} KiB");

    // The cordon wakes every cluster.
    api.set_overload(Some(1));
    api.change("/api/v1/nodes/node1", |node| node["spec"]["unschedulable"] = json!(true));
    tokio::time::sleep(Duration::from_secs(1)).await;
    let requests = api.requests();
    let began = Instant::now();
    tokio::time::sleep(Duration::from_secs(quiet_s.min(40) as u64)).await;
    let rate = (api.requests() - requests) as f64 / began.elapsed().as_secs_f64();
    println!("{rate:.1} requests a second while the API server answers 429");
    assert!(rate < 5.0);
    api.set_overload(None);
    until("a spare", || api.object("/apis/apps/v1/namespaces/team0/statefulsets/cache0-4").is_object()).await;
}

/// Kubernetes reports nothing, so the operator must learn of it from its watch on the ring.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failover_reaches_the_services_at_once_even_during_a_pause() {
    // Members before 0.4.0 do not wait for a change.
    for (number, are_old) in [(10_001, false), (10_002, true)] {
        let api = FakeApi::default();
        let kubelet = Kubelet::new(number, are_old);
        api.assign_ips();
        (1..=3).for_each(|number| create_node(&api, number));
        tokio::spawn(kubelet.clone().run(api.clone()));
        let _operator = Operator::start(&format!("http://{}", api.serve().await));
        let path = create_cluster(&api, 0);
        until("the cluster", || is_settled(&api.object(&path))).await;
        let of_witness = "/apis/policy/v1/namespaces/team0/poddisruptionbudgets/cache0-witness";
        let mut unused = api.object(of_witness);
        unused["metadata"]["name"] = json!("cache0-shard-7");
        api.put(&of_witness.replace("witness", "shard-7"), unused);
        until("the budget to go", || api.object(&of_witness.replace("witness", "shard-7")).is_null()).await;
        assert!(api.object(of_witness).is_object());
        api.change(&path, |cluster| {
            (cluster["metadata"]["generation"], cluster["spec"]["maintenance"]) = (json!(2), json!({"paused": true}));
        });
        until("the pause", || api.object(&path)["status"]["state"] == "Paused").await;
        until_quiet(&api).await;

        kubelet.lose_primary();
        let selected = || api.object("/api/v1/namespaces/team0/services/cache0-shard-0-0")["spec"]["selector"].clone();
        let pod = || api.object("/api/v1/namespaces/team0/pods/cache0-1-0")["status"]["conditions"].to_string();
        until("a member to report the change", || kubelet.has_reported_change()).await;
        until("the address", || selected()[names::LABEL_MEMBER] == "2").await;
        assert!(selected()[names::LABEL_CLUSTER].is_string());
        until("the pod to leave the Service", || pod().contains(names::COPY_LOST)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_that_loses_its_lease_waits_for_it() {
    let api = FakeApi::default();
    let path = LEASE;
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

async fn until(what: &str, holds: impl Fn() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < TIMEOUT, "waited too long for {what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Waits until the operator has sent no request for two seconds, and discards its writes.
async fn until_quiet(api: &FakeApi) {
    let began = Instant::now();
    let mut requests = None;
    while requests.replace(api.requests()) != Some(api.requests()) {
        assert!(began.elapsed() < TIMEOUT, "the operator keeps sending requests");
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    api.take_writes();
}

fn take_writes(api: &FakeApi) -> Vec<String> {
    api.take_writes().into_iter().filter(|write| !write.contains("/leases/")).collect()
}

/// Creates a node with 40 labels, as a cloud's nodes have.
fn create_node(api: &FakeApi, number: usize) {
    let name = format!("node{number}");
    let mut labels =
        json!({"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": format!("zone{}", number % 3)});
    for label in 0..38 {
        labels[format!("feature.node.kubernetes.io/label-{label}")] = json!(format!("a-value-of-{name}"));
    }
    let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
    api.put(&format!("/api/v1/nodes/{name}"), json!({"metadata": {"name": name, "labels": labels}, "status": status}));
}

/// Creates a `CacheCluster`, and returns its path.
fn create_cluster(api: &FakeApi, number: usize) -> String {
    let namespace = format!("team{}", number / CLUSTERS_PER_NAMESPACE);
    let name = format!("cache{number}");
    let path = format!("/apis/cache.ringmaster.dev/v1alpha1/namespaces/{namespace}/cacheclusters/{name}");
    let uid = format!("6f1e5a4c-0000-4000-8000-{number:012x}");
    let metadata = json!({"name": name, "namespace": namespace, "uid": uid, "generation": 1});
    let version = "cache.ringmaster.dev/v1alpha1";
    let spec = json!({"shards": 1, "copies": 2});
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
