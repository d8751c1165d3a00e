//! The files of a mounted Secret with which a client verifies a server, and proves its own identity.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use rustls::ClientConfig;
use rustls::sign::SingleCertAndKey;

use crate::{Authorities, Certificate};

static SYSTEM_ROOTS: LazyLock<Authorities> =
    LazyLock::new(|| Authorities::default().with_system(rustls_native_certs::load_native_certs().certs));

/// The contents of `ca.crt`, `tls.crt` and `tls.key`. Each is optional.
#[derive(Default, PartialEq, Eq)]
pub struct ClientFiles {
    authorities: Option<Vec<u8>>,
    chain: Option<Vec<u8>>,
    key: Option<Vec<u8>>,
}

impl ClientFiles {
    /// # Errors
    /// A file cannot be read. The message names it.
    pub fn read(folder: &Path) -> Result<Self, String> {
        let file = |name| read_secret_file(folder, name);
        Ok(Self { authorities: file("ca.crt")?, chain: file("tls.crt")?, key: file("tls.key")? })
    }

    /// Trusts `ca.crt` if there is one, and otherwise the system's authorities.
    ///
    /// # Errors
    /// A file is invalid. The message names it.
    pub fn config(&self) -> Result<ClientConfig, String> {
        let authorities = match &self.authorities {
            None => SYSTEM_ROOTS.clone(),
            Some(bundle) => Authorities::parse(bundle).map_err(|error| format!("ca.crt: {error}"))?,
        };
        let config = authorities.client_config().map_err(|error| format!("TLS: {error}"))?;
        let Some(chain) = &self.chain else { return Ok(config.with_no_client_auth()) };
        let own = Certificate::parse(chain, self.key.as_deref().unwrap_or_default());
        let own = own.map_err(|error| format!("tls.crt and tls.key: {error}"))?;
        Ok(config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own.key))))
    }
}

impl std::fmt::Debug for ClientFiles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClientFiles")
    }
}

/// Reads one file of a Secret. `None` if it is missing or contains only line endings.
///
/// # Errors
/// The file cannot be read. The message names it.
pub fn read_secret_file(folder: &Path, name: &str) -> Result<Option<Vec<u8>>, String> {
    match std::fs::read(folder.join(name)) {
        Ok(bytes) => Ok(Some(bytes).filter(|bytes| bytes.iter().any(|byte| !b"\r\n".contains(byte)))),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(format!("{name}: {error}")),
    }
}
