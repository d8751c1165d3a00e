//! Connections between members: frames, keys and the handshake.

pub mod frame;
pub mod handshake;

pub use handshake::Identity;
pub use ringmaster_tls::{MemberKeys, Secrets, keys};
