//! Tests of the CustomResourceDefinitions, including that the checked-in files match this source. `just generate`
//! regenerates the files, and so does this test with `RINGMASTER_RECORD=1`.

use std::collections::BTreeSet;

use crate::world::World;
use kube::CustomResourceExt;
use ringmaster_plan::crd::{CacheCluster, definitions};
use ringmaster_ring::{MemberId, ShardId};

const CRD_FOLDERS: [&str; 2] = ["../../crds", "../../charts/ringmaster/files"];

#[test]
fn the_generated_resource_definition_is_up_to_date() {
    let kinds = definitions().map(|crd| (crd.spec.names.kind.to_lowercase(), crd));
    for ((kind, crd), folder) in kinds.iter().flat_map(|kind| CRD_FOLDERS.map(|folder| (kind, folder))) {
        let generated = serde_yaml::to_string(crd).unwrap();
        let copy = format!("{folder}/{kind}.yaml");
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join(&copy);
        if std::env::var_os("RINGMASTER_RECORD").is_some() {
            std::fs::write(&path, &generated).unwrap();
        }
        let checked_in = std::fs::read_to_string(&path).unwrap();
        assert_eq!(checked_in, generated, "{copy} is out of date: run `just generate`");
    }
}

/// An autoscaler multiplies its scaling ratio by the number of selected pods, so the selector must match one pod per
/// shard.
#[test]
fn an_autoscaler_finds_the_shards_and_one_pod_of_each() {
    let definition = serde_json::to_value(CacheCluster::crd()).unwrap();
    let scale = &definition["spec"]["versions"][0]["subresources"]["scale"];
    let nodes = [("node1", "zone-1"), ("node2", "zone-2"), ("node3", "zone-3")];
    let mut world = World::new(serde_yaml::from_str("{shards: 3, copies: 2}").unwrap(), &nodes);
    world.settle(60);
    let object = serde_json::to_value(&world.cluster).unwrap();
    let at = |path: &str| object.pointer(&scale[path].as_str().unwrap().replace('.', "/")).unwrap();
    assert_eq!((at("specReplicasPath").as_i64(), at("statusReplicasPath").as_i64()), (Some(3), Some(3)));

    let selector = at("labelSelectorPath").as_str().unwrap();
    let (cluster, members) = selector.split_once(",ringmaster.dev/member in (").unwrap();
    assert_eq!(cluster, format!("ringmaster.dev/cluster={}", world.cluster.metadata.uid.as_ref().unwrap()));
    let members: Vec<MemberId> =
        members.trim_end_matches(')').split(',').map(|id| MemberId(id.parse().unwrap())).collect();
    let ring = world.ring.as_ref().unwrap();
    let shards: BTreeSet<ShardId> = members.iter().map(|id| ring.shard_of_member(*id).unwrap().0).collect();
    assert_eq!((members.len(), shards.len()), (3, 3), "{selector}");
    assert!(members.iter().all(|id| ring.is_primary(*id)), "{selector}");
}

/// GitOps tools would report the dropped values as permanent drift.
#[test]
fn no_keyword_has_a_value_that_the_api_server_drops() {
    let text = serde_yaml::to_string(&definitions()).unwrap();
    let empty =
        text.lines().map(str::trim).filter(|line| [": false", ": []", ": ''"].iter().any(|it| line.ends_with(it)));
    assert_eq!(
        empty
            .filter(|line| ["nullable", "required", "description", "categories", "shortNames"]
                .iter()
                .any(|it| line.starts_with(it)))
            .collect::<Vec<_>>(),
        [""; 0]
    );
}

/// The API server warns of any other format at each installation.
#[test]
fn every_format_is_known_to_the_api_server() {
    let text = serde_yaml::to_string(&definitions()).unwrap();
    let formats: BTreeSet<&str> = text.lines().filter_map(|line| line.trim().strip_prefix("format: ")).collect();
    assert_eq!(formats, BTreeSet::from(["date-time", "int32", "int64"]));
}
