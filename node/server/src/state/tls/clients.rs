//! Verification of client certificates, against a CA bundle that can change while clients connect.

use std::sync::Arc;

use parking_lot::Mutex;
use ringmaster_tls::{Authorities, CertificateProblem, ClientCertificates};
use rustls::ServerConfig;
use rustls::server::NoServerSessionStorage;

#[derive(Debug)]
pub(super) struct ClientVerifier {
    pub(super) options: ClientCertificates,
    /// The last readable bundle, and the configuration built from it.
    loaded: Mutex<Option<(Vec<u8>, Arc<ServerConfig>)>>,
}

impl ClientVerifier {
    pub(super) fn new(options: ClientCertificates) -> Self {
        Self { options, loaded: Mutex::default() }
    }

    pub(super) fn config(&self) -> Option<Arc<ServerConfig>> {
        self.loaded.lock().as_ref().map(|(_, config)| Arc::clone(config))
    }

    /// Returns whether the bundle has changed. `base` provides the server's own certificate.
    pub(super) fn reload(&self, base: &ServerConfig) -> Result<bool, CertificateProblem> {
        let ClientCertificates { ca_file, are_required, user_from: _ } = &self.options;
        let unreadable = |why: String| CertificateProblem::Unreadable { what: ca_file.display().to_string(), why };
        let bundle = std::fs::read(ca_file).map_err(|error| unreadable(error.to_string()))?;
        if self.loaded.lock().as_ref().is_some_and(|(loaded, _)| *loaded == bundle) {
            return Ok(false);
        }
        let mut config = ServerConfig::builder_with_provider(Arc::clone(base.crypto_provider()))
            .with_safe_default_protocol_versions()
            .map_err(|error| unreadable(error.to_string()))?
            .with_client_cert_verifier(Authorities::parse(&bundle)?.client_verifier(*are_required)?)
            .with_cert_resolver(Arc::clone(&base.cert_resolver));
        // A resumed TLS session skips verification and gets new session tickets, so it could outlive its certificate
        // for ever.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        *self.loaded.lock() = Some((bundle, Arc::new(config)));
        Ok(true)
    }
}
