//! Runs every manifest in `docs/examples` in a playground.

use std::time::Duration;

use kube::ResourceExt;
use redis::cluster::ClusterClient;
use redis::{Client, Cmd, ConnectionLike};
use ringmaster_plan::crd::CacheCluster;
use ringmaster_testkit::wait::Wait;
use serde::Deserialize;
use serde_json::Value;

use crate::support::playground::{Playground, TIMEOUT};

const GENERATED: &str = "The generated password is ";

#[test]
fn every_example_serves_in_its_mode_with_its_eviction_policy() {
    let folder = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/examples")).unwrap();
    let manifests: Vec<_> = folder.map(|file| std::fs::read_to_string(file.unwrap().path()).unwrap()).collect();
    assert!(!manifests.is_empty());
    manifests.iter().for_each(|manifest| serves(manifest));
}

#[test]
fn the_readme_queue_requires_its_generated_password_and_survives_a_power_cut() {
    let manifest = include_str!("../../README.md").split("```").find_map(|block| block.strip_prefix("yaml")).unwrap();
    let (playground, password) = Playground::start_until(manifest, GENERATED);
    let playground = playground.when_ready();
    let query = |login: &str, command: &Cmd| {
        let client = Client::open(format!("redis://{login}127.0.0.1:{}", playground.port))?;
        command.query::<usize>(&mut client.get_connection()?)
    };
    let login = format!("default:{password}@");
    let push = Cmd::rpush("queue", Vec::from_iter(0..1_000));
    Wait::up_to(TIMEOUT).every_ms(200).until("a write", || query(&login, &push));
    assert_eq!(query("", &Cmd::llen("queue")).unwrap_err().code(), Some("NOAUTH"));
    // The disks may lag by two seconds.
    std::thread::sleep(Duration::from_secs(3));
    playground.driver.run(&["power-cut"]).unwrap();
    assert_eq!(Wait::up_to(TIMEOUT).every_ms(200).until("a read", || query(&login, &Cmd::llen("queue"))), 1_000);
}

fn serves(manifest: &str) {
    let objects: Vec<Value> =
        serde_yaml::Deserializer::from_str(manifest).map(|document| Value::deserialize(document).unwrap()).collect();
    let of_kind = |kind: &'static str| objects.iter().filter(move |object| object["kind"] == kind);
    let cluster = CacheCluster::deserialize(of_kind("CacheCluster").next().unwrap()).unwrap();
    let name = cluster.name_any();
    let mut playground = Playground::start_from(manifest);
    let password = match cluster.spec.auth.default_secret() {
        Some(wanted) => {
            let secret = of_kind("Secret").find(|secret| secret["metadata"]["name"] == wanted.name).unwrap();
            secret["stringData"][&wanted.key].as_str().unwrap().to_owned()
        }
        None => playground.driver.wait_for_line(GENERATED).unwrap(),
    };
    let url = format!("redis://:{password}@127.0.0.1:{}", playground.port);
    let mut member = Client::open(url.as_str()).unwrap().get_connection().unwrap();
    let (_, policy): (String, String) =
        redis::cmd("CONFIG").arg("GET").arg("maxmemory-policy").query(&mut member).unwrap();
    assert_eq!(serde_json::to_value(cluster.spec.memory.policy).unwrap(), policy, "{name}");

    let mut client: Box<dyn ConnectionLike> = if cluster.spec.cluster_mode {
        Box::new(ClusterClient::builder([url]).retries(20).build().unwrap().get_connection().unwrap())
    } else {
        Box::new(member)
    };
    // Enough keys to reach every shard.
    for key in 0..32 {
        redis::cmd("SET").arg(key).arg(&name).exec(&mut *client).unwrap();
        assert_eq!(redis::cmd("GET").arg(key).query::<String>(&mut *client).unwrap(), name);
    }
}
