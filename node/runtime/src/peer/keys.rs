//! TLS between members: a key pair that all of them derive from the ring's secret, without certificates. Nothing expires, and whoever does not know the
//! secret has no such key.
//!
//! It carries what members say to each other, what the operator asks with the ring's token, and the requests that one member forwards to another. On the
//! clients' port a member tells such a connection from a client's by the name that is asked for. Only the callee shows the key: the caller proves itself
//! inside the connection.

use std::io;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, ring, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{
    CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::sign::{CertifiedKey, SigningKey};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, InvalidMessage, ServerConfig, SignatureScheme,
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::Secrets;
use crate::env::Side;

/// The name that members ask for. No certificate can have it.
pub const MEMBERS_NAME: &str = "member.ringmaster.invalid";

/// The first byte of a handshake. It begins no request, of RESP or of HTTP.
const HANDSHAKE: u8 = 22;
const ROLE: &[u8] = b"key pair of members";
/// An Ed25519 key as PKCS#8 writes it, up to its 32 bytes.
const ED25519: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

/// Both sides of TLS by the key pair of a ring.
#[derive(Clone, Debug)]
pub struct MemberKeys {
    pub server: Arc<ServerConfig>,
    pub to_members: ToMembers,
}

impl MemberKeys {
    /// # Errors
    /// The library does not take the keys.
    pub fn new(secrets: &Secrets) -> Result<Self, Error> {
        let provider = Arc::new(ring::default_provider());
        Ok(Self { server: Arc::new(server(secrets, &provider)?), to_members: ToMembers::new(secrets, &provider)? })
    }

    /// # Errors
    /// The connection broke, or the callee has no key of this ring.
    pub async fn shake_hands(&self, socket: TcpStream, side: Side) -> io::Result<TlsStream<TcpStream>> {
        Ok(match side {
            Side::Caller => self.to_members.open(socket).await?.into(),
            Side::Callee => TlsAcceptor::from(Arc::clone(&self.server)).accept(socket).await?.into(),
        })
    }
}

/// Why a member was not reached over TLS.
#[derive(Debug, thiserror::Error)]
pub enum TlsFailure {
    /// Nothing but the handshake was sent.
    #[error("it answers without TLS")]
    Plain,
    /// Nothing but the handshake was sent.
    #[error("it does not know the ring's secret")]
    OtherSecret,
    #[error(transparent)]
    Broken(#[from] io::Error),
}

/// Begins TLS on a connection to a member's port for HTTP.
///
/// # Errors
/// The connection is of no further use.
pub async fn connect_over_tls(socket: TcpStream, secrets: &Secrets) -> Result<TlsStream<TcpStream>, TlsFailure> {
    let to_members = ToMembers::new(secrets, &Arc::new(ring::default_provider())).map_err(io::Error::other)?;
    let failure = |error: io::Error| match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => TlsFailure::Plain,
        Some(Error::InvalidCertificate(_)) => TlsFailure::OtherSecret,
        _ => TlsFailure::Broken(error),
    };
    Ok(to_members.open(socket).await.map_err(failure)?.into())
}

/// Waits for the first byte of a connection, and leaves it there. If that fails, the next read does, too.
pub async fn begins_with_tls(socket: &TcpStream) -> bool {
    let mut first = [0];
    matches!(socket.peek(&mut first).await, Ok(1)) && first == [HANDSHAKE]
}

/// What a member serves other members with.
fn server(secrets: &Secrets, provider: &Arc<CryptoProvider>) -> Result<ServerConfig, Error> {
    let key = pairs(secrets, provider)?.into_iter().next().ok_or(Error::General("there is no secret".into()))?;
    let key = CertifiedKey::new(vec![CertificateDer::from(public(&*key)?.to_vec())], key);
    let mut config = ServerConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(Arc::new(key))));
    // All members have one name, so a ticket would mostly be shown to a member that did not give it.
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// The way to other members.
#[derive(Clone)]
pub struct ToMembers(TlsConnector);

impl ToMembers {
    fn new(secrets: &Secrets, provider: &Arc<CryptoProvider>) -> Result<Self, Error> {
        let accepted = pairs(secrets, provider)?.iter().map(|key| public(&**key)).collect::<Result<_, _>>()?;
        let verifier = OfThisRing { accepted, algorithms: provider.signature_verification_algorithms };
        let config = ClientConfig::builder_with_provider(Arc::clone(provider))
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        Ok(Self(TlsConnector::from(Arc::new(config))))
    }

    pub async fn connect(&self, stream: TcpStream) -> io::Result<(TcpStream, rustls::ClientConnection)> {
        Ok(self.open(stream).await?.into_inner())
    }

    async fn open(&self, stream: TcpStream) -> io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
        let name = ServerName::try_from(MEMBERS_NAME).map_err(io::Error::other)?;
        self.0.connect(name, stream).await
    }
}

impl std::fmt::Debug for ToMembers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ToMembers")
    }
}

/// One for each secret that is valid.
fn pairs(secrets: &Secrets, provider: &CryptoProvider) -> Result<Vec<Arc<dyn SigningKey>>, Error> {
    let key = |seed: [u8; 32]| PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from([&ED25519[..], &seed].concat()));
    secrets.derive(ROLE).map(|seed| provider.key_provider.load_private_key(key(seed))).collect()
}

fn public(key: &dyn SigningKey) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    key.public_key().map(SubjectPublicKeyInfoDer::into_owned).ok_or(Error::General("a key without a public one".into()))
}

/// Accepts whoever has a key that is derived from a secret of the ring.
#[derive(Debug)]
struct OfThisRing {
    accepted: Vec<SubjectPublicKeyInfoDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for OfThisRing {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match self.accepted.iter().any(|key| key.as_ref() == end_entity.as_ref()) {
            true => Ok(ServerCertVerified::assertion()),
            false => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(CertificateError::ApplicationVerificationFailure.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = SubjectPublicKeyInfoDer::from(certificate.as_ref());
        verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}
