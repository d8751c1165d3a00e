//! The source's credentials and certificates, from the files of a mounted Secret.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};

use ringmaster_tls::{Authorities, Certificate};
use rustls::ClientConfig;
use rustls::sign::SingleCertAndKey;

use crate::SourceError;

/// Bitnami's charts use the last two keys, so their Secrets work unchanged.
const PASSWORD_KEYS: [&str; 3] = ["password", "redis-password", "valkey-password"];
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

static SYSTEM_ROOTS: LazyLock<Authorities> =
    LazyLock::new(|| Authorities::default().with_system(rustls_native_certs::load_native_certs().certs));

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

    fn login_from(&self, user: &str, passwords: &[&str]) -> Result<Option<Login>, SourceError> {
        let password = passwords.iter().find_map(|key| self.read(key).transpose()).transpose()?;
        let user = self.read(user)?;
        Ok(password.map(|password| user.into_iter().chain([password]).collect()))
    }

    /// Trusts `ca.crt` if there is one, and otherwise the system's authorities.
    pub(crate) fn tls(&self) -> Result<ClientConfig, SourceError> {
        let authorities = match self.file("ca.crt")? {
            None => SYSTEM_ROOTS.clone(),
            Some(bundle) => Authorities::parse(&bundle).map_err(|error| bad("ca.crt", error))?,
        };
        let config = authorities.client_config().map_err(|error| bad("TLS", error))?;
        let Some(chain) = self.file("tls.crt")? else { return Ok(config.with_no_client_auth()) };
        let own = Certificate::parse(&chain, &self.file("tls.key")?.unwrap_or_default());
        let own = own.map_err(|error| bad("tls.crt and tls.key", error))?;
        Ok(config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own.key))))
    }

    /// Reads one file of the Secret. `None` if it is missing or contains only line endings.
    fn file(&self, key: &str) -> Result<Option<Vec<u8>>, SourceError> {
        let Some(folder) = &self.0 else { return Ok(None) };
        match std::fs::read(folder.join(key)) {
            Ok(bytes) => Ok(Some(bytes).filter(|bytes| bytes.iter().any(|byte| !b"\r\n".contains(byte)))),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(bad(key, error)),
        }
    }

    /// Reads a text value, without the byte order mark and trailing line ending that editors add.
    fn read(&self, key: &str) -> Result<Option<Vec<u8>>, SourceError> {
        let Some(bytes) = self.file(key)? else { return Ok(None) };
        if matches!(bytes[..], [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) {
            return Err(bad(key, "it is UTF-16: save it as UTF-8"));
        }
        let mut text = bytes.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&bytes);
        while let [rest @ .., b'\r' | b'\n'] = text {
            text = rest;
        }
        Ok(Some(text.to_vec()).filter(|text| !text.is_empty()))
    }
}

fn bad(key: &str, why: impl std::fmt::Display) -> SourceError {
    SourceError::Secret(format!("{key}: {why}"))
}
