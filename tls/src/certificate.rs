//! Loads a certificate with its key, and checks it for problems that would make clients reject it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::verify_server_name;
use rustls::crypto::ring;
use rustls::pki_types::ServerName;
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use x509_cert::der::{Decode, Encode};

use crate::{UserField, pem};

/// In a mounted Secret, each file is a symlink into this directory, which Kubernetes swaps atomically.
const DATA_DIR: &str = "..data";
/// How many attempts are made to read the files, since a Secret update can remove them during a read.
const READS_MAX: usize = 3;
const SUPPORTED_KEYS: &str =
    "it must be RSA with 2048 to 4096 bits, ECDSA with the named curve P-256 or P-384, or Ed25519";
const NO_HOSTS: &str = "no host (its subjectAltName has no DNS name, and most clients ignore the common name)";

/// A certificate chain with its matching private key.
#[derive(Clone, Debug)]
pub struct Certificate {
    pub key: Arc<CertifiedKey>,
    /// The certificate's DNS names.
    hosts: Vec<String>,
    /// The validity period, in seconds since 1970.
    pub not_before_s: u64,
    pub not_after_s: u64,
}

/// What is wrong with a certificate or its key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CertificateProblem {
    #[error("{what} cannot be read: {why}")]
    Unreadable { what: String, why: String },
    #[error("the key does not belong to the certificate")]
    Mismatched,
    #[error("the certificate expired {ago} ago: renew it")]
    Expired { ago: String },
    #[error("the certificate is valid only {from} from now on")]
    NotYetValid { from: String },
    /// `named` lists the hosts that the certificate does cover.
    #[error("the certificate names {named}, and not {name}")]
    LacksName { name: String, named: String },
}

impl CertificateProblem {
    /// The CamelCase reason for a Kubernetes condition.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Unreadable { .. } => "CertificateUnreadable",
            Self::Mismatched => "CertificateMismatched",
            Self::Expired { .. } => "CertificateExpired",
            Self::NotYetValid { .. } => "CertificateNotYetValid",
            Self::LacksName { .. } => "CertificateLacksName",
        }
    }
}

impl Certificate {
    /// Reads a chain, in any order, and the key of one of its certificates: PKCS#1, SEC1 or PKCS#8.
    ///
    /// # Errors
    /// The chain or the key cannot be parsed, or the key matches no certificate.
    pub fn parse(chain: &[u8], key: &[u8]) -> Result<Self, CertificateProblem> {
        let unreadable = |what: &str, why: &str| CertificateProblem::Unreadable { what: what.into(), why: why.into() };
        let mut chain = pem::certificates(chain).map_err(|why| unreadable("the certificate", why))?;
        let key = pem::key(key).map_err(|why| unreadable("the key", why))?;
        let key = ring::sign::any_supported_type(&key).map_err(|_| unreadable("the key", SUPPORTED_KEYS))?;
        // The check in rustls rejects X.509 version 1, which many clients accept.
        let has_key = |certificate: &x509_cert::Certificate| {
            let public = certificate.tbs_certificate().subject_public_key_info().to_der().ok();
            public.zip(key.public_key()).is_some_and(|(public, own)| public == own.as_ref())
        };
        let parsed: Vec<_> = chain.iter().map(|der| x509_cert::Certificate::from_der(der)).collect();
        let Some((at, Ok(own))) = parsed.iter().enumerate().find(|(_, one)| one.as_ref().is_ok_and(has_key)) else {
            let damage = parsed.iter().find_map(|one| one.as_ref().err().map(ToString::to_string));
            return Err(damage.map_or(CertificateProblem::Mismatched, |why| unreadable("the certificate", &why)));
        };
        // Puts the leaf first, which also corrects a chain that was written from the root down.
        chain.get_mut(..=at).unwrap_or_default().reverse();
        let hosts = chain.first().map(|own| UserField::Dns.values(own)).unwrap_or_default();
        let (not_before_s, not_after_s) = validity_s(own);
        Ok(Self { key: Arc::new(CertifiedKey::new(chain, key)), hosts, not_before_s, not_after_s })
    }

    /// Whether the certificate's DNS names match `host`. A wildcard matches only the first label.
    pub fn matches_host(&self, host: &str) -> bool {
        let rest = host.split_once('.').map(|(_, rest)| rest);
        self.hosts.iter().any(|named| match named.strip_prefix("*.") {
            Some(named) => rest.is_some_and(|rest| rest.eq_ignore_ascii_case(named)),
            None => named.eq_ignore_ascii_case(host),
        })
    }

    /// Why a client that connects to `name` at `now_s` would reject the certificate, if it would.
    #[must_use]
    pub fn problem(&self, name: &str, now_s: u64) -> Option<CertificateProblem> {
        if now_s > self.not_after_s {
            return Some(CertificateProblem::Expired { ago: format_duration(now_s.saturating_sub(self.not_after_s)) });
        }
        if now_s < self.not_before_s {
            return Some(CertificateProblem::NotYetValid {
                from: format_duration(self.not_before_s.saturating_sub(now_s)),
            });
        }
        let parsed = self.key.cert.first().and_then(|own| ParsedCertificate::try_from(own).ok());
        let names_it = parsed
            .zip(ServerName::try_from(name).ok())
            .map_or_else(|| self.matches_host(name), |(own, name)| verify_server_name(&own, &name).is_ok());
        let named = if self.hosts.is_empty() { NO_HOSTS.to_owned() } else { self.hosts.join(", ") };
        (!names_it).then(|| CertificateProblem::LacksName { name: name.to_owned(), named })
    }
}

pub(crate) fn validity_s(certificate: &x509_cert::Certificate) -> (u64, u64) {
    let validity = certificate.tbs_certificate().validity();
    (validity.not_before.to_unix_duration().as_secs(), validity.not_after.to_unix_duration().as_secs())
}

/// Formats a duration in the largest unit that fits at least twice.
fn format_duration(seconds: u64) -> String {
    let units = [(86_400, "days"), (3_600, "hours"), (60, "minutes")];
    let unit = units.into_iter().find(|(length, _)| seconds >= 2 * length);
    unit.map_or_else(|| format!("{seconds} seconds"), |(length, name)| format!("{} {name}", seconds / length))
}

/// The paths of a certificate and its key.
#[derive(Clone, Debug)]
pub struct CertificateFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl CertificateFiles {
    /// Reads both files. In a mounted Secret, both come from the same version of the Secret.
    ///
    /// # Errors
    /// One of the files cannot be read.
    pub fn read(&self) -> Result<(Vec<u8>, Vec<u8>), CertificateProblem> {
        let mut attempts = (0..READS_MAX).map(|_| self.read_once());
        // Kubernetes removes the old directory as soon as it has written a new one.
        attempts.find_map(Result::ok).map_or_else(|| self.read_once(), Ok)
    }

    fn read_once(&self) -> Result<(Vec<u8>, Vec<u8>), CertificateProblem> {
        let folder = self.certificate.parent().filter(|folder| self.key.parent() == Some(*folder));
        let newest = folder.and_then(|folder| std::fs::canonicalize(folder.join(DATA_DIR)).ok());
        let read = |path: &Path| -> io::Result<Vec<u8>> {
            match (&newest, path.file_name()) {
                (Some(newest), Some(name)) => std::fs::read(newest.join(name)),
                _ => std::fs::read(path),
            }
        };
        let read = |path: &Path| {
            let unreadable = |error: io::Error| CertificateProblem::Unreadable {
                what: path.display().to_string(),
                why: error.to_string(),
            };
            read(path).map_err(unreadable)
        };
        Ok((read(&self.certificate)?, read(&self.key)?))
    }
}
