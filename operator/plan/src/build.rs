//! How a cluster looks as Kubernetes objects. Leaves that compute: a [`Spec`] in, an object out, the same each time.
//!
//! Services and disruption budgets are kept as rendered here. A member's StatefulSet is written once; only its memory may be raised.

mod addresses;
mod arguments;
mod budgets;
mod migration;
mod network_policy;
mod outside;
mod resize;
mod resources;
mod scheduling;
mod services;
mod stateful_set;
mod volumes;

use k8s_openapi::api::core::v1::VolumeMount;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

use crate::{Spec, names};

pub use addresses::addresses;
pub use arguments::{member_arguments, member_environment};
pub use budgets::budgets;
pub(crate) use migration::{SOURCE_SECRET_DIR, source_volume};
pub use network_policy::network_policy;
pub use outside::outside;
pub(crate) use resize::has_grace_for;
pub use resize::{resized_pod, resized_set};
pub use resources::MemberMemory;
pub use scheduling::with_less_affinity;
pub use services::services;
pub use stateful_set::{CONTAINER, GRACE_S, has_foreign_seeds, stateful_set};
pub(crate) use stateful_set::{restricted_container, restricted_pod, token_volume};
pub use volumes::{grown_claim, owned_claim, protected_claim, storage_folders, wanted_volumes};

/// Metadata of an object that goes when its cluster goes.
#[must_use]
pub fn owned(spec: &Spec, name: String) -> ObjectMeta {
    ObjectMeta {
        name: Some(name),
        namespace: Some(spec.namespace.clone()),
        labels: Some(names::labels(&spec.name, &spec.uid)),
        owner_references: Some(vec![OwnerReference {
            api_version: "cache.ringmaster.dev/v1alpha1".to_owned(),
            kind: "CacheCluster".to_owned(),
            name: spec.name.clone(),
            uid: spec.uid.clone(),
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
