//! The source's credentials and certificates, from the files of a mounted Secret.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};

use crate::SourceError;

/// Bitnami's charts use the last two, so their Secrets work as they are.
const PASSWORD_KEYS: [&str; 3] = ["password", "redis-password", "valkey-password"];
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

static SYSTEM_ROOTS: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    Arc::new(roots)
});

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
        let roots = match self.certificates("ca.crt")? {
            None => Arc::clone(&SYSTEM_ROOTS),
            Some(authorities) => {
                let mut roots = RootCertStore::empty();
                authorities.into_iter().try_for_each(|one| roots.add(one)).map_err(|error| bad("ca.crt", error))?;
                Arc::new(roots)
            }
        };
        let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let config = config.with_safe_default_protocol_versions().map_err(|error| bad("TLS", error))?;
        let config = config.with_root_certificates(roots);
        let Some(chain) = self.certificates("tls.crt")? else { return Ok(config.with_no_client_auth()) };
        let key = PrivateKeyDer::from_pem_slice(&self.read("tls.key")?.unwrap_or_default());
        let key = key.map_err(|_| bad("tls.key", "it contains no unencrypted PEM key"))?;
        config.with_client_auth_cert(chain, key).map_err(|error| bad("tls.key", error))
    }

    fn certificates(&self, key: &str) -> Result<Option<Vec<CertificateDer<'static>>>, SourceError> {
        let Some(pem) = self.read(key)? else { return Ok(None) };
        let all: Vec<_> =
            CertificateDer::pem_slice_iter(&pem).collect::<Result<_, _>>().map_err(|error| bad(key, error))?;
        if all.is_empty() { Err(bad(key, "it contains no PEM certificate")) } else { Ok(Some(all)) }
    }

    /// Drops what editors add to a file: a byte order mark, and the last line's end.
    fn read(&self, key: &str) -> Result<Option<Vec<u8>>, SourceError> {
        let Some(folder) = &self.0 else { return Ok(None) };
        let bytes = match std::fs::read(folder.join(key)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|error| bad(key, error))?,
        };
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
