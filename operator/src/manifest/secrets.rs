//! Looks up passwords and certificates in a manifest file's Secrets, for the playground.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Secret;
use ringmaster_controller::certificate::{CERTIFICATE, KEY};
use ringmaster_controller::reconcile::new_password;
use ringmaster_plan::crd::SecretKey;
use ringmaster_plan::observed::{PasswordDigests, PasswordProblem};

use super::Documents;

impl Documents {
    /// Generates and returns the `default` user's password, if the spec asks for one that the file does not have.
    pub(crate) fn generate_password(&mut self) -> Option<String> {
        self.cluster = self.cluster.with_password_secret().into_owned();
        let SecretKey { name, key } = self.cluster.spec.auth.password_secret.clone()?;
        let password = self.password().is_none().then(new_password)?;
        self.secrets.entry(name).or_default().string_data.get_or_insert_default().insert(key, password.clone());
        Some(password)
    }

    /// The password that `auth.passwordSecret` refers to, if the field is set and the file has the Secret.
    pub(crate) fn password(&self) -> Option<Vec<u8>> {
        let SecretKey { name, key } = self.cluster.spec.auth.password_secret.as_ref()?;
        self.secret_value(name, key)
    }

    /// The passwords in the Secrets that `auth.users` refers to, by user name.
    pub(crate) fn passwords_of_users(&self) -> BTreeMap<String, Result<PasswordDigests, PasswordProblem>> {
        let users = self.cluster.spec.auth.users.iter();
        let read = users.filter_map(|user| {
            let SecretKey { name, key } = user.password_secret.as_ref()?;
            let secret = self.secrets.contains_key(name);
            let missing = if secret { PasswordProblem::KeyMissing(Vec::new()) } else { PasswordProblem::SecretMissing };
            let passwords = self.secret_value(name, key).ok_or(missing);
            let digests = passwords.and_then(|text| PasswordDigests::of(&text).ok_or(PasswordProblem::Empty));
            Some((user.name.clone(), digests))
        });
        read.collect()
    }

    /// The certificate and key in the Secret that `tls.secretName` refers to.
    pub(crate) fn certificate(&self) -> Option<[Vec<u8>; 2]> {
        let name = &self.cluster.spec.tls.as_ref()?.secret_name;
        Some([self.secret_value(name, CERTIFICATE)?, self.secret_value(name, KEY)?])
    }

    /// All keys of a Secret, with their values.
    pub(crate) fn secret_data(&self, name: &str) -> Option<BTreeMap<String, Vec<u8>>> {
        let Secret { string_data, data, .. } = self.secrets.get(name)?;
        let keys = string_data.iter().flat_map(BTreeMap::keys).chain(data.iter().flat_map(BTreeMap::keys));
        keys.map(|key| Some((key.clone(), self.secret_value(name, key)?))).collect()
    }

    pub(crate) fn secret_value(&self, secret: &str, key: &str) -> Option<Vec<u8>> {
        let Secret { string_data, data, .. } = self.secrets.get(secret)?;
        // `stringData` overrides `data`, as in the API server.
        let text = string_data.as_ref().and_then(|all| all.get(key)).map(|text| text.clone().into_bytes());
        text.or_else(|| data.as_ref()?.get(key).map(|bytes| bytes.0.clone()))
    }
}
