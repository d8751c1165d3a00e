//! The ring's ACL users, the password that `default` must keep, and the problems of password Secrets.

use ringmaster_ring::{Author, Ring, RingUser};

use super::view::View;
use crate::Spec;
use crate::buckets::needs_no_password;
use crate::crd::{CacheClusterSpec, PASSWORDS_MAX, SecretKey};
use crate::observed::{Observed, PasswordProblem};

/// The user that clients without a username log in as.
pub(crate) const DEFAULT: &str = "default";

/// The spec with its effective password. When `default` moves from `auth.passwordSecret` to `auth.users`, new members
/// keep the password file until the ring has the user, because with neither they would require no password. They also
/// keep the file while the ring has buckets.
pub(crate) fn effective_spec(observed: &Observed, spec: Spec) -> Spec {
    let has_default = |ring: &Ring| of_resource(ring, DEFAULT).is_some();
    let is_needed = !spec.users.is_empty() || observed.ring.as_ref().is_some_and(|ring| !ring.buckets.is_empty());
    if !is_needed || spec.password.is_some() || observed.ring.as_ref().is_some_and(has_default) {
        return spec;
    }
    let mut recipes = observed.workloads.values().rev().filter_map(|workload| workload.set.as_ref()?.recipe.as_ref());
    let newest = recipes.find_map(|recipe| serde_json::from_str::<CacheClusterSpec>(recipe).ok());
    match newest.and_then(|newest| newest.auth.password_secret) {
        Some(password) => spec.with_password(password),
        None => spec,
    }
}

/// A user of the ring, unless a client created it.
pub(crate) fn of_resource<'a>(ring: &'a Ring, name: &str) -> Option<&'a RingUser> {
    ring.users.users.get(name).filter(|user| user.author == Author::Resource)
}

/// Whether `default` keeps its password although the spec removes it. Otherwise any client could monitor and flush all
/// buckets.
pub(crate) fn is_kept_for_buckets(view: &View<'_>, ring: &Ring) -> bool {
    let spec = &view.observed.cluster.spec;
    let has_password = |user: &RingUser| !needs_no_password(&user.rules.0);
    // A user that the spec lists overrides a client's changes to that user.
    let by_client = spec.auth.listed_default().is_some() && ring.users.users.get(DEFAULT).is_some_and(has_password);
    let is_closed = of_resource(ring, DEFAULT).map_or(view.spec.password.is_some() || by_client, has_password);
    !ring.buckets.is_empty() && spec.admits_anyone() && is_closed
}

/// Describes the problem with a password Secret, and how to fix it. `field` is the spec field that references the
/// Secret.
pub(crate) fn describe_problem(problem: &PasswordProblem, wanted: &SecretKey, namespace: &str, field: &str) -> String {
    let SecretKey { name, key } = wanted;
    match problem {
        PasswordProblem::SecretMissing => format!(
            "the Secret {name} in {field} does not exist: `kubectl create secret generic {name} -n {namespace} --from-literal={key}=...`"
        ),
        PasswordProblem::KeyMissing(keys) => format!(
            "the Secret {name} has no key {key} (its keys: {}): correct {field}.key",
            if keys.is_empty() { "none".to_owned() } else { keys.join(", ") }
        ),
        PasswordProblem::Empty => format!("the key {key} of the Secret {name} is empty"),
        PasswordProblem::TooMany => {
            format!("the key {key} of the Secret {name} has more than {PASSWORDS_MAX} lines: remove old passwords")
        }
    }
}
