//! The signed identity that a member presents when it forwards a client's requests: the client's address and user.
//!
//! The primary trusts it because the member proves that it knows the ring's secret. A forwarded client is therefore
//! listed under its own address, and stays connected when its password changes, like a direct client. The proof is
//! valid for one receiving process only.

use std::net::SocketAddr;

use ringmaster_ring::Holder;
use ringmaster_runtime::peer::Secrets;

const ROLE: &[u8] = b"forwarded client";

/// The identity of the client for which an upstream connection is opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Introduction {
    /// `None` if the client has not authenticated.
    pub(crate) user: Option<Vec<u8>>,
    pub(crate) addr: SocketAddr,
}

impl Introduction {
    /// Returns the user, the address and the proof, as arguments that the process `to` can verify.
    pub(crate) fn sign(&self, to: Holder, secrets: &Secrets) -> [Vec<u8>; 3] {
        let Self { user, addr } = self;
        let proof = hex::encode(secrets.prove(ROLE, &self.transcript(to)));
        [user.clone().unwrap_or_default(), addr.to_string().into_bytes(), proof.into_bytes()]
    }

    /// Parses the arguments from [`Self::sign`]. Returns `None` unless a member of this ring has signed them for this
    /// process.
    pub(crate) fn read(args: &[&[u8]], me: Holder, secrets: &Secrets) -> Option<Self> {
        let [user, addr, proof] = args else { return None };
        let user = (!user.is_empty()).then(|| user.to_vec());
        let introduction = Self { user, addr: std::str::from_utf8(addr).ok()?.parse().ok()? };
        secrets.verify(ROLE, &introduction.transcript(me), &hex::decode(proof).ok()?).then_some(introduction)
    }

    fn transcript(&self, to: Holder) -> Vec<u8> {
        let addr = self.addr.to_string();
        // Only the last part is arbitrary bytes, so the encoding is unambiguous.
        let fixed = format!("{} {} {addr} {} ", to.member, to.boot, self.user.is_some());
        [fixed.as_bytes(), self.user.as_deref().unwrap_or_default()].concat()
    }
}

#[cfg(test)]
mod tests {
    use ringmaster_ring::{BootId, MemberId};

    use super::*;

    #[test]
    fn an_introduction_needs_the_secret_and_is_valid_for_one_process() {
        let secrets = Secrets::parse("secret").unwrap();
        let to = Holder { member: MemberId(1), boot: BootId(7) };
        let introduction = Introduction { user: Some(b"ann".to_vec()), addr: "10.0.0.1:5000".parse().unwrap() };
        let signed = introduction.sign(to, &secrets);
        let read = |signed: &[Vec<u8>], me, secrets: &Secrets| {
            Introduction::read(&signed.iter().map(Vec::as_slice).collect::<Vec<_>>(), me, secrets)
        };
        assert_eq!(read(&signed, to, &secrets), Some(introduction.clone()));
        assert_eq!(read(&signed, Holder { boot: BootId(8), ..to }, &secrets), None);
        assert_eq!(read(&signed, to, &Secrets::parse("other").unwrap()), None);
        for (index, forged) in [(0, "bob"), (0, ""), (1, "127.0.0.1:5000"), (2, "00"), (2, "x"), (2, "")] {
            let mut changed = signed.clone();
            changed[index] = forged.into();
            assert_eq!(read(&changed, to, &secrets), None, "{forged}");
        }
        let anonymous = Introduction { user: None, ..introduction };
        assert_eq!(read(&anonymous.sign(to, &secrets), to, &secrets), Some(anonymous));
    }
}
