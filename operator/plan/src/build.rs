//! Renders a cluster as Kubernetes objects. The functions are pure: the same [`Spec`] always gives the same object.
//!
//! Services and PDBs are continually reconciled to what is rendered here. A member's StatefulSet is written once; only
//! its memory may be raised later.

mod addresses;
mod arguments;
mod limit_ranges;
mod migration;
mod network_policy;
mod pdbs;
mod proxy_service;
mod resize;
mod resources;
mod room_check;
mod scheduling;
mod services;
mod stateful_set;
mod volumes;

use k8s_openapi::api::core::v1::VolumeMount;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::ResourceExt;

use crate::crd::CacheCluster;
use crate::{Spec, names};

pub use addresses::{addresses, repoint_patch};
pub use arguments::{member_arguments, member_environment};
pub use limit_ranges::fit_limit_ranges;
pub(crate) use migration::{SOURCE_SECRET_DIR, source_volume};
pub use network_policy::network_policy;
pub use pdbs::{block_evictions_patch, pdbs};
pub use proxy_service::proxy_service;
pub(crate) use resize::has_grace_for;
pub use resize::{resized_pod, resized_stateful_set};
pub use resources::MemberMemory;
pub use room_check::{ROOM_CHECK, room_check};
pub use scheduling::with_less_affinity;
pub(crate) use services::for_clients;
pub use services::services;
pub use stateful_set::{CONTAINER, GRACE_S, stateful_set};
pub(crate) use stateful_set::{restricted_container, restricted_pod, token_volume};
pub use volumes::{
    adopt_pvc_patch, desired_volumes, expand_pvc_patch, protect_pvc_patch, pvc_owner_patch, storage_folders,
    store_size_patch,
};

/// Metadata for an object that is owned by the cluster, and so deleted with it.
#[must_use]
pub fn owned(spec: &Spec, name: String) -> ObjectMeta {
    metadata(&spec.namespace, &spec.name, &spec.uid, name)
}

/// Like [`owned`], for a cluster whose spec may be invalid.
#[must_use]
pub fn owned_by(cluster: &CacheCluster, name: String) -> ObjectMeta {
    metadata(&cluster.namespace().unwrap_or_default(), &cluster.name_any(), &cluster.uid().unwrap_or_default(), name)
}

fn metadata(namespace: &str, cluster: &str, uid: &str, name: String) -> ObjectMeta {
    ObjectMeta {
        name: Some(name),
        namespace: Some(namespace.to_owned()),
        labels: Some(names::labels(cluster, uid)),
        owner_references: Some(vec![OwnerReference {
            api_version: "cache.ringmaster.dev/v1alpha1".to_owned(),
            kind: "CacheCluster".to_owned(),
            name: cluster.to_owned(),
            uid: uid.to_owned(),
            controller: Some(true),
            block_owner_deletion: Some(true),
        }]),
        ..ObjectMeta::default()
    }
}

pub(crate) fn mount(name: &str, path: &str, read_only: bool) -> VolumeMount {
    VolumeMount {
        name: name.to_owned(),
        mount_path: path.to_owned(),
        read_only: read_only.then_some(true),
        ..VolumeMount::default()
    }
}

/// Escapes a container's argument or variable, in which the kubelet would expand `$(NAME)` and `$$`.
pub(crate) fn literal(text: &str) -> String {
    text.replace('$', "$$")
}
