//! A certificate and its key: read from PEM, and judged by what clients will say of them.
//!
//! In: two texts, or the files that hold them. Out: what TLS needs, or what is wrong, in words that may be shown: none holds anything of a key. The
//! operator judges a Secret by the same code before members are made from it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::Error;
use rustls::client::verify_server_name;
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use x509_cert::der::Decode;
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;

/// In a mounted Secret each file is a link into this folder, which Kubernetes exchanges as a whole.
const NEWEST: &str = "..data";
/// How often a pair is read that vanishes under the reader's eyes.
const READS_MAX: usize = 3;

/// A certificate that belongs to its key.
#[derive(Clone, Debug)]
pub struct Certificate {
    pub key: Arc<CertifiedKey>,
    /// The hosts that it names.
    hosts: Vec<String>,
    /// From when and until when it is valid, in seconds since 1970.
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
    /// `named` are the hosts that it does name.
    #[error("the certificate names {named}, and not {name}")]
    LacksName { name: String, named: String },
}

impl CertificateProblem {
    /// One CamelCase word, as conditions have it.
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
    /// Reads a chain, the server's own certificate first, and the key of that one: PKCS#1, SEC1 or PKCS#8.
    ///
    /// # Errors
    /// One of them cannot be read, or they do not belong together.
    pub fn parse(chain: &[u8], key: &[u8]) -> Result<Self, CertificateProblem> {
        let unreadable = |what: &str, why: String| CertificateProblem::Unreadable { what: what.to_owned(), why };
        let of_chain = |why: String| unreadable("the certificate", why);
        let chain: Vec<CertificateDer<'static>> = CertificateDer::pem_slice_iter(chain)
            .collect::<Result<_, _>>()
            .map_err(|error| of_chain(error.to_string()))?;
        let first = chain.first().ok_or_else(|| of_chain("it is no certificate in PEM".to_owned()))?;
        let read = x509_cert::Certificate::from_der(first).map_err(|error| of_chain(error.to_string()))?;
        let validity = &read.tbs_certificate.validity;
        let seconds = |time: x509_cert::time::Time| time.to_unix_duration().as_secs();
        // What the library says of a key stays here: some of its errors show parts of the text.
        let of_key = |why: &str| unreadable("the key", why.to_owned());
        let key = PrivateKeyDer::from_pem_slice(key)
            .map_err(|_| of_key("it is no private key in PEM without a passphrase"))?;
        let key = CertifiedKey::from_der(chain, key, &ring::default_provider()).map_err(|error| match error {
            Error::InconsistentKeys(_) => CertificateProblem::Mismatched,
            _ => of_key("it has to be RSA with 2048 bits or more, ECDSA with P-256 or P-384, or Ed25519"),
        })?;
        Ok(Self {
            key: Arc::new(key),
            hosts: hosts(&read),
            not_before_s: seconds(validity.not_before),
            not_after_s: seconds(validity.not_after),
        })
    }

    /// Whether clients find a host's name in it. A wildcard stands for the first label alone.
    pub fn names(&self, host: &str) -> bool {
        let rest = host.split_once('.').map(|(_, rest)| rest);
        self.hosts.iter().any(|named| match named.strip_prefix("*.") {
            Some(named) => rest.is_some_and(|rest| rest.eq_ignore_ascii_case(named)),
            None => named.eq_ignore_ascii_case(host),
        })
    }

    /// What clients would find wrong with it now, if they asked for `name`.
    #[must_use]
    pub fn problem(&self, name: &str, now_s: u64) -> Option<CertificateProblem> {
        if now_s > self.not_after_s {
            return Some(CertificateProblem::Expired { ago: span(now_s.saturating_sub(self.not_after_s)) });
        }
        if now_s < self.not_before_s {
            return Some(CertificateProblem::NotYetValid { from: span(self.not_before_s.saturating_sub(now_s)) });
        }
        let parsed = self.key.cert.first().and_then(|own| ParsedCertificate::try_from(own).ok());
        let names_it = parsed
            .zip(ServerName::try_from(name).ok())
            .is_some_and(|(own, name)| verify_server_name(&own, &name).is_ok());
        let named = if self.hosts.is_empty() { "no host".to_owned() } else { self.hosts.join(", ") };
        (!names_it).then(|| CertificateProblem::LacksName { name: name.to_owned(), named })
    }
}

fn hosts(certificate: &x509_cert::Certificate) -> Vec<String> {
    let names = certificate.tbs_certificate.get::<SubjectAltName>().ok().flatten();
    let host = |name| if let GeneralName::DnsName(host) = name { Some(host.to_string()) } else { None };
    names.into_iter().flat_map(|(_, SubjectAltName(names))| names).filter_map(host).collect()
}

/// In the greatest unit of which there are two or more.
fn span(seconds: u64) -> String {
    let units = [(86_400, "days"), (3_600, "hours"), (60, "minutes")];
    let unit = units.into_iter().find(|(length, _)| seconds >= 2 * length);
    unit.map_or_else(|| format!("{seconds} seconds"), |(length, name)| format!("{} {name}", seconds / length))
}

/// Where a certificate and its key are kept.
#[derive(Clone, Debug)]
pub struct CertificateFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl CertificateFiles {
    /// The texts of both. Those of a mounted Secret come from one version of it.
    ///
    /// # Errors
    /// One of them cannot be read.
    pub fn read(&self) -> Result<(Vec<u8>, Vec<u8>), CertificateProblem> {
        let mut attempts = (0..READS_MAX).map(|_| self.read_once());
        // Kubernetes removes the former folder once there is a new one.
        attempts.find_map(Result::ok).map_or_else(|| self.read_once(), Ok)
    }

    fn read_once(&self) -> Result<(Vec<u8>, Vec<u8>), CertificateProblem> {
        let folder = self.certificate.parent().filter(|folder| self.key.parent() == Some(*folder));
        let newest = folder.and_then(|folder| std::fs::canonicalize(folder.join(NEWEST)).ok());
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
