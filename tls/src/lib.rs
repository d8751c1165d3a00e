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

pub use certificate::{Certificate, CertificateFiles, CertificateProblem};
pub use client_files::{ClientFiles, read_secret_file};
pub use identity::{ClientCertificates, UserField};
pub use keys::{MemberKeys, Side, TlsFailure, connect_over_tls};
pub use pem::certificates;
pub use secrets::Secrets;
pub use trust::{Authorities, explain};

/// The cryptography of every TLS connection.
#[must_use]
#[expect(deprecated, reason = "it lacks post-quantum key exchange, but the alternative is a much larger C build")]
pub fn provider() -> std::sync::Arc<rustls::crypto::CryptoProvider> {
    rustls::crypto::ring::default_provider().into()
}

#[cfg(test)]
mod tests;
