//! Tests of members' resource requests, of users' additions to pods and Services, and of the NetworkPolicy.

use ringmaster_plan::observed::{PodProblem, Taint};
use ringmaster_plan::{NewMember, Spec, SpecProblem, build, names};
use ringmaster_ring::{Generation, MemberId, ShardId};
use serde_json::{Value, json};

use crate::world::World;

const SMALLEST: &str = "memory: {max: 16Mi, clients: 64Mi}";
const COPY: Option<ShardId> = Some(ShardId(0));

fn new_pair(fields: &str) -> World {
    let nodes = [("node1", "zone-1"), ("node2", "zone-2"), ("node3", "zone-3"), ("node4", "zone-3")];
    World::new(serde_yaml::from_str(&format!("{{shards: 1, copies: 2, {fields}}}")).unwrap(), &nodes)
}

fn spec(fields: &str) -> Result<Spec, Vec<SpecProblem>> {
    Spec::of(&new_pair(fields).cluster, "image")
}

fn template(fields: &str, shard: Option<ShardId>) -> Value {
    let new = NewMember::anywhere(MemberId(1), shard, Generation(1));
    json!(build::stateful_set(&spec(fields).unwrap(), &new).spec.unwrap().template)
}

fn pods(world: &World) -> Vec<Value> {
    world.workloads.keys().map(|id| json!(world.templates[id].spec)).collect()
}

fn memory(world: &World, kind: &str) -> Vec<Value> {
    pods(world).iter().map(|pod| pod["containers"][0]["resources"][kind]["memory"].clone()).collect()
}

#[test]
fn the_smallest_pair_requests_272_mebibytes_and_keeps_its_limits() {
    let mut world = new_pair(SMALLEST);
    world.settle(100);
    assert_eq!(memory(&world, "requests"), ["112Mi", "112Mi", "48Mi"]);
    assert_eq!(memory(&world, "limits"), ["276Mi", "276Mi", "256Mi"]);
}

#[test]
fn a_member_requests_its_data_headroom_log_and_program() {
    for (max, log_mib, request, limit) in
        [("64Mi", 16, "160Mi", "400Mi"), ("128Mi", 32, "240Mi", "480Mi"), ("1Gi", 64, "1376Mi", "1600Mi")]
    {
        let pod = template(&format!("memory: {{max: {max}}}"), COPY);
        let container = &pod["spec"]["containers"][0];
        assert_eq!(container["resources"]["requests"]["memory"], request);
        assert_eq!(container["resources"]["limits"]["memory"], limit);
        let log = json!({"name": "RINGMASTER_LOG_BYTES_MAX", "value": (log_mib << 20).to_string()});
        assert!(container["env"].as_array().unwrap().contains(&log), "{max}");
    }
}

#[test]
fn a_witness_requests_little_cpu_and_guaranteed_pods_stay_guaranteed() {
    let resources = |cpu: &str, shard| {
        template(&format!("{SMALLEST}, resources: {cpu}"), shard)["spec"]["containers"][0]["resources"].clone()
    };
    assert_eq!(resources("{requests: {cpu: 4}}", None)["requests"]["cpu"], "100m");
    assert_eq!(resources("{requests: {cpu: 50m}}", None)["requests"]["cpu"], "50m");
    for (shard, cpu) in [(COPY, "4"), (None, "500m")] {
        let guaranteed = resources("{requests: {cpu: 4}, limits: {cpu: 4}}", shard);
        assert_eq!((&guaranteed["requests"], &guaranteed["limits"]["cpu"]), (&guaranteed["limits"], &json!(cpu)));
    }
}

#[test]
fn the_thread_count_follows_the_cpu_request_unless_it_is_set() {
    for (fields, shard, threads) in [
        ("resources: {requests: {cpu: 1999m}, limits: {cpu: 8}}", COPY, None),
        ("resources: {requests: {cpu: 2.5}}", COPY, Some("2")),
        ("resources: {limits: {cpu: 4}}", COPY, Some("4")),
        ("resources: {requests: {cpu: 96}}", COPY, Some("8")),
        ("resources: {requests: {cpu: 4}}, threads: 1", COPY, Some("1")),
        ("resources: {requests: {cpu: 4}}, threads: 4", None, None),
    ] {
        let arguments =
            build::member_arguments(&spec(fields).unwrap(), &NewMember::anywhere(MemberId(1), shard, Generation(1)));
        assert_eq!(arguments.iter().find_map(|argument| argument.strip_prefix("--threads=")), threads, "{fields}");
    }
}

#[test]
fn pod_settings_are_added_to_the_operators_own() {
    let fields = "storage: {type: Volume}, pod: {
        sidecars: [{name: agent, image: a, resources: {limits: {cpu: 0.5}}, securityContext: {runAsUser: 9}}],
        volumes: [{name: scratch, emptyDir: {}}], volumeMounts: [{name: scratch, mountPath: /logs}],
        env: [{name: RINGMASTER_LOG, value: debug}], securityContext: {fsGroup: 7}}";
    let built = template(fields, COPY);
    let pod = &built["spec"];
    let last = |list: &Value| list.as_array().unwrap().last().unwrap()["name"].clone();
    let sidecar = json!({
        "name": "agent", "image": "a", "restartPolicy": "Always", "resources": {"limits": {"cpu": "0.5"}},
        "securityContext": {"runAsUser": 9, "allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
    });
    assert_eq!(pod["initContainers"], json!([sidecar]));
    let member = &pod["containers"][0];
    assert_eq!(
        [&pod["volumes"], &member["volumeMounts"], &member["env"]].map(last),
        ["scratch", "scratch", "RINGMASTER_LOG"]
    );
    assert_eq!(
        (&pod["securityContext"]["fsGroup"], &pod["securityContext"]["runAsNonRoot"]),
        (&json!(7), &json!(true))
    );
    assert_eq!(built["metadata"]["annotations"][names::ANNOTATION_SAFE_VOLUMES], "scratch");
    let original = spec(fields).unwrap();
    let restored = Spec::from_recipe(&new_pair("").cluster, &original.recipe()).unwrap();
    assert_eq!((restored.template, restored.pod_extras), (original.template, original.pod_extras));
}

#[test]
fn a_bad_setting_is_named_in_the_status_and_changes_nothing() {
    let sidecar = |more: &str| format!("pod: {{sidecars: [{{name: a, image: a, {more}}}]}}");
    let mount = |path: &str| format!("pod: {{volumes: [{{name: v}}], volumeMounts: [{{name: v, mountPath: {path}}}]}}");
    let deep = format!("{}1{}", "{a: ".repeat(40), "}".repeat(40));
    let pvc = format!("{{volumeClaimTemplate: {{metadata: {{managedFields: [{{fieldsV1: {deep}}}]}}}}}}");
    let mut world = new_pair("");
    let accepted = world.settle(100).desired;
    for (fields, expected) in [
        (&*sidecar("resources: {limit: {}}"), "spec.pod.sidecars: unknown field resources.limit"),
        (&sidecar("args: x"), "args: invalid type"),
        (&sidecar("ports: [{containerPort: 8080}]"), "members use port 8080"),
        (&sidecar("ports: [{containerPort: 90, name: http}]"), "port named \"http\""),
        (&sidecar("volumeMounts: [{name: ring, mountPath: /r}]"), "\"ring\" is not in pod.volumes"),
        (&sidecar(&format!("args: [{}]", "x".repeat(20_000))), "at most 16 KiB"),
        (&sidecar("securityContext: {privileged: true}"), "no access to its node"),
        (&sidecar("securityContext: {capabilities: {add: [SYS_ADMIN]}}"), "no access to its node"),
        (&sidecar("ports: [{containerPort: 90, hostPort: 90}]"), "no access to its node"),
        ("pod: {volumes: [{name: v, hostPath: {path: /}}]}", "no access to its node"),
        ("pod: {volumes: [{name: v, projected: {sources: [{serviceAccountToken: {path: t}}]}}]}", "or the API"),
        (&mount("/etc"), "overlaps /etc/ringmaster"),
        (&mount("//data/raft"), "overlaps /data"),
        (&format!("pod: {{volumes: [{{name: v, ephemeral: {pvc}}}]}}"), "levels deep"),
        ("pod: {sidecars: [{name: node, image: a}]}", "uses the name \"node\""),
        ("pod: {sidecars: [{name: a}]}", "image is required"),
        ("pod: {volumes: [{name: v}, {name: v}]}", "entry 2: the name \"v\" is listed twice"),
        ("pod: {env: [{name: RINGMASTER_STORAGE_DIR, value: /x}]}", "is reserved for the operator"),
        ("pod: {securityContext: {runAsUser: 0}}", "never run as root"),
        ("service: {memberAnnotations: {a/b/c: d}}", "not a valid annotation key"),
        ("networkPolicy: {clients: [{podSelector: {app: shop}}]}", "unknown field podSelector.app"),
        ("networkPolicy: {clients: [{ipBlock: {cidr: 10.0.0.1}}]}", "not a CIDR range"),
        ("networkPolicy: {monitoring: [{}]}", "needs either an ipBlock"),
    ] {
        world.cluster.spec = new_pair(fields).cluster.spec;
        let plan = world.turn(|| true);
        assert!(
            plan.status.state == "InvalidSpec" && plan.status.message.contains(expected),
            "{expected}: {}",
            plan.status.message
        );
        assert!(plan.steps.is_empty() && plan.desired == accepted, "{expected}");
    }
}

fn run_with_failing_sidecars(world: &mut World, turns: u32) {
    for _ in 0..turns {
        for (id, workload) in &mut world.workloads {
            let has_sidecar = world.templates[id].spec.as_ref().unwrap().init_containers.is_some();
            if let Some(pod) = workload.pod.as_mut().filter(|pod| has_sidecar && pod.ready_since.is_some()) {
                let problem = PodProblem { reason: names::SIDECAR_NOT_READY.to_owned(), message: String::new() };
                (pod.ready_since, pod.problem) = (None, Some(problem));
            }
        }
        world.turn(|| true);
    }
}

#[test]
fn a_sidecar_that_is_never_ready_stops_the_update_but_not_a_drain() {
    let mut world = new_pair("");
    world.settle(100);
    world.cluster.spec = new_pair("pod: {sidecars: [{name: agent, image: a}]}").cluster.spec;
    run_with_failing_sidecars(&mut world, 100);
    assert_eq!(world.cluster.status.as_ref().unwrap().state, names::SIDECAR_NOT_READY);
    assert!(!world.log.iter().any(|line| line.starts_with("Retiring")), "{:#?}", world.log);
    let node = world.node_of(MemberId(2)).unwrap().to_owned();
    world.cordon(&node, true);
    run_with_failing_sidecars(&mut world, 300);
    assert!(world.members_on(&node).is_empty(), "{:#?}", world.log);
    assert_eq!(pods(&world).iter().filter(|pod| pod["initContainers"].is_null()).count(), 3);
    world.settle(600);
    assert!(pods(&world).iter().all(|pod| pod["initContainers"].is_array()));
    assert_eq!(world.fewest_copies, 2);
}

#[test]
fn under_karpenter_a_spare_avoids_a_draining_node_without_a_hostname_affinity() {
    let mut world = new_pair("placement: {tolerations: [{operator: Exists}]}");
    for node in world.nodes.values_mut() {
        node.labels.insert("karpenter.sh/nodepool".to_owned(), "default".to_owned());
        node.taints.push(Taint { key: "pool".to_owned(), value: String::new(), effect: "NoSchedule".to_owned() });
    }
    world.settle(100);
    let node = world.node_of(MemberId(2)).unwrap().to_owned();
    world.drain(&node, 200);
    let spare = json!(world.templates[&MemberId(4)].spec);
    assert!(!spare["affinity"]["nodeAffinity"].to_string().contains("hostname"), "{spare}");
    assert_eq!(
        spare["tolerations"],
        json!([{"key": "pool", "operator": "Exists"}, {"effect": "NoExecute", "operator": "Exists"}])
    );
    let second = NewMember {
        may_share_node: true,
        soft_avoid: vec![node],
        ..NewMember::anywhere(MemberId(5), COPY, Generation(1))
    };
    assert!(!json!(build::stateful_set(&spec("").unwrap(), &second)).to_string().contains("NotIn"));
}

#[test]
fn the_network_policy_opens_every_client_port_and_no_rule_admits_everybody() {
    let rules =
        |fields: &str| json!(build::network_policy(&spec(fields).unwrap(), "system"))["spec"]["ingress"].clone();
    assert_eq!(rules(""), Value::Null);
    let fields = "networkPolicy: {}, memcached: true, sentinel: {name: m}";
    let clients = &rules(fields)[3];
    let pod = template(fields, COPY);
    assert_eq!(clients["from"], json!([{"podSelector": {}}]));
    let open = clients["ports"].as_array().unwrap();
    for port in pod["spec"]["containers"][0]["ports"].as_array().unwrap() {
        let is_internal = port["name"] == "peer" || port["name"] == "http";
        assert_eq!(open.iter().any(|open| open["port"] == port["containerPort"]), !is_internal, "{port}");
    }
    assert!(open.contains(&json!({"port": 11_227, "endPort": 11_426, "protocol": "TCP"})));
    let own = json!({"podSelector": {"matchLabels": {names::LABEL_CLUSTER: pod["metadata"]["labels"][names::LABEL_CLUSTER]}}});
    let operator = json!({
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "system"}},
        "podSelector": {"matchLabels": {"app.kubernetes.io/component": "operator"}},
    });
    let probes =
        ["169.254.7.127/32", "fd16:9254:7127:1337:ffff:ffff:ffff:ffff/128"].map(|it| json!({"ipBlock": {"cidr": it}}));
    let http = json!([{"port": 8379, "protocol": "TCP"}]);
    let closed = json!([{"from": [own]}, {"from": [operator], "ports": http}, {"from": probes, "ports": http}]);
    assert_eq!(rules("networkPolicy: {clients: []}"), closed);
}

#[test]
fn services_get_their_annotations_without_a_new_member_and_meshes_see_tcp() {
    let annotated = spec("networkPolicy: {}, service: {annotations: {a.io/b: c}, memberAnnotations: {d: e}}").unwrap();
    assert_eq!(annotated.template, spec("").unwrap().template);
    let [clients, members] = build::services(&annotated).map(|service| json!(service));
    assert_eq!(clients["metadata"]["annotations"], json!({"a.io/b": "c", names::ANNOTATION_KEYS: "a.io/b"}));
    assert_eq!(members["metadata"]["annotations"]["d"], "e");
    let http = &members["spec"]["ports"][2];
    assert_eq!([&http["name"], &http["appProtocol"]], ["http", "tcp"]);
}

#[test]
fn the_client_service_gets_a_traffic_distribution_without_a_new_member() {
    let zonal = spec("service: {trafficDistribution: PreferSameZone}").unwrap();
    assert_eq!(zonal.template, spec("").unwrap().template);
    let distributions = |spec| build::services(spec).map(|service| service.spec.unwrap().traffic_distribution);
    assert_eq!(distributions(&zonal), [Some("PreferClose".to_owned()), None]);
    assert_eq!(distributions(&spec("").unwrap()), [None, None]);
}
