//! Tests of the Kubernetes objects that the operator builds.

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use ringmaster_plan::crd::CacheCluster;
use ringmaster_plan::{NewMember, PdbTargets, Spec, build, names};
use ringmaster_ring::{
    Address, BootId, ClusterUuid, FeatureLevel, Formation, FoundingMember, Generation, MemberId, Placement, Presence,
    Ring, Settings, ShardId, SlotRange, VoterId,
};
use serde_json::{Value, json};

fn spec(yaml: &str) -> Spec {
    let mut cluster = CacheCluster::new("sessions", serde_yaml::from_str(yaml).unwrap());
    cluster.metadata.namespace = Some("shop".to_owned());
    cluster.metadata.uid = Some("6f1e5a4c-0000-4000-8000-000000000001".to_owned());
    Spec::of(&cluster, "ringmaster-node:1").unwrap()
}

fn pdb_targets(shards: u16, witness: bool) -> PdbTargets {
    PdbTargets { copies: 2, shards: (0..shards).map(ShardId).collect(), empty_shards: Vec::new(), witness }
}

fn ring_of_one() -> Ring {
    let presence = Presence {
        boot: BootId(1),
        voter: VoterId(1),
        address: Address { host: "h".into(), client_port: 1, peer_port: 2, http_port: 3 },
        feature_level: FeatureLevel::SUPPORTED,
        pod: None,
        disk: None,
    };
    let founder =
        FoundingMember { shard: Some(ShardId(0)), template: String::new(), placement: Placement::default(), presence };
    Ring::form(&Formation {
        cluster: ClusterUuid(1),
        generation: Generation(1),
        settings: Settings::default(),
        members: [(MemberId(1), founder)].into(),
        shards: [(ShardId(0), vec![SlotRange::ALL])].into(),
        next_serial: MemberId(2),
        users: Default::default(),
    })
    .unwrap()
}

fn new_member(shard: Option<u16>) -> NewMember {
    NewMember {
        own_node_required: shard.is_some(),
        ..NewMember::anywhere(MemberId(7), shard.map(ShardId), Generation(1))
    }
}

fn stateful_set(yaml: &str, shard: Option<u16>) -> Value {
    serde_json::to_value(build::stateful_set(&spec(yaml), &new_member(shard))).unwrap()
}

#[test]
fn there_is_one_pdb_per_shard_and_none_per_role() {
    let pdbs = build::pdbs(&spec("{shards: 3, copies: 2}"), &pdb_targets(3, false));
    assert_eq!(pdbs.len(), 3);
    for (shard, pdb) in pdbs.iter().enumerate() {
        let spec = serde_json::to_value(pdb.spec.as_ref().unwrap()).unwrap();
        assert_eq!(spec["minAvailable"], json!(2));
        assert_eq!(spec["unhealthyPodEvictionPolicy"], json!("IfHealthyBudget"));
        assert_eq!(spec["selector"]["matchLabels"][names::LABEL_SHARD], json!(shard.to_string()));
    }
}

#[test]
fn members_that_ignore_cordons_may_be_evicted_one_at_a_time() {
    let spec = spec("{shards: 1, copies: 2, maintenance: {onCordon: Ignore}}");
    let pdbs = build::pdbs(&spec, &pdb_targets(1, true));
    let ready: Vec<_> = pdbs.into_iter().map(|pdb| pdb.spec.unwrap().min_available.unwrap()).collect();
    assert_eq!(ready, [IntOrString::Int(1), IntOrString::Int(0)]);
}

#[test]
fn a_pdb_selects_the_pods_of_its_shard() {
    let pdbs = build::pdbs(&spec("{shards: 1, copies: 2}"), &pdb_targets(1, true));
    for (pdb, shard) in pdbs.iter().zip([Some(0), None]) {
        let selector = pdb.spec.as_ref().unwrap().selector.as_ref().unwrap().match_labels.as_ref().unwrap();
        let set = build::stateful_set(&spec("{shards: 1, copies: 2}"), &new_member(shard));
        let labels = set.spec.unwrap().template.metadata.unwrap().labels.unwrap();
        assert!(selector.iter().all(|(key, value)| labels.get(key) == Some(value)), "{selector:?} {labels:?}");
    }
}

#[test]
fn clients_reach_members_that_are_ready_and_members_reach_all() {
    let [clients, members] = build::services(&spec("{shards: 1, copies: 2}"));
    let clients = clients.spec.unwrap();
    let members = members.spec.unwrap();
    assert_eq!(clients.selector.unwrap().get(names::LABEL_HOLDS).map(String::as_str), Some(names::HOLDS_DATA));
    assert_eq!(clients.publish_not_ready_addresses, None);
    assert_eq!((members.publish_not_ready_addresses, members.cluster_ip.as_deref()), (Some(true), Some("None")));
}

#[test]
fn the_proxy_service_follows_spec_expose() {
    let proxy_service = |yaml: &str| {
        build::proxy_service(&spec(yaml), Some(&ring_of_one())).map(|service| serde_json::to_value(service).unwrap())
    };
    assert_eq!(proxy_service("{shards: 3, copies: 2}"), None);
    let plain = proxy_service("{shards: 3, copies: 2, expose: {}}").unwrap();
    assert_eq!((&plain["metadata"]["name"], &plain["spec"]["type"]), (&json!("sessions-outside"), &json!("ClusterIP")));
    assert_eq!(
        (&plain["spec"]["ports"][0]["port"], &plain["spec"]["ports"][0]["targetPort"]),
        (&json!(6378), &json!(6378))
    );
    assert_eq!(plain["spec"]["selector"][names::LABEL_HOLDS], json!(names::HOLDS_DATA));
    let balanced = "{shards: 3, copies: 2, expose: {type: LoadBalancer, annotations: {scheme: internal}}}";
    let balanced = proxy_service(balanced).unwrap();
    assert_eq!(balanced["spec"]["type"], json!("LoadBalancer"));
    assert_eq!(balanced["metadata"]["annotations"]["scheme"], json!("internal"));
    // This annotation changes with `spec.expose`, so the operator can detect that the user has removed an annotation.
    let expose_hash = |service: &Value| service["metadata"]["annotations"]["ringmaster.dev/expose"].clone();
    assert_ne!(expose_hash(&plain), expose_hash(&balanced));
    let ports = &stateful_set("{shards: 3, copies: 2}", Some(0))["spec"]["template"]["spec"]["containers"][0]["ports"];
    assert!(ports.as_array().unwrap().iter().any(|port| port["containerPort"] == json!(6378)), "{ports}");
}

/// Members meet the restricted Pod Security Standard, and have no token for the API server.
#[test]
fn members_are_confined() {
    let pod = &stateful_set("{shards: 1, copies: 2}", Some(0))["spec"]["template"]["spec"];
    assert_eq!(pod["automountServiceAccountToken"], json!(false));
    assert_eq!(pod["securityContext"]["runAsNonRoot"], json!(true));
    // OpenShift rejects user and group IDs that it has not assigned itself.
    assert_eq!(
        (&pod["securityContext"]["runAsUser"], &pod["securityContext"]["fsGroup"]),
        (&Value::Null, &Value::Null)
    );
    assert_eq!(pod["securityContext"]["seccompProfile"]["type"], json!("RuntimeDefault"));
    let container = &pod["containers"][0]["securityContext"];
    assert_eq!(container["readOnlyRootFilesystem"], json!(true));
    assert_eq!(container["allowPrivilegeEscalation"], json!(false));
    assert_eq!(container["capabilities"]["drop"], json!(["ALL"]));
}

#[test]
fn a_terminating_member_has_time_to_be_replaced() {
    let pod = &stateful_set("{shards: 1, copies: 2}", Some(0))["spec"]["template"]["spec"];
    assert_eq!(pod["terminationGracePeriodSeconds"], json!(600));
}

/// The pod's grace period of ten minutes is meant for a replacement. If it applied to a failed liveness probe, a hung
/// member would be down for that long.
#[test]
fn a_member_that_hangs_is_killed_soon() {
    let container = &stateful_set("{shards: 1, copies: 1}", Some(0))["spec"]["template"]["spec"]["containers"][0];
    assert_eq!(container["livenessProbe"]["terminationGracePeriodSeconds"], json!(10));
}

/// Karpenter treats preferred anti-affinity as required, so six members that prefer separate nodes would get six nodes.
#[test]
fn members_share_autoprovisioned_nodes_but_are_still_spread() {
    let pod = |may_share_node| {
        let set =
            build::stateful_set(&spec("{shards: 3, copies: 2}"), &NewMember { may_share_node, ..new_member(Some(0)) });
        serde_json::to_value(set).unwrap()["spec"]["template"]["spec"].clone()
    };
    let anti_affinity_count = |may_share_node: bool| {
        let rules =
            &pod(may_share_node)["affinity"]["podAntiAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"];
        rules.as_array().unwrap().len()
    };
    assert_eq!((anti_affinity_count(false), anti_affinity_count(true)), (2, 1));
    let over_nodes = &pod(true)["topologySpreadConstraints"][1];
    assert_eq!((&over_nodes["topologyKey"], &over_nodes["maxSkew"]), (&json!("kubernetes.io/hostname"), &json!(2)));
}

#[test]
fn the_memory_limit_holds_the_data_and_the_named_buffers() {
    let container = &stateful_set("{shards: 1, copies: 2, memory: {max: 1Gi}}", Some(0))["spec"]["template"]["spec"]["containers"]
        [0];
    assert_eq!(container["resources"]["limits"]["memory"], json!("1600Mi"));
    assert!(container["args"].as_array().unwrap().contains(&json!("--memory-max=1073741824")));
}

#[test]
fn a_member_requests_cpu() {
    let requested = |resources: &str| {
        let set = stateful_set(&format!("{{shards: 1, copies: 2, resources: {resources}}}"), Some(0));
        set["spec"]["template"]["spec"]["containers"][0]["resources"]["requests"]["cpu"].clone()
    };
    assert_eq!(requested("{}"), json!("100m"));
    assert_eq!(requested("{requests: {cpu: 500m}, limits: {cpu: 750m}}"), json!("500m"));
    // Kubernetes would reject the default request, because it exceeds this limit.
    assert_eq!(requested("{limits: {cpu: 50m}}"), Value::Null);
}

#[test]
fn a_witness_holds_no_data() {
    let set = stateful_set("{shards: 1, copies: 2, memory: {max: 1Gi}}", None);
    let container = &set["spec"]["template"]["spec"]["containers"][0];
    assert_eq!(container["resources"]["limits"]["memory"], json!("256Mi"));
    assert!(container["args"].as_array().unwrap().iter().all(|arg| !arg.as_str().unwrap().starts_with("--shard")));
    assert_eq!(set["metadata"]["labels"][names::LABEL_SHARD], json!("witness"));
}

#[test]
fn a_changed_template_is_a_new_member_and_never_an_update() {
    let set = stateful_set("{shards: 1, copies: 2}", Some(0));
    assert_eq!(set["spec"]["updateStrategy"]["type"], json!("OnDelete"));
    assert_eq!(set["spec"]["replicas"], json!(1));
    assert!(set["metadata"]["annotations"][names::ANNOTATION_TEMPLATE].is_string());
}

#[test]
fn the_password_comes_from_the_secret_that_the_user_names() {
    let set = stateful_set("{shards: 1, copies: 2, auth: {passwordSecret: {name: mine, key: word}}}", Some(0));
    let pod = &set["spec"]["template"]["spec"];
    let volume = pod["volumes"].as_array().unwrap().iter().find(|volume| volume["name"] == "auth").unwrap().clone();
    assert_eq!(volume["secret"]["secretName"], json!("mine"));
    assert_eq!(volume["secret"]["items"][0], json!({"key": "word", "path": "password"}));
    let arguments = pod["containers"][0]["args"].as_array().unwrap();
    assert!(arguments.contains(&json!("--password-file=/etc/ringmaster/auth/password")));
}

#[test]
fn quantities_may_be_written_as_plain_numbers() {
    let typed = "{shards: 1, copies: 2, memory: {max: 268435456}, resources: {requests: {cpu: 0.5}, limits: {cpu: 2}}}";
    let container = |yaml| stateful_set(yaml, Some(0))["spec"]["template"]["spec"]["containers"][0].clone();
    let built = container(typed);
    // The limit is the sum of the data, a quarter of the data, 64Mi for the log, and 128Mi each for clients and the program.
    // The request leaves out the clients, and counts 32Mi for the program.
    assert_eq!(
        built["resources"],
        json!({"requests": {"cpu": "0.5", "memory": "416Mi"}, "limits": {"cpu": "2", "memory": "640Mi"}})
    );
    let memory = |container: &serde_json::Value| container["env"].as_array().unwrap().last().cloned().unwrap();
    assert_eq!(memory(&built), json!({"name": "RINGMASTER_CLIENT_MEMORY", "value": "134217728"}));
    let generous = container("{shards: 1, copies: 2, memory: {max: 256Mi, clients: 1Gi}}");
    assert_eq!(generous["resources"]["limits"]["memory"], json!("1536Mi"));
    assert_eq!(memory(&generous)["value"], json!("1073741824"));
}

#[test]
fn pod_labels_and_settings_that_a_policy_may_require_are_applied() {
    let set = stateful_set(
        "{shards: 1, copies: 2, pod: {labels: {team: shop}, annotations: {a: b}, priorityClassName: high, serviceAccountName: cache}}",
        Some(0),
    );
    let plain = stateful_set("{shards: 1, copies: 2}", Some(0));
    let pod = |set: &serde_json::Value| set["spec"]["template"]["metadata"].clone();
    assert_eq!((&set["metadata"]["labels"]["team"], &pod(&set)["labels"]["team"]), (&json!("shop"), &json!("shop")));
    assert_eq!(pod(&set)["annotations"]["a"], json!("b"));
    let of_pod = &set["spec"]["template"]["spec"];
    assert_eq!((&of_pod["priorityClassName"], &of_pod["serviceAccountName"]), (&json!("high"), &json!("cache")));
    assert_eq!(of_pod["automountServiceAccountToken"], json!(false));
    let own = pod(&plain)["labels"].as_object().unwrap().clone();
    assert!(own.iter().all(|(label, value)| pod(&set)["labels"][label] == *value), "the operator finds it as before");
}

#[test]
fn an_invalid_spec_is_rejected_with_the_name_of_the_field() {
    for (yaml, field) in [
        ("{shards: 0, copies: 2}", "spec.shards"),
        ("{shards: 1, copies: 9}", "spec.copies"),
        ("{shards: 2, copies: 2, clusterMode: false}", "spec.clusterMode"),
        ("{shards: 1, copies: 2, memory: {max: lots}}", "spec.memory.max"),
        ("{shards: 1, copies: 2, memory: {clients: 1Mi}}", "spec.memory.clients"),
        ("{shards: 1, copies: 2, resources: {requests: {cpu: true}}}", "spec.resources.requests.cpu"),
        ("{shards: 1, copies: 2, resources: {limits: {cpu: {a: 1}}}}", "spec.resources.limits.cpu"),
        (
            "{shards: 1, copies: 2, resources: {requests: {cpu: 1.5}, limits: {cpu: 500m}}}",
            "spec.resources.requests.cpu",
        ),
        ("{shards: 1, copies: 2, consistency: {minInSync: 3}}", "spec.consistency.minInSync"),
        ("{shards: 1, copies: 2, maintenance: {syncBytesPerSecond: fast}}", "spec.maintenance.syncBytesPerSecond"),
        ("{shards: 1, copies: 2, pod: {labels: {app.kubernetes.io/name: x}}}", "spec.pod.labels"),
        (
            "{shards: 1, copies: 2, maintenance: {window: {from: '02:00', hours: 4, timeZone: Europe/Berln}}}",
            "spec.maintenance.window",
        ),
    ] {
        let mut cluster = CacheCluster::new("sessions", serde_yaml::from_str(yaml).unwrap());
        cluster.metadata.uid = Some("6f1e5a4c-0000-4000-8000-000000000001".to_owned());
        let problems = Spec::of(&cluster, "image").unwrap_err();
        assert!(problems.iter().any(|problem| problem.field == field), "{yaml}: {problems:?}");
    }
}

#[test]
fn a_spare_prefers_its_assigned_zone() {
    let rules = "{nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: []}}}";
    let affinity = |soft_avoid: &[&str]| {
        let new = NewMember {
            zone: Some("a".to_owned()),
            soft_avoid: soft_avoid.iter().map(|node| (*node).to_owned()).collect(),
            ..new_member(Some(0))
        };
        let set = build::stateful_set(&spec(&format!("{{shards: 1, copies: 2, placement: {rules}}}")), &new);
        serde_json::to_value(set).unwrap()["spec"]["template"]["spec"]["affinity"]["nodeAffinity"].clone()
    };
    let in_zone =
        json!({"matchExpressions": [{"key": "topology.kubernetes.io/zone", "operator": "In", "values": ["a"]}]});
    let zone_only = affinity(&[]);
    assert!(zone_only["requiredDuringSchedulingIgnoredDuringExecution"].is_object(), "what the resource says stays");
    let preferred = "preferredDuringSchedulingIgnoredDuringExecution";
    assert_eq!(zone_only[preferred], json!([{"weight": 100, "preference": in_zone}]));
    // If a previous spare was lost on a node, avoiding that node outweighs the zone preference.
    let elsewhere =
        json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "NotIn", "values": ["n1"]}]});
    let both = json!([{"weight": 50, "preference": in_zone}, {"weight": 100, "preference": elsewhere}]);
    assert_eq!(affinity(&["n1"])[preferred], both);
}

#[test]
fn a_member_is_kept_off_nodes_that_it_would_have_to_leave_again() {
    let terms = |rules: &str, hard_avoid: &[&str]| {
        let hard_avoid = hard_avoid.iter().map(|node| (*node).to_owned()).collect();
        let new = NewMember { hard_avoid, ..new_member(Some(0)) };
        let set = build::stateful_set(&spec(&format!("{{shards: 1, copies: 2, placement: {rules}}}")), &new);
        let affinity = &serde_json::to_value(set).unwrap()["spec"]["template"]["spec"]["affinity"]["nodeAffinity"];
        affinity["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"].clone()
    };
    let not_on = |node: &str| json!({"key": "kubernetes.io/hostname", "operator": "NotIn", "values": [node]});
    assert_eq!(terms("{}", &[]), json!(null));
    assert_eq!(terms("{}", &["n1", "n2"]), json!([{"matchExpressions": [not_on("n1"), not_on("n2")]}]));
    let pools =
        "[{matchExpressions: [{key: pool, operator: Exists}]}, {matchExpressions: [{key: gpu, operator: Exists}]}]";
    let rules =
        format!("{{nodeAffinity: {{requiredDuringSchedulingIgnoredDuringExecution: {{nodeSelectorTerms: {pools}}}}}}}");
    let both = terms(&rules, &["n1"]);
    assert!(both[0]["matchExpressions"][1] == not_on("n1") && both[1]["matchExpressions"][1] == not_on("n1"), "{both}");
    assert!(both[0]["matchExpressions"][0]["key"] == "pool", "what the resource says stays");
}

#[test]
fn the_grace_period_grows_with_the_time_that_a_full_sync_takes() {
    let grace = |yaml| stateful_set(yaml, Some(0))["spec"]["template"]["spec"]["terminationGracePeriodSeconds"].clone();
    assert_eq!(grace("{shards: 1, copies: 2}"), json!(600));
    let slow = "{shards: 1, copies: 2, memory: {max: 32Gi}, maintenance: {syncBytesPerSecond: 32Mi}}";
    assert_eq!(grace(slow), json!(300 + 2 * 2 * 1024), "both copies may have to be replaced, and share the limit");
}

/// See the rule in `build/stateful_set.rs`. `WRITE_GOLDEN=1` regenerates the golden files. Do that only if the images
/// of every release can start with the new StatefulSet.
#[test]
fn the_stateful_set_stays_compatible_with_the_images_of_every_release() {
    for (name, shard) in [("copy", Some(0)), ("witness", None)] {
        let open = "{shards: 1, copies: 2, auth: {generatePassword: false}}";
        let rendered = serde_yaml::to_string(&stateful_set(open, shard)).unwrap();
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/golden/{name}.yaml"));
        if std::env::var_os("WRITE_GOLDEN").is_some() {
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(&path, &rendered).unwrap();
        }
        assert_eq!(std::fs::read_to_string(&path).unwrap_or_default(), rendered, "{name} differs from its golden file");
    }
}
