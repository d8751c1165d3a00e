//! The handshake between members: both sides identify themselves and prove that they know the ring's secret.
//!
//! Each side answers the other's random challenge with HMAC-SHA256 over both challenges and both introductions, under
//! the secret. Two secrets are valid at once, so that one can be rotated.
//!
//! If either side wants TLS, it starts after the callee's proof, and the caller's proof is the first encrypted message.
//! The proofs cover each side's TLS preference, so a man in the middle cannot turn TLS off. Without TLS, later traffic
//! is neither encrypted nor signed.

use std::time::Duration;

use ringmaster_ring::{BootId, ClusterUuid, Generation, MemberId};
pub use ringmaster_tls::Secrets;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use super::frame::{FrameError, read_short_frame, write_frame};
use crate::env::{Env, Side, within};
use crate::wire::{self, WireError};

/// The versions of frames and streams that this build speaks.
const VERSIONS: Versions = Versions { oldest: 1, newest: 1 };
/// How long a handshake may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// This process's identity and secrets.
#[derive(Clone, Debug)]
pub struct Identity {
    pub cluster: ClusterUuid,
    pub generation: Generation,
    pub member: MemberId,
    pub boot: BootId,
    pub secrets: Secrets,
}

/// The authenticated other side: a member of this ring, and the boot ID of its process.
#[derive(Clone, Copy, Debug)]
pub struct Peer {
    pub member: MemberId,
    pub boot: BootId,
    /// The version of frames and streams on this connection: the newest that both sides speak.
    pub version: u16,
}

/// What a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Purpose {
    /// Requests and answers.
    Requests,
    /// Raft's requests and answers, kept separate so that other traffic cannot delay a heartbeat.
    Raft,
    /// A shard's records, from its primary to a replica.
    Stream,
    /// Pub/sub messages.
    Messages,
    /// A slot migration, from the source shard's primary to the target shard's primary.
    Slots,
    /// Subscriptions and key events.
    Events,
}

#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("no answer within {} s", HANDSHAKE_TIMEOUT.as_secs())]
    TimedOut,
    #[error(transparent)]
    Wire(#[from] WireError),
    #[error("it speaks versions {theirs}, this process {ours}")]
    Versions { theirs: Versions, ours: Versions },
    #[error("it belongs to cluster {cluster} generation {generation}")]
    Foreign { cluster: ClusterUuid, generation: Generation },
    #[error("it runs in namespace {0}, so one of the two members is a copy")]
    OtherNamespace(String),
    #[error("it does not know the ring's secret")]
    Unproven,
    #[error("no TLS: {0}")]
    Tls(std::io::Error),
}

/// An inclusive range of protocol versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versions {
    oldest: u16,
    newest: u16,
}

impl Versions {
    fn newest_shared(self, other: Self) -> Option<u16> {
        let newest = self.newest.min(other.newest);
        (newest >= self.oldest.max(other.oldest)).then_some(newest)
    }
}

impl std::fmt::Display for Versions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} to {}", self.oldest, self.newest)
    }
}

/// The size limit for frames from an unauthenticated peer. Every introduction and proof fits.
const BYTES_MAX: usize = 4 << 10;

/// The first message of each side. The proofs cover the raw bytes of both introductions, including any unknown fields.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Introduction {
    versions: Versions,
    cluster: ClusterUuid,
    generation: Generation,
    member: MemberId,
    boot: BootId,
    purpose: Purpose,
    challenge: [u64; 2],
    #[serde(default)]
    wants_tls: bool,
    /// `None` outside Kubernetes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    namespace: Option<String>,
}

impl Introduction {
    fn of<E: Env>(env: &E, identity: &Identity, purpose: Purpose, versions: Versions) -> Self {
        Self {
            versions,
            cluster: identity.cluster,
            generation: identity.generation,
            member: identity.member,
            boot: identity.boot,
            purpose,
            challenge: [env.random(), env.random()],
            wants_tls: env.wants_tls(),
            namespace: env.namespace().map(str::to_owned),
        }
    }

    /// Returns the peer if it belongs to the same ring and supports one of our versions.
    fn check<E: Env>(&self, env: &E, identity: &Identity, ours: Versions) -> Result<Peer, HandshakeError> {
        let theirs = self.versions;
        let version = ours.newest_shared(theirs).ok_or(HandshakeError::Versions { theirs, ours })?;
        if (self.cluster, self.generation) != (identity.cluster, identity.generation) {
            return Err(HandshakeError::Foreign { cluster: self.cluster, generation: self.generation });
        }
        // A copy of a namespace has the original's cluster UUID and secret.
        if let Some((theirs, _)) =
            self.namespace.as_deref().zip(env.namespace()).filter(|(theirs, ours)| theirs != ours)
        {
            return Err(HandshakeError::OtherNamespace(theirs.to_owned()));
        }
        Ok(Peer { member: self.member, boot: self.boot, version })
    }
}

/// The bytes that both proofs cover. The length prefix makes the boundary between the two introductions unambiguous.
fn transcript(caller: &[u8], callee: &[u8]) -> Vec<u8> {
    [&(caller.len() as u64).to_le_bytes(), caller, callee].concat()
}

/// Performs the caller's side of the handshake on a new connection.
///
/// # Errors
/// The other side is not a member of this ring, or the connection broke. The connection is then unusable.
pub async fn connect<E: Env>(
    env: &E,
    stream: &mut E::Stream,
    identity: &Identity,
    purpose: Purpose,
) -> Result<Peer, HandshakeError> {
    connect_with_versions(VERSIONS, env, stream, identity, purpose).await
}

async fn connect_with_versions<E: Env>(
    versions: Versions,
    env: &E,
    stream: &mut E::Stream,
    identity: &Identity,
    purpose: Purpose,
) -> Result<Peer, HandshakeError> {
    let mine = wire::encode(&Introduction::of(env, identity, purpose, versions))?;
    let opening = async {
        send(stream, &mine).await?;
        let (introduction, proof): (Vec<u8>, Vec<u8>) = read_short_frame(stream, BYTES_MAX).await?;
        let theirs: Introduction = wire::decode(&introduction)?;
        let peer = theirs.check(env, identity, versions)?;
        let transcript = transcript(&mine, &introduction);
        if !identity.secrets.verify(b"callee", &transcript, &proof) {
            return Err(HandshakeError::Unproven);
        }
        encrypt_if_agreed(env, stream, &theirs, Side::Caller).await?;
        send(stream, &identity.secrets.prove(b"caller", &transcript)).await?;
        env.record_opened(stream);
        Ok(peer)
    };
    within(env, HANDSHAKE_TIMEOUT, opening).await.unwrap_or(Err(HandshakeError::TimedOut))
}

/// Performs the callee's side of the handshake.
///
/// # Errors
/// The other side is not a member of this ring, or the connection broke. The connection is then unusable.
pub async fn accept<E: Env>(
    env: &E,
    stream: &mut E::Stream,
    identity: &Identity,
) -> Result<(Peer, Purpose), HandshakeError> {
    accept_with_versions(VERSIONS, env, stream, identity).await
}

async fn accept_with_versions<E: Env>(
    versions: Versions,
    env: &E,
    stream: &mut E::Stream,
    identity: &Identity,
) -> Result<(Peer, Purpose), HandshakeError> {
    let opening = async {
        let introduction: Vec<u8> = read_short_frame(stream, BYTES_MAX).await?;
        let theirs: Introduction = wire::decode(&introduction)?;
        let mine = wire::encode(&Introduction::of(env, identity, theirs.purpose, versions))?;
        let transcript = transcript(&introduction, &mine);
        // Reply before checking the caller, so that a caller from another cluster learns why it is refused.
        send(stream, &(&mine, identity.secrets.prove(b"callee", &transcript))).await?;
        let peer = theirs.check(env, identity, versions)?;
        encrypt_if_agreed(env, stream, &theirs, Side::Callee).await?;
        let proof: Vec<u8> = read_short_frame(stream, BYTES_MAX).await?;
        if !identity.secrets.verify(b"caller", &transcript, &proof) {
            return Err(HandshakeError::Unproven);
        }
        env.record_opened(stream);
        Ok((peer, theirs.purpose))
    };
    within(env, HANDSHAKE_TIMEOUT, opening).await.unwrap_or(Err(HandshakeError::TimedOut))
}

async fn encrypt_if_agreed<E: Env>(
    env: &E,
    stream: &mut E::Stream,
    theirs: &Introduction,
    side: Side,
) -> Result<(), HandshakeError> {
    if env.wants_tls() || theirs.wants_tls {
        env.encrypt(stream, side).await.map_err(HandshakeError::Tls)?;
    }
    Ok(())
}

async fn send<S: AsyncRead + AsyncWrite + Unpin>(stream: &mut S, message: &impl Serialize) -> Result<(), FrameError> {
    write_frame(stream, message).await?;
    stream.flush().await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::env::{RealDisk, RealEnv, RealStream};
    use crate::fixture::identity;
    use crate::peer::MemberKeys;

    fn env() -> RealEnv {
        RealEnv::new("127.0.0.1", RealDisk::open(&std::env::temp_dir()).unwrap())
    }

    async fn connection() -> [RealStream; 2] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (near, far) = tokio::join!(TcpStream::connect(listener.local_addr().unwrap()), listener.accept());
        [near.unwrap(), far.unwrap().0].map(RealStream::Plain)
    }

    /// Runs a handshake with each side's secrets and TLS preference. Returns whether each side uses TLS, or `None` if
    /// its handshake fails.
    async fn encrypts(sides: [(&str, bool); 2]) -> [Option<bool>; 2] {
        let open = async |(secrets, wants): (&str, bool), mut stream, side| {
            let identity = Identity { secrets: Secrets::parse(secrets).unwrap(), ..identity() };
            let keys = MemberKeys::new(&identity.secrets).unwrap();
            let env = env().with_tls(keys, wants);
            let is_open = match side {
                Side::Caller => connect(&env, &mut stream, &identity, Purpose::Stream).await.is_ok(),
                Side::Callee => accept(&env, &mut stream, &identity).await.is_ok(),
            };
            is_open.then_some(matches!(stream, RealStream::Tls(_)))
        };
        let [caller, callee] = sides;
        let [near, far] = connection().await;
        tokio::join!(open(caller, near, Side::Caller), open(callee, far, Side::Callee)).into()
    }

    #[tokio::test]
    async fn tls_is_used_where_one_side_wants_it() {
        let [without, with] = [false, true].map(|wants| ("secret", wants));
        for (one, other, expected) in [(with, with, true), (with, without, true), (without, without, false)] {
            assert_eq!(encrypts([one, other]).await, [Some(expected); 2], "{one:?} calls {other:?}");
            assert_eq!(encrypts([other, one]).await, [Some(expected); 2], "{other:?} calls {one:?}");
        }
    }

    #[tokio::test]
    async fn tls_works_during_a_secret_rotation_and_rejects_other_secrets() {
        let with = |secrets| (secrets, true);
        assert_eq!(encrypts([with("old\nnew"), with("new\nold")]).await, [Some(true); 2]);
        assert_eq!(encrypts([with("other"), with("old")]).await, [None; 2]);
        let [_, callee] = encrypts([with("other\nold"), with("old")]).await;
        assert_eq!(callee, None, "TLS does not stand for the caller's proof");
    }

    /// Runs a handshake with these version ranges. Returns each side's agreed version or error.
    async fn negotiate(caller: Versions, callee: Versions) -> [Result<u16, String>; 2] {
        let env = env();
        let identity = identity();
        let [mut near, mut far] = connection().await;
        let (called, answered) = tokio::join!(
            connect_with_versions(caller, &env, &mut near, &identity, Purpose::Stream),
            accept_with_versions(callee, &env, &mut far, &identity),
        );
        let called = called.map(|peer| peer.version).map_err(|error| error.to_string());
        [called, answered.map(|(peer, _)| peer.version).map_err(|error| error.to_string())]
    }

    #[tokio::test]
    async fn both_sides_agree_on_the_newest_version_that_they_share() {
        let versions = |oldest, newest| Versions { oldest, newest };
        for (one, other, agreed) in [
            (versions(1, 1), versions(1, 1), 1),
            (versions(1, 3), versions(2, 5), 3),
            (versions(1, 9), versions(4, 6), 6),
            (versions(1, 2), versions(2, 3), 2),
        ] {
            assert_eq!(negotiate(one, other).await, [Ok(agreed), Ok(agreed)], "{one}, {other}");
            assert_eq!(negotiate(other, one).await, [Ok(agreed), Ok(agreed)], "{other}, {one}");
        }
        let refused = |theirs: &str, ours: &str| Err(format!("it speaks versions {theirs}, this process {ours}"));
        let older = versions(1, 2);
        let newer = versions(3, 4);
        assert_eq!(negotiate(older, newer).await, [refused("3 to 4", "1 to 2"), refused("1 to 2", "3 to 4")]);
    }
}
