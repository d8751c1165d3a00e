//! A bundle of trusted certificates, and the verification of clients and servers against it.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WantsClientCert, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, OtherError, RootCertStore,
    SignatureScheme,
};
use x509_cert::der::Decode;

use crate::certificate::validity_s;
use crate::{CertificateProblem, pem};

/// Trusted certificates.
#[derive(Clone, Debug)]
pub struct Authorities {
    /// The certificates that the user provided.
    given: Vec<CertificateDer<'static>>,
    roots: Arc<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Default for Authorities {
    fn default() -> Self {
        let algorithms = crate::provider().signature_verification_algorithms;
        Self { given: Vec::new(), roots: Arc::new(RootCertStore::empty()), algorithms }
    }
}

impl Authorities {
    /// # Errors
    /// The bundle is empty, or one of its certificates cannot be read.
    pub fn parse(bundle: &[u8]) -> Result<Self, CertificateProblem> {
        let given = pem::certificates(bundle).map_err(unreadable)?;
        let mut roots = RootCertStore::empty();
        for (number, certificate) in (1..).zip(&given) {
            roots.add(certificate.clone()).map_err(|_| unreadable(format!("its certificate {number} is damaged")))?;
        }
        Ok(Self { given, roots: Arc::new(roots), ..Self::default() })
    }

    /// Adds the system's CAs, and skips those that cannot be read.
    #[must_use]
    pub fn with_system(mut self, certificates: Vec<CertificateDer<'static>>) -> Self {
        Arc::make_mut(&mut self.roots).add_parsable_certificates(certificates);
        self
    }

    /// Verifies clients. A certificate that is presented must be valid even if none is required.
    ///
    /// # Errors
    /// There are no authorities.
    pub fn client_verifier(self, is_required: bool) -> Result<Arc<dyn ClientCertVerifier>, CertificateProblem> {
        let builder = WebPkiClientVerifier::builder_with_provider(self.roots, crate::provider());
        if is_required { builder } else { builder.allow_unauthenticated() }.build().map_err(unreadable)
    }

    /// Starts the configuration of a client that trusts these certificates.
    ///
    /// # Errors
    /// rustls supports no protocol version.
    pub fn client_config(self) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, Error> {
        let builder = ClientConfig::builder_with_provider(crate::provider());
        Ok(builder.with_safe_default_protocol_versions()?.dangerous().with_custom_certificate_verifier(Arc::new(self)))
    }
}

fn unreadable(why: impl ToString) -> CertificateProblem {
    CertificateProblem::Unreadable { what: "the CA bundle".to_owned(), why: why.to_string() }
}

impl ServerCertVerifier for Authorities {
    /// A certificate that is itself in the bundle needs no chain. `openssl req -x509` marks its certificates as CAs,
    /// and webpki accepts no chain that ends in one.
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(end_entity).map_err(with_remedy)?;
        if self.given.iter().any(|given| given.as_ref() == end_entity.as_ref()) {
            check_dates(end_entity, now)?;
        } else {
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, self.algorithms.all)
                .map_err(with_remedy)?;
        }
        verify_server_name(&parsed, name).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn check_dates(certificate: &[u8], now: UnixTime) -> Result<(), CertificateError> {
    let certificate = x509_cert::Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?;
    match validity_s(&certificate) {
        (not_before_s, _) if now.as_secs() < not_before_s => Err(CertificateError::NotValidYet),
        (_, not_after_s) if now.as_secs() > not_after_s => Err(CertificateError::Expired),
        _ => Ok(()),
    }
}

/// Why the peer's certificate was rejected. None if the handshake failed for another reason.
#[must_use]
pub fn explain(error: &Error) -> Option<String> {
    match error {
        Error::NoCertificatesPresented => Some("it presented no certificate".to_owned()),
        Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
            Some("no CA in the bundle signed the certificate, or an intermediate certificate is missing".to_owned())
        }
        Error::InvalidCertificate(cause) => Some(remedy(error).map_or_else(|| cause.to_string(), str::to_owned)),
        _ => None,
    }
}

/// Explains how to fix certificates from OpenSSL's simplest commands, which webpki rejects with only an error code.
fn remedy(error: &Error) -> Option<&'static str> {
    let Error::InvalidCertificate(CertificateError::Other(OtherError(cause))) = error else { return None };
    match cause.downcast_ref()? {
        webpki::Error::UnsupportedCertVersion => {
            Some("the certificate is X.509 version 1: reissue it with an extension such as basicConstraints=CA:FALSE")
        }
        webpki::Error::CaUsedAsEndEntity => {
            Some("the certificate is marked as a CA: reissue it with basicConstraints=CA:FALSE, and trust its issuer")
        }
        _ => None,
    }
}

fn with_remedy(error: Error) -> Error {
    remedy(&error).map_or(error, |remedy| Error::Other(OtherError(Arc::new(std::io::Error::other(remedy)))))
}
