//! Reads and verifies the certificates that users provide, and derives the members' keys from the ring's secret.
//!
//! In: file contents. Out: the types that rustls needs, or an error that names the cause and never quotes key material.
//! Members and the operator share this code, so the status predicts what a member will do with a Secret.

mod certificate;
mod client_files;
mod identity;
pub mod keys;
mod pem;
mod secrets;
mod trust;

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::{self, kx_group};

pub use certificate::{Certificate, CertificateFiles, CertificateProblem};
pub use client_files::{ClientFiles, read_secret_file};
pub use identity::{ClientCertificates, UserField};
pub use keys::{MemberKeys, Side, TlsFailure, connect_over_tls};
pub use pem::certificates;
pub use secrets::Secrets;
pub use trust::{Authorities, explain};

/// The cryptography of a TLS client, and of all keys and certificates. It sends its key share for the quickest group.
#[must_use]
#[expect(deprecated, reason = "it lacks post-quantum key exchange, but the alternative is a much larger C build")]
pub fn provider() -> Arc<CryptoProvider> {
    let kx_groups = vec![kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1];
    Arc::new(CryptoProvider { kx_groups, ..ring::default_provider() })
}

/// The cryptography of a TLS server. It lacks the key exchange with P-384, which rustls would demand of every client
/// that supports it. That takes another round trip and over ten times the CPU of X25519, so the connections that return
/// after a crash would hold up a member's serving thread.
#[must_use]
pub fn server_provider() -> Arc<CryptoProvider> {
    let kx_groups = vec![kx_group::X25519, kx_group::SECP256R1];
    Arc::new(CryptoProvider { kx_groups, ..Arc::unwrap_or_clone(provider()) })
}

#[cfg(test)]
mod tests;
