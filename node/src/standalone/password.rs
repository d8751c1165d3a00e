//! Finds the password of a standalone server's user `default`, hands it to the member as a file, and protects a server
//! that has none.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use ringmaster_server::{Acl, UserFiles};

use super::{RedisSettings, Standalone, TemporaryFiles, directives};
use crate::options::LOOPBACK;

impl Standalone {
    pub(super) fn has_password(&self) -> bool {
        self.password.as_ref().is_some_and(|password| !password.is_empty()) || self.password_file.is_some()
    }

    /// Takes the password from the variables of other images, unless it has its own. Returns a note if it does.
    pub(super) fn take_password_variables(&mut self) -> anyhow::Result<Option<String>> {
        if self.has_password() {
            return Ok(None);
        }
        let name = match (directives::variable("PASSWORD_FILE")?, directives::variable("PASSWORD")?) {
            (Some((name, path)), _) => {
                self.password_file = Some(path.into());
                name
            }
            (None, Some((name, password))) => {
                self.password = Some(password);
                name
            }
            (None, None) => return Ok(None),
        };
        Ok(Some(format!("clients need the password in {name}, unless requirepass names another")))
    }

    /// Keeps other machines out of a server that needs no password, unless it was told to admit them.
    pub(super) fn protect(
        &mut self,
        redis: &RedisSettings,
        acl_file: Option<&Path>,
        notes: &mut Vec<String>,
    ) -> anyhow::Result<()> {
        let acl = Acl::default();
        UserFiles::new(acl_file.map(Path::to_owned), None).read_into(&acl)?;
        if self.has_password() || acl.is_authentication_required() {
            return Ok(());
        }
        let allows_empty = std::env::var("ALLOW_EMPTY_PASSWORD").unwrap_or_default().to_ascii_lowercase();
        ensure!(
            !["no", "false", "0"].contains(&allows_empty.as_str()),
            "there is no password, and ALLOW_EMPTY_PASSWORD forbids that"
        );
        if redis.is_protected(self) {
            self.bind = Some(LOOPBACK.to_owned());
            notes.push(
                "protected mode admits only clients on this machine: start with a password to admit others".to_owned(),
            );
        }
        Ok(())
    }

    /// The file from which the member reads its passwords.
    pub(super) fn password_file(
        &self,
        files: &mut TemporaryFiles,
        notes: &mut Vec<String>,
    ) -> anyhow::Result<Option<PathBuf>> {
        if let Some(password) = self.password.as_ref().filter(|password| !password.is_empty()) {
            ensure!(self.password_file.is_none(), "--password cannot be used with --password-file");
            ensure!(!password.contains(['\n', '\r']), "the password contains a line break");
            return files.add_secret(password).map(Some);
        }
        let Some(path) = &self.password_file else { return Ok(None) };
        let text =
            directives::read_text(path).with_context(|| format!("cannot read the passwords in {}", path.display()))?;
        if text.split(|byte| *byte == b'\n').any(|line| line.trim_ascii() != line || str::from_utf8(line).is_err()) {
            notes.push(format!(
                "a password in {} has spaces around it or is not UTF-8, and clients must send it so",
                path.display()
            ));
        }
        // The member follows changes of the file itself, but reads it only as it is, apart from `\r\n`.
        let raw = std::fs::read(path)?;
        let is_plain = raw
            .split(|byte| *byte == b'\n')
            .map(|line| line.strip_suffix(b"\r").unwrap_or(line))
            .eq(text.split(|byte| *byte == b'\n'));
        if is_plain { Ok(Some(path.clone())) } else { files.add_secret(text).map(Some) }
    }
}
