//! The volumes and environment variables that `spec.follow` and `spec.sentinel` add to pods.

use k8s_openapi::api::core::v1::Volume;

use super::literal;
use super::stateful_set::secret_volume;
use crate::{NewMember, Spec, names};

pub(super) const SOURCE_VOLUME: &str = "source";
pub(crate) const SOURCE_SECRET_DIR: &str = "/etc/ringmaster/source";

/// The volume is optional, so that members still start after the Secret was deleted together with the source.
pub(crate) fn source_volume(secret_name: &str) -> Volume {
    let mut volume = secret_volume(SOURCE_VOLUME, secret_name.to_owned(), None);
    volume.secret.get_or_insert_default().optional = Some(true);
    volume
}

pub(super) fn environment(spec: &Spec, new: &NewMember) -> Vec<(&'static str, String)> {
    let secret = new.shard.and(spec.source_secret());
    let mut variables = Vec::from_iter(secret.map(|_| ("RINGMASTER_SOURCE_SECRET_DIR", SOURCE_SECRET_DIR.to_owned())));
    if let Some(name) = new.shard.and(spec.sentinel.as_ref()) {
        // Sentinel clients have no cluster support.
        let port = if spec.cluster_mode { names::PROXY_PORT } else { names::CLIENT_PORT };
        let service = names::client_service(&spec.name);
        variables.extend([
            ("RINGMASTER_SENTINEL_NAME", literal(name)),
            ("RINGMASTER_SENTINEL_PORT", names::SENTINEL_PORT.to_string()),
            ("RINGMASTER_SENTINEL_ANNOUNCE", format!("{service}.{}.svc:{port}", spec.namespace)),
        ]);
    }
    variables
}
