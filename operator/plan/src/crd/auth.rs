//! `spec.auth`: client passwords and ACL users.

use std::borrow::Cow;

use kube::ResourceExt;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Serialize};

use super::{CacheCluster, cel, cels, rules};

/// Client authentication.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Auth {
    /// Requires a random password for the `default` user. The operator creates the Secret `NAME-password` if it does
    /// not exist, and never changes it. Applications read the password from the Secret `NAME-connection`. It cannot be
    /// combined with `passwordSecret`. Default: `false`. Changing it starts a rolling update.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub generate_password: bool,
    /// The Secret with the password of the `default` user, which clients without a username log in as. Default: no
    /// password is required. The Secret may hold several passwords, one per line, and all are accepted. To rotate the
    /// password without downtime, add the new one as another line, wait two minutes, update the clients, and remove the
    /// old line. Referencing a different Secret or key starts a rolling update.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password_secret: Option<SecretKey>,
    /// Additional ACL users, at most 64. Clients cannot modify them. If you list any, also define the `default` user:
    /// set `generatePassword` or `passwordSecret`, or list `default` here. Default: none. Example: `[{name: shop, rules:
    /// "~shop:* +@all -@dangerous", passwordSecret: {name: shop-cache}}]`. Changes apply without replacing members.
    #[schemars(schema_with = "users")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub users: Vec<User>,
}

/// An ACL user.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct User {
    /// The username that clients log in with. Example: `shop`.
    #[schemars(extend("maxLength" = 128, "x-kubernetes-validations" = cel("self.matches('^[!-~]+$')", "auth.users[].name must be printable ASCII without spaces, for example shop")))]
    pub name: String,
    /// The user's permissions, in the syntax of `ACL SETUSER`. Passwords belong in a Secret and are rejected here.
    /// Example: `~shop:* +@all -@dangerous`.
    #[schemars(extend("maxLength" = RULES_LENGTH_MAX))]
    pub rules: String,
    /// The Secret with the user's passwords, one per line. All are accepted, and changes take effect within a minute.
    /// Default: none, which requires `nopass`, `off` or `resetpass` (only a client certificate logs in) in `rules`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password_secret: Option<SecretKey>,
}

/// The limits on a user's rules and number of passwords. The ring accepts 4 KiB for both together.
pub(crate) const RULES_LENGTH_MAX: usize = 2_048;
pub(crate) const PASSWORDS_MAX: usize = 16;
pub(crate) const USERS_MAX: usize = 64;

impl Auth {
    /// The Secret with the password of the `default` user, which clients without a username log in as.
    #[must_use]
    pub fn default_secret(&self) -> Option<&SecretKey> {
        let listed = self.users.iter().find(|user| user.name == "default");
        self.password_secret.as_ref().or(listed.and_then(|user| user.password_secret.as_ref()))
    }
}

impl CacheCluster {
    /// Where the operator stores the password, if `auth.generatePassword` asks for one.
    #[must_use]
    pub fn generated_password(&self) -> Option<SecretKey> {
        let Auth { generate_password, password_secret, .. } = &self.spec.auth;
        (*generate_password && password_secret.is_none())
            .then(|| SecretKey { name: format!("{}-password", self.name_any()), key: password_key() })
    }

    /// Where the password of the `default` user is, whether it is generated or not.
    #[must_use]
    pub fn default_password(&self) -> Option<SecretKey> {
        self.generated_password().or_else(|| self.spec.auth.default_secret().cloned())
    }

    /// The same cluster with `generatePassword` spelled out as the `passwordSecret` that it stands for.
    #[must_use]
    pub fn with_password_secret(&self) -> Cow<'_, Self> {
        let mut cluster = Cow::Borrowed(self);
        if let Some(generated) = self.generated_password() {
            let auth = &mut cluster.to_mut().spec.auth;
            (auth.generate_password, auth.password_secret) = (false, Some(generated));
        }
        cluster
    }
}

/// CEL rules over a list need a maximum size. The rules are declared on the list, because the cost of a rule on the
/// items would be counted once for each item.
fn users(generator: &mut SchemaGenerator) -> Schema {
    let mut schema = Vec::<User>::json_schema(generator);
    schema.insert("maxItems".to_owned(), USERS_MAX.into());
    schema.insert("x-kubernetes-list-type".to_owned(), "map".into());
    schema.insert("x-kubernetes-list-map-keys".to_owned(), vec!["name"].into());
    let rules = cels([
        (
            "self.all(user, has(user.passwordSecret) || user.rules.matches('(^|[[:space:]])(nopass|off|resetpass)([[:space:]]|$)'))",
            "each entry of auth.users needs passwordSecret, or nopass or off in its rules, or resetpass for a user who logs in by certificate",
        ),
        (
            "self.all(user, !user.rules.matches('(^|[[:space:](])[<>#!]'))",
            "auth.users[].rules must not contain passwords: put passwords into a Secret and reference it in passwordSecret",
        ),
    ]);
    schema.insert("x-kubernetes-validations".to_owned(), rules);
    schema
}

/// A reference to one key of a Secret.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SecretKey {
    /// The name of a Secret in this namespace.
    #[schemars(extend("maxLength" = 253, "x-kubernetes-validations" = [{"rule": "self.size() >= 1", "message": "passwordSecret.name must name a Secret in this namespace"}, rules::object_name("passwordSecret.name")]))]
    pub name: String,
    /// The key in the Secret. Default: `password`.
    #[serde(default = "password_key")]
    #[schemars(extend("x-kubernetes-validations" = cel("self.size() >= 1 && self.size() <= 253", "passwordSecret.key must name a key of that Secret, for example password")))]
    pub key: String,
}

fn password_key() -> String {
    "password".to_owned()
}
