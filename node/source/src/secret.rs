//! The source's credentials and certificates, from the files of a mounted Secret.

use std::path::PathBuf;

use ringmaster_tls::{ClientFiles, read_secret_file};
use rustls::ClientConfig;

use crate::SourceError;

/// Bitnami's charts use the last two keys, so their Secrets work unchanged.
const PASSWORD_KEYS: [&str; 3] = ["password", "redis-password", "valkey-password"];

#[derive(Debug)]
pub(crate) struct Secret(pub(crate) Option<PathBuf>);

/// The arguments of `AUTH`.
pub(crate) type Login = Vec<Vec<u8>>;

impl Secret {
    pub(crate) fn new(folder: Option<PathBuf>) -> Self {
        Self(folder)
    }

    pub(crate) fn login(&self) -> Result<Option<Login>, SourceError> {
        self.login_from("username", &PASSWORD_KEYS)
    }

    pub(crate) fn sentinel_login(&self) -> Result<Option<Login>, SourceError> {
        self.login_from("sentinel-username", &["sentinel-password"])
    }

    pub(crate) fn login_of(&self, user: &[u8]) -> Result<Option<Login>, SourceError> {
        // A Secret's keys have only these characters. Others could name a file outside its folder.
        if !user.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(byte)) {
            return Ok(None);
        }
        let password = self.read(&format!("password.{}", user.escape_ascii()))?;
        Ok(password.map(|password| vec![user.to_vec(), password]))
    }

    fn login_from(&self, user: &str, passwords: &[&str]) -> Result<Option<Login>, SourceError> {
        let password = passwords.iter().find_map(|key| self.read(key).transpose()).transpose()?;
        let user = self.read(user)?;
        Ok(password.map(|password| user.into_iter().chain([password]).collect()))
    }

    pub(crate) fn tls(&self) -> Result<ClientConfig, SourceError> {
        let files = self.0.as_deref().map_or_else(|| Ok(ClientFiles::default()), ClientFiles::read);
        files.and_then(|files| files.config()).map_err(SourceError::Secret)
    }

    /// Reads a text value, without the byte order mark and trailing line ending that editors add.
    fn read(&self, key: &str) -> Result<Option<Vec<u8>>, SourceError> {
        let Some(folder) = &self.0 else { return Ok(None) };
        let Some(bytes) = read_secret_file(folder, key).map_err(SourceError::Secret)? else { return Ok(None) };
        let (decoded, _, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
        // A password may be any bytes.
        let mut text =
            if is_malformed { bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes) } else { decoded.as_bytes() };
        while let [rest @ .., b'\r' | b'\n'] = text {
            text = rest;
        }
        Ok(Some(text.to_vec()).filter(|text| !text.is_empty()))
    }
}
