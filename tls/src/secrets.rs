//! The ring's secrets, and the proofs and keys that are derived from them.

use hmac::{Hmac, KeyInit, Mac};
use ringmaster_ring::ClusterUuid;
use sha2::Sha256;

/// The secrets of a ring. Proofs are created with the first, and accepted with any of them.
#[derive(Clone)]
pub struct Secrets(Vec<Vec<u8>>);

impl Secrets {
    /// Parses one secret per line, skipping empty lines. `None` if there is no secret.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let secrets: Vec<Vec<u8>> =
            text.lines().map(str::trim).filter(|line| !line.is_empty()).map(|line| line.as_bytes().to_vec()).collect();
        (!secrets.is_empty()).then_some(Self(secrets))
    }

    /// A hash seed that is the same on all members of a cluster, and that clients cannot predict.
    #[must_use]
    pub fn hash_seed(&self, cluster: ClusterUuid) -> [u64; 2] {
        let mac = self.0.first().and_then(|secret| keyed(secret)).map(|mut mac| {
            mac.update(b"hash seed");
            mac.update(&cluster.0.to_le_bytes());
            mac.finalize().into_bytes()
        });
        let bytes = mac.unwrap_or_default();
        let (words, _) = bytes.as_chunks::<8>();
        [0, 1].map(|at| words.get(at).map_or(0, |word| u64::from_le_bytes(*word)))
    }

    /// Derives 32 bytes from each secret for `purpose`. All members derive the same bytes, which stay unknown to anyone
    /// else.
    pub fn derive(&self, purpose: &[u8]) -> impl Iterator<Item = [u8; 32]> {
        self.0.iter().filter_map(|secret| proof(secret, purpose, b"")).map(|mac| mac.finalize().into_bytes().into())
    }

    /// Whether `token` is one of the secrets, compared in constant time.
    #[must_use]
    pub fn accept(&self, token: &[u8]) -> bool {
        self.0.iter().any(|secret| {
            let Some(mut mac) = keyed(secret) else { return false };
            let Some(mut given) = keyed(token) else { return false };
            mac.update(b"token");
            given.update(b"token");
            mac.verify(&given.finalize().into_bytes()).is_ok()
        })
    }

    pub fn prove(&self, role: &[u8], transcript: &[u8]) -> Vec<u8> {
        let mac = self.0.first().and_then(|secret| proof(secret, role, transcript));
        mac.map(|mac| mac.finalize().into_bytes().to_vec()).unwrap_or_default()
    }

    pub fn verify(&self, role: &[u8], transcript: &[u8], given: &[u8]) -> bool {
        self.0.iter().any(|secret| proof(secret, role, transcript).is_some_and(|mac| mac.verify_slice(given).is_ok()))
    }
}

impl std::fmt::Debug for Secrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Secrets({} hidden)", self.0.len())
    }
}

fn keyed(secret: &[u8]) -> Option<Hmac<Sha256>> {
    Hmac::<Sha256>::new_from_slice(secret).ok()
}

fn proof(secret: &[u8], role: &[u8], transcript: &[u8]) -> Option<Hmac<Sha256>> {
    let mut mac = keyed(secret)?;
    mac.update(role);
    mac.update(transcript);
    Some(mac)
}
