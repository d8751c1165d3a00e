//! Reconciles the ring's ACL users with the spec and its Secrets. Users that clients have created or changed, and that
//! the spec does not list, are kept.

use std::collections::{BTreeMap, BTreeSet};

use ringmaster_ring::{Author, Command, Feature, MemberId, Ring, UserRules, UsersChange};

use super::draft::Draft;
use super::step::Step;
use crate::connection::mounted_password;
use crate::crd::{PASSWORDS_MAX, SecretKey, User};
use crate::observed::{PasswordDigests, PasswordProblem};
use crate::plan::facts::users::{DEFAULT, describe_problem, is_kept_for_buckets, of_resource};
use crate::plan::facts::view::View;
use crate::plan::facts::vocabulary::MEMBERS_TOO_OLD;

/// The passwords from the Secrets, by username.
type Passwords = BTreeMap<String, Result<PasswordDigests, PasswordProblem>>;

pub(crate) fn reconcile(view: &View<'_>, ring: &Ring, draft: &mut Draft) {
    let Some(passwords) = &view.observed.environment.user_passwords else { return };
    for User { name, password_secret, .. } in &view.spec.users {
        if ring.buckets.buckets.contains_key(name) {
            draft.warn(
                "NameTaken",
                format!("the user {name} is ignored because a bucket has the same name: rename the user"),
            );
        }
        if let (Some(wanted), Some(Err(problem))) = (password_secret, passwords_of(name, passwords)) {
            let missing = describe_problem(&problem, wanted, &view.spec.namespace, "auth.users");
            draft.warn("PasswordMissing", format!("the password of the user {name} cannot be updated: {missing}"));
        }
    }
    let if_version = ring.users.version;
    let author = Author::Resource;
    let deleted = BTreeSet::new();
    let change = UsersChange { if_version, author, users: desired_users(view, ring, passwords), deleted };
    if !ring.users.is_unchanged_by(&change) {
        let why = format!("Updating the users of {} from its spec and its Secrets.", view.spec.name);
        draft.step(Step::Propose(Command::Users(change)), why);
    }
}

/// Reports that a field of the spec is not applied yet, because the ring does not have the required feature.
pub(super) fn report_missing_feature(ring: &Ring, feature: Feature, field: &str, draft: &mut Draft) {
    let knows = |level| level >= feature.level();
    let mut members = ring.members.values().filter(|member| member.is_active());
    if members.all(|member| member.present.as_ref().is_some_and(|present| knows(present.feature_level))) {
        return draft.activities.push(format!("waiting for the ring to accept {field}"));
    }
    let why =
        format!("{field} is not applied yet because some members are too old: set spec.image to the current version");
    draft.warn(MEMBERS_TOO_OLD, why);
}

/// A user's passwords. `None` if the Secret could not be read.
fn passwords_of(name: &str, passwords: &Passwords) -> Option<Result<PasswordDigests, PasswordProblem>> {
    match passwords.get(name)? {
        Ok(digests) if digests.count() > PASSWORDS_MAX => Some(Err(PasswordProblem::TooMany)),
        found => Some(found.clone()),
    }
}

/// The users with which a ring is formed.
pub(super) fn initial(view: &View<'_>) -> BTreeMap<String, UserRules> {
    let environment = &view.observed.environment;
    let unread = Passwords::new();
    let passwords = environment.user_passwords.as_ref().unwrap_or(&unread);
    let rules = view.spec.users.iter().filter_map(|user| {
        let rules = rules_of(user, passwords).filter(|_| environment.is_valid("spec.auth"));
        let rules = rules.or_else(|| disabled_rules(user).filter(|_| view.spec.password.is_none()))?;
        Some((user.name.clone(), rules))
    });
    rules.collect()
}

/// A user's ACL rules, including the password digests. `None` while the passwords are unknown.
fn rules_of(User { name, rules, password_secret }: &User, passwords: &Passwords) -> Option<UserRules> {
    let digests: String = match password_secret {
        None => String::new(),
        Some(_) => passwords_of(name, passwords)?.ok()?.iter().map(|digest| format!(" #{digest}")).collect(),
    };
    // The passwords come last, so that no rule can reset them.
    Some(UserRules(format!("on {rules}{digests}")))
}

/// Rules that disable a user whose passwords are unknown. Only `default` needs them, because no other user can log in
/// unless the ring lists it.
fn disabled_rules(user: &User) -> Option<UserRules> {
    (user.name == DEFAULT).then(|| UserRules("off".to_owned()))
}

fn desired_users(view: &View<'_>, ring: &Ring, passwords: &Passwords) -> BTreeMap<String, UserRules> {
    // A new cluster has no clients yet that disabling `default` could lock out.
    let is_new = view.spec.observed_generation <= 1;
    let is_valid = view.observed.environment.is_valid("spec.auth");
    let rules = view.spec.users.iter().filter_map(|user| {
        // Keep the previous rules, so that an invalid rule, or a deleted, late or misspelled Secret, locks no client
        // out.
        let former = || of_resource(ring, &user.name).map(|user| user.rules.clone());
        let rules = rules_of(user, passwords).filter(|_| is_valid).or_else(former);
        let rules = rules.or_else(|| disabled_rules(user).filter(|_| is_new))?;
        Some((user.name.clone(), rules))
    });
    // Skip users that have a bucket's name, or the ring would reject the whole change.
    let mut wanted: BTreeMap<_, _> = rules.filter(|(name, _)| !ring.buckets.buckets.contains_key(name)).collect();
    // A member that was created without the `auth.passwordSecret` file would require no password at all, so the ring
    // keeps `default` until such members are gone. Retired members count, because they still accept clients.
    let may_run = |id: MemberId| view.status(id).is_some() || view.pod(id).is_some() && !view.is_on_lost_node(id);
    let running = ring.members.iter().filter(|(id, member)| member.is_active() || may_run(**id));
    let outdated = running.filter(|(_, member)| view.is_outdated(member));
    let mut mounted: BTreeSet<Option<SecretKey>> =
        outdated.map(|(id, _)| view.workload(*id).and_then(mounted_password)).collect();
    mounted.insert(view.spec.password.clone());
    let former = of_resource(ring, DEFAULT).map(|user| (DEFAULT.to_owned(), user.rules.clone()));
    if is_kept_for_buckets(view, ring) {
        wanted.remove(DEFAULT);
        wanted.extend(former);
    } else if view.spec.password.is_some() && mounted.len() > 1 {
        wanted.extend(with_all_passwords(view, ring, &mounted).map(|rules| (DEFAULT.to_owned(), rules)).or(former));
    }
    wanted
}

/// Rules for `default` with the passwords of all the `mounted` Secrets. While members mount different ones, no password
/// would otherwise work at every member. A former Secret that was deleted or emptied adds none, which revokes its
/// passwords. `None` if the spec's Secret is unusable, if one is unknown, or if that would undo a client's own rules.
fn with_all_passwords(view: &View<'_>, ring: &Ring, mounted: &BTreeSet<Option<SecretKey>>) -> Option<UserRules> {
    let mut digests = BTreeSet::new();
    for secret in mounted {
        match view.observed.environment.default_passwords.get(secret.as_ref()?)? {
            Ok(passwords) => digests.extend(passwords.iter()),
            Err(_) if *secret == view.spec.password => return None,
            Err(_) => {}
        }
    }
    let is_of_client = ring.users.users.get(DEFAULT).is_some_and(|user| user.author == Author::Client);
    let digests: String = digests.into_iter().map(|digest| format!(" #{digest}")).collect();
    (!is_of_client).then(|| UserRules(format!("on ~* &* +@all{digests}")))
}
