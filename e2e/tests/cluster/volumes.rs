//! Creates volumes for members, and inspects their PVCs.
//!
//! The volumes are folders on the workers, each bound to its node by affinity. Volumes of the cluster's default class
//! are not bound, and would be empty on another node.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use ringmaster_e2e::cache::Cache;
use ringmaster_e2e::fixture::Fixture;
use ringmaster_e2e::settings::NAMESPACE;
use ringmaster_e2e::tools::{kubectl, node_tool, run_with_input, wait_for};
use serde_json::json;

pub(crate) const CLASSES: [&str; 2] = ["e2e-first", "e2e-second"];
pub(crate) const FOLDER: &str = "/var/ringmaster-e2e-volumes";
/// The label on the storage classes and volumes that this module creates.
const LABEL: &str = "e2e.ringmaster.dev/storage";

/// What backs the volumes.
#[derive(Clone, Copy)]
pub(crate) enum Medium {
    /// Folders on the node's disk, which survive a restart of the node. Their nominal size of 1Gi is not enforced.
    Folders,
    /// The same with a nominal size that is enough for the default `storage.size`.
    LargeFolders,
    /// tmpfs mounts of exactly this many MiB.
    Tmpfs(u32),
}

/// Creates `count` volumes of each of these classes on each worker. No volume is reused.
pub(crate) async fn create_volumes(fixture: &Fixture, classes: &[&str], medium: Medium, count: usize) -> Result<()> {
    let (size, mount) = match medium {
        Medium::Folders => ("1Gi".to_owned(), "true".to_owned()),
        Medium::LargeFolders => ("8Gi".to_owned(), "true".to_owned()),
        Medium::Tmpfs(mib) => (format!("{mib}Mi"), format!("mount -t tmpfs -o size={mib}m,mode=755 volume $path")),
    };
    let metadata = |name: &str| json!({ "name": name, "labels": { LABEL: "true" } });
    let class = |name: &str| {
        json!({
            "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": metadata(name),
            "provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer",
            "allowVolumeExpansion": true,
        })
    };
    let mut items: Vec<_> = classes.iter().copied().map(class).collect();
    for node in fixture.kubernetes.workers().await? {
        let mut paths = Vec::new();
        for (class, number) in classes.iter().flat_map(|class| (0..count).map(move |number| (class, number))) {
            let name = format!("{class}-{node}-{number}");
            let path = format!("{FOLDER}/{name}");
            let on_node = json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": [node] });
            items.push(json!({
                "apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata(&name),
                "spec": {
                    "capacity": { "storage": size }, "accessModes": ["ReadWriteOnce"], "storageClassName": class,
                    "local": { "path": path },
                    "nodeAffinity": { "required": { "nodeSelectorTerms": [{ "matchExpressions": [on_node] }] } },
                },
            }));
            paths.push(path);
        }
        // Root owns the folders, as on a new disk, so members can write to them only through their fsGroup.
        let script = format!(
            "umount {FOLDER}/* 2>/dev/null; rm -rf {FOLDER} && for path in {}; do mkdir -p -m 755 $path && {mount} || exit; done",
            paths.join(" ")
        );
        node_tool(&fixture.settings.root, &["sh", &node, &script]).await?;
    }
    let list = json!({ "apiVersion": "v1", "kind": "List", "items": items });
    run_with_input("kubectl", &["apply", "-f", "-"], &list.to_string()).await.map(drop)
}

/// The annotation of a default StorageClass.
pub(crate) const IS_DEFAULT: &str = "storageclass.kubernetes.io/is-default-class";

/// Creates `count` volumes on each worker for clusters that name no class. Of several default classes, Kubernetes takes
/// the newest.
pub(crate) async fn create_default_volumes(fixture: &Fixture, count: usize) -> Result<()> {
    create_volumes(fixture, &CLASSES[..1], Medium::LargeFolders, count).await?;
    kubectl(&["annotate", "--overwrite", "storageclass", CLASSES[0], &format!("{IS_DEFAULT}=true")]).await.map(drop)
}

/// Deletes the cluster, its PVCs, and all volumes.
pub(crate) async fn clear(cache: &Cache) -> Result<()> {
    cache.delete().await?;
    kubectl(&["-n", NAMESPACE, "delete", "pvc", "-l", &selector_of(cache), "--timeout=60s"]).await?;
    delete_volumes().await
}

/// Deletes the Kubernetes objects that `create_volumes` created.
pub(crate) async fn delete_volumes() -> Result<()> {
    kubectl(&["delete", "pv,storageclass", "-l", LABEL, "--timeout=60s"]).await.map(drop)
}

/// The label selector for the objects of a cluster, including those of earlier clusters with its name.
pub(crate) fn selector_of(cache: &Cache) -> String {
    format!("app.kubernetes.io/component=cache,app.kubernetes.io/instance={}", cache.name)
}

/// The storage class of each PVC, by the PVC's UID.
pub(crate) async fn pvcs_of(cache: &Cache) -> Result<BTreeMap<String, String>> {
    let each = r#"jsonpath={range .items[*]}{.metadata.uid} {.spec.storageClassName}{"\n"}{end}"#;
    let listed = kubectl(&["-n", NAMESPACE, "get", "pvc", "-l", &selector_of(cache), "-o", each]).await?;
    let pvcs = listed.lines().filter_map(|line| line.split_once(' '));
    Ok(pvcs.map(|(uid, class)| (uid.to_owned(), class.to_owned())).collect())
}

/// Waits until there is exactly one PVC for each entry of `classes`.
pub(crate) async fn wait_for_pvcs(cache: &Cache, classes: &[&str]) -> Result<()> {
    wait_for(&format!("claims of {classes:?}"), Duration::from_secs(60), || async {
        let pvcs = pvcs_of(cache).await?;
        let is_expected = pvcs.values().map(String::as_str).eq(classes.iter().copied());
        Ok(if is_expected { Ok(()) } else { Err(format!("there are {pvcs:?}")) })
    })
    .await
}
