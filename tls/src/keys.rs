//! TLS between members, without certificates. All members derive the same key pair from the ring's secret. The key
//! never expires, and cannot be obtained without the secret.
//!
//! It protects traffic between members, the operator's requests with the ring's token, and forwarded client requests.
//! On the client port, a member recognizes such a connection by its SNI name. The caller then authenticates inside the
//! connection. If clients need a certificate, the caller must also present the derived key, because anyone can send
//! that SNI name.

use std::io;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{
    CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{AlwaysResolvesServerRawPublicKeys, NoClientAuth};
use rustls::sign::{CertifiedKey, SigningKey, SingleCertAndKey};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, InvalidMessage, ServerConfig,
    SignatureScheme,
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use crate::Secrets;

/// The SNI name that members send to each other. No certificate can have it.
pub const MEMBERS_NAME: &str = "member.ringmaster.invalid";

/// The first byte of a TLS handshake. No RESP or HTTP request starts with it.
const HANDSHAKE: u8 = 22;
const ROLE: &[u8] = b"key pair of members";
/// The PKCS#8 prefix of an Ed25519 key. The 32-byte seed follows it.
const ED25519: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

/// Which end of a connection a process has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    Caller,
    Callee,
}

/// The server and client TLS configurations for a ring's key pair.
#[derive(Clone, Debug)]
pub struct MemberKeys {
    pub server: Arc<ServerConfig>,
    pub connector: MemberConnector,
}

impl MemberKeys {
    /// # Errors
    /// rustls rejects the keys.
    pub fn new(secrets: &Secrets) -> Result<Self, Error> {
        Self::with_verifier(secrets, Arc::new(NoClientAuth))
    }

    /// Accepts only callers that present one of the ring's keys.
    ///
    /// # Errors
    /// rustls rejects the keys.
    pub fn mutual(secrets: &Secrets) -> Result<Self, Error> {
        Self::with_verifier(secrets, Arc::new(RingKeyVerifier::new(secrets, &crate::provider())?))
    }

    fn with_verifier(secrets: &Secrets, callers: Arc<dyn ClientCertVerifier>) -> Result<Self, Error> {
        let server = Arc::new(server_config(secrets, &crate::server_provider(), callers)?);
        Ok(Self { server, connector: MemberConnector::new(secrets, &crate::provider())? })
    }

    /// # Errors
    /// The connection broke, or the callee has no key of this ring.
    pub async fn handshake(&self, socket: TcpStream, side: Side) -> io::Result<TlsStream<TcpStream>> {
        Ok(match side {
            Side::Caller => self.connector.open(socket).await?.into(),
            Side::Callee => TlsAcceptor::from(Arc::clone(&self.server)).accept(socket).await?.into(),
        })
    }
}

/// Why a TLS connection to a member failed.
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

/// Starts TLS on a connection to a member's HTTP or client port.
///
/// # Errors
/// The handshake failed. The connection cannot be reused.
pub async fn connect_over_tls(socket: TcpStream, secrets: &Secrets) -> Result<TlsStream<TcpStream>, TlsFailure> {
    let connector = MemberConnector::new(secrets, &crate::provider()).map_err(io::Error::other)?;
    let failure = |error: io::Error| match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => TlsFailure::Plain,
        Some(Error::InvalidCertificate(_)) => TlsFailure::OtherSecret,
        _ => TlsFailure::Broken(error),
    };
    Ok(connector.open(socket).await.map_err(failure)?.into())
}

/// Peeks at the connection's first byte, and returns whether it starts a TLS handshake. Errors are ignored, since the
/// next read fails too.
pub async fn begins_with_tls(socket: &TcpStream) -> bool {
    let mut first = [0];
    matches!(socket.peek(&mut first).await, Ok(1)) && first == [HANDSHAKE]
}

/// The server configuration for connections from other members.
fn server_config(
    secrets: &Secrets,
    provider: &Arc<CryptoProvider>,
    callers: Arc<dyn ClientCertVerifier>,
) -> Result<ServerConfig, Error> {
    let key = own_key(secrets, provider)?;
    let mut config = ServerConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(callers)
        .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(Arc::new(key))));
    // All members share one name, so a client would usually present a session ticket to a member that did not issue it.
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// Opens TLS connections to other members.
#[derive(Clone)]
pub struct MemberConnector(TlsConnector);

impl MemberConnector {
    fn new(secrets: &Secrets, provider: &Arc<CryptoProvider>) -> Result<Self, Error> {
        let verifier = RingKeyVerifier::new(secrets, provider)?;
        // The key is not advertised as a raw public key, because a callee that requests no key would reject that
        // extension.
        let own = SingleCertAndKey::from(own_key(secrets, provider)?);
        let config = ClientConfig::builder_with_provider(Arc::clone(provider))
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(Arc::new(own));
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

impl std::fmt::Debug for MemberConnector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("MemberConnector")
    }
}

fn own_key(secrets: &Secrets, provider: &CryptoProvider) -> Result<CertifiedKey, Error> {
    let key = key_pairs(secrets, provider)?.into_iter().next().ok_or(Error::General("there is no secret".into()))?;
    Ok(CertifiedKey::new(vec![CertificateDer::from(public_key(&*key)?.to_vec())], key))
}

/// Derives one key pair from each valid secret.
fn key_pairs(secrets: &Secrets, provider: &CryptoProvider) -> Result<Vec<Arc<dyn SigningKey>>, Error> {
    let key = |seed: [u8; 32]| PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from([&ED25519[..], &seed].concat()));
    secrets.derive(ROLE).map(|seed| provider.key_provider.load_private_key(key(seed))).collect()
}

fn public_key(key: &dyn SigningKey) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    key.public_key().map(SubjectPublicKeyInfoDer::into_owned).ok_or(Error::General("a key without a public one".into()))
}

/// Accepts any peer whose key is derived from one of the ring's secrets.
#[derive(Debug)]
struct RingKeyVerifier {
    accepted: Vec<SubjectPublicKeyInfoDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl RingKeyVerifier {
    fn new(secrets: &Secrets, provider: &CryptoProvider) -> Result<Self, Error> {
        let accepted = key_pairs(secrets, provider)?.iter().map(|key| public_key(&**key)).collect::<Result<_, _>>()?;
        Ok(Self { accepted, algorithms: provider.signature_verification_algorithms })
    }

    fn check(&self, presented: &[u8]) -> Result<(), Error> {
        match self.accepted.iter().any(|key| key.as_ref() == presented) {
            true => Ok(()),
            false => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }
}

impl ClientCertVerifier for RingKeyVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(end_entity).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls12_signature(self, message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls13_signature(self, message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ServerCertVerifier::supported_verify_schemes(self)
    }
}

impl ServerCertVerifier for RingKeyVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(end_entity).map(|()| ServerCertVerified::assertion())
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

#[cfg(test)]
mod tests {
    use rustls::{ClientConnection, Connection, NamedGroup, ServerConnection};

    use super::*;

    fn handshake(caller: &ClientConfig, callee: &MemberKeys) -> Result<(), Error> {
        let caller = ClientConnection::new(Arc::new(caller.clone()), MEMBERS_NAME.try_into().unwrap())?;
        let mut sides: [Connection; 2] = [caller.into(), ServerConnection::new(Arc::clone(&callee.server))?.into()];
        while sides.iter().any(|side| side.is_handshaking()) {
            let mut bytes = Vec::new();
            sides[0].write_tls(&mut bytes).unwrap();
            sides[1].read_tls(&mut bytes.as_slice()).unwrap();
            sides[1].process_new_packets()?;
            sides.reverse();
        }
        assert_eq!(sides[0].negotiated_key_exchange_group().unwrap().name(), NamedGroup::X25519);
        Ok(())
    }

    #[test]
    fn the_name_of_members_does_not_replace_a_client_certificate() {
        let secrets = Secrets::parse("secret").unwrap();
        let provider = crate::provider();
        let open = MemberKeys::new(&secrets).unwrap();
        let mutual = MemberKeys::mutual(&secrets).unwrap();
        let member = open.connector.0.config();
        assert_eq!((handshake(member, &open), handshake(member, &mutual)), (Ok(()), Ok(())));
        let mut other = ClientConfig::clone(member);
        let keyless = crate::Authorities::default().client_config().unwrap().with_no_client_auth();
        other.client_auth_cert_resolver = keyless.client_auth_cert_resolver;
        assert_eq!(
            (handshake(&other, &open), handshake(&other, &mutual)),
            (Ok(()), Err(Error::NoCertificatesPresented))
        );
        let key = own_key(&Secrets::parse("another ring").unwrap(), &provider).unwrap();
        other.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(key));
        assert_eq!(handshake(&other, &mutual), Err(CertificateError::ApplicationVerificationFailure.into()));
    }
}
