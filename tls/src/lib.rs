//! Reads and verifies the certificates that users provide, and derives the members' keys from the ring's secret.
//!
//! In: the contents of files. Out: what rustls needs, or a message that names the cause and holds no part of a key.
//! Members and the operator share this code, so the status predicts what a member will do with a Secret.

mod certificate;
mod identity;
pub mod keys;
mod pem;
mod secrets;
mod trust;

pub use certificate::{Certificate, CertificateFiles, CertificateProblem};
pub use identity::{ClientCertificates, UserField};
pub use keys::{MemberKeys, Side, TlsFailure, connect_over_tls};
pub use secrets::Secrets;
pub use trust::{Authorities, explain};

#[cfg(test)]
mod tests;
