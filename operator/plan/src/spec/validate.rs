//! Validates the field groups that need no file of their own. Each validator passes its problems to `reject`. After a
//! problem, its result is only a placeholder.

use std::collections::{BTreeMap, BTreeSet};

use ringmaster_ring::ClusterUuid;

use super::{MEMBERS_MAX, NAME_LENGTH_MAX, parse_uid};
use crate::Bytes;
use crate::crd::{self, CacheCluster, CacheClusterSpec};
use crate::persistence::Persistence;
use crate::window::MaintenanceWindow;

/// The CPU request if the resource sets neither a request nor a limit. Without any, a member gets almost no CPU time on
/// a busy node, and loses its lease. It needs more under load, but at this value six members and a spare fit on a
/// four-CPU test cluster along with everything else. At 500m they would not.
const CPU_REQUEST: &str = "100m";
/// With less, a client could not even send values that would fit in the data memory.
const CLIENT_MEMORY_MIN: Bytes = Bytes(64 << 20);

/// Returns the cluster's name and the UUID of its ring.
pub(super) fn identity(
    cluster: &CacheCluster,
    reject: &mut impl FnMut(&'static str, &str),
) -> (String, Option<ClusterUuid>) {
    let uuid = parse_uid(cluster.ring_uid());
    if uuid.is_none() {
        let field = if cluster.spec.adopt_volumes_of.is_empty() { "metadata.uid" } else { "spec.adoptVolumesOf" };
        reject(field, "is no UUID");
    }
    let name = cluster.metadata.name.clone().unwrap_or_default();
    let is_label = name.starts_with(|c: char| c.is_ascii_lowercase())
        && !name.ends_with('-')
        && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-');
    if name.len() > NAME_LENGTH_MAX || !is_label {
        reject("metadata.name", "must be at most 40 lower-case letters, digits and '-', and begin with a letter");
    }
    (name, uuid)
}

pub(super) fn member_counts(spec: &CacheClusterSpec, reject: &mut impl FnMut(&'static str, &str)) {
    if !(1..=200).contains(&spec.shards) {
        reject("spec.shards", "must be between 1 and 200");
    }
    if !(1..=5).contains(&spec.copies) {
        reject("spec.copies", "must be between 1 and 5, the primary included");
    }
    if spec.shards.saturating_mul(spec.copies) > MEMBERS_MAX {
        reject("spec.shards", "times spec.copies must be at most 400");
    }
    if !spec.cluster_mode && spec.shards != 1 {
        reject("spec.clusterMode", "false needs shards: 1");
    }
    if !(1..=spec.copies.max(1)).contains(&spec.consistency.min_in_sync) {
        reject("spec.consistency.minInSync", "must be between 1 and copies");
    }
    if spec.maintenance.surge_max() == Some(0) {
        reject("spec.maintenance.maxSurge", "must be at least 1");
    }
}

pub(super) fn memory_max(text: &str, reject: &mut impl FnMut(&'static str, &str)) -> Bytes {
    let max = Bytes::parse(text).ok().filter(|max| *max >= Bytes(16 << 20));
    if max.is_none() {
        reject("spec.memory.max", "must be a quantity of at least 16Mi, in units such as Mi or Gi, for example 1Gi");
    }
    max.unwrap_or_default()
}

pub(super) fn storage(
    spec: &CacheClusterSpec,
    memory_max: Bytes,
    reject: &mut impl FnMut(&'static str, &str),
) -> Option<Persistence> {
    let persistence = Persistence::of(spec, memory_max).unwrap_or_else(|problem| {
        reject(problem.field, &problem.why);
        None
    });
    if spec.storage.sync == Some(crd::StorageSync::Always) && spec.consistency.acks == crd::Acks::Primary {
        reject("spec.storage.sync", "always needs consistency.acks: inSync");
    }
    persistence
}

pub(super) fn client_memory(text: &str, reject: &mut impl FnMut(&'static str, &str)) -> Option<Bytes> {
    let bytes = Bytes::parse(non_empty(text)?).ok().filter(|bytes| *bytes >= CLIENT_MEMORY_MIN);
    if bytes.is_none() {
        reject("spec.memory.clients", "must be empty or a quantity of at least 64Mi, for example 256Mi");
    }
    bytes
}

/// Returns the CPU request and limit.
pub(super) fn cpu(
    spec: &CacheClusterSpec,
    reject: &mut impl FnMut(&'static str, &str),
) -> (Option<String>, Option<String>) {
    let request = non_empty(&spec.resources.requests.cpu);
    let limit = non_empty(&spec.resources.limits.cpu);
    let mut microcores = |field, text: Option<&str>| {
        let parsed = Bytes::parse_scaled(text?, 1_000_000).filter(|cpu| cpu.0 > 0);
        if parsed.is_none() {
            reject(field, "must be a quantity such as 500m or 2");
        }
        parsed
    };
    let both = microcores("spec.resources.requests.cpu", request).zip(microcores("spec.resources.limits.cpu", limit));
    if both.is_some_and(|(request, limit)| request > limit) {
        reject("spec.resources.requests.cpu", "must not be above resources.limits.cpu");
    }
    // Without a request, Kubernetes uses the limit as the request.
    let request = request.or(limit.is_none().then_some(CPU_REQUEST));
    (request.map(str::to_owned), limit.map(str::to_owned))
}

/// Returns the limit on bytes per second of a sync, and the maintenance window.
pub(super) fn maintenance(
    maintenance: &crd::Maintenance,
    reject: &mut impl FnMut(&'static str, &str),
) -> (Option<Bytes>, Option<MaintenanceWindow>) {
    let sync_limit = non_empty(&maintenance.sync_bytes_per_second).map(Bytes::parse).transpose();
    if sync_limit.is_err() {
        reject("spec.maintenance.syncBytesPerSecond", "must be empty or a quantity such as 50Mi");
    }
    let window = maintenance.window.as_ref().map(MaintenanceWindow::of).transpose();
    if let Err(why) = &window {
        reject("spec.maintenance.window", why);
    }
    (sync_limit.unwrap_or_default(), window.unwrap_or_default())
}

/// Checks how clients log in: with a password or with a certificate.
pub(super) fn auth(spec: &CacheClusterSpec, reject: &mut impl FnMut(&'static str, &str)) {
    if let Some((field, why)) = auth_problem(&spec.auth) {
        reject(field, &why);
    }
    if spec.tls.as_ref().is_some_and(|tls| tls.requires_client_certificates() && tls.mode == crd::TlsMode::Optional) {
        reject(
            "spec.tls.clientCertificates.mode",
            "must be Optional while tls.mode is Optional, because plaintext clients have no certificate",
        );
    }
}

pub(super) fn config(spec: &CacheClusterSpec, reject: &mut impl FnMut(&'static str, &str)) -> BTreeMap<String, String> {
    let config: BTreeMap<String, String> =
        spec.config.iter().map(|(name, value)| (name.to_ascii_lowercase(), value.0.clone())).collect();
    if config.len() < spec.config.len() {
        reject("spec.config", "lists a setting twice (names are case-insensitive)");
    }
    config
}

pub(super) fn image<'a>(own: &'a str, default: &'a str, reject: &mut impl FnMut(&'static str, &str)) -> &'a str {
    let image = non_empty(own).unwrap_or(default);
    if image.is_empty() {
        reject("spec.image", "is required because the operator has no default image");
    }
    image
}

/// Repeats the API server's checks of `auth`. The ACL rules themselves are checked with the members' code: see
/// [`crate::observed::Environment::invalid_settings`].
fn auth_problem(auth: &crd::Auth) -> Option<(&'static str, String)> {
    if auth.generate_password == Some(true) && auth.password_secret.is_some() {
        return Some(("spec.auth.generatePassword", "cannot be combined with auth.passwordSecret".to_owned()));
    }
    let names: BTreeSet<&str> = auth.users.iter().map(|user| user.name.as_str()).collect();
    if names.len() < auth.users.len() {
        return Some(("spec.auth.users", "lists a user twice".to_owned()));
    }
    if auth.users.len() > crd::USERS_MAX {
        return Some(("spec.auth.users", format!("must have at most {} entries", crd::USERS_MAX)));
    }
    if !auth.users.is_empty() && auth.password_secret.is_some() == names.contains("default") {
        let why = "must define the default user exactly once: by a generated password, by auth.passwordSecret, or by listing default";
        return Some(("spec.auth.users", why.to_owned()));
    }
    auth.users.iter().find_map(|crd::User { name, rules, password_secret }| {
        let mut words = rules.split(|c: char| c.is_ascii_whitespace() || c == '(');
        let is_word = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_graphic());
        if !is_word {
            Some(("spec.auth.users.name", format!("must be printable ASCII without spaces, but is {name:?}")))
        } else if words.clone().any(|word| word.starts_with(['<', '>', '#', '!'])) {
            Some((
                "spec.auth.users.rules",
                format!("the rules of {name} contain a password: put passwords into a Secret"),
            ))
        } else if rules.len() > crd::RULES_LENGTH_MAX {
            Some((
                "spec.auth.users.rules",
                format!("the rules of {name} must be at most {} characters long", crd::RULES_LENGTH_MAX),
            ))
        } else if password_secret.is_none() && !words.any(|word| matches!(word, "nopass" | "off" | "resetpass")) {
            Some(("spec.auth.users", format!("the user {name} needs passwordSecret, or nopass or off in its rules, or resetpass to log in by certificate")))
        } else {
            None
        }
    })
}

fn non_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}
