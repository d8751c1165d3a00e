//! Connections between members: frames, keys and the handshake.

pub mod frame;
pub mod handshake;
pub mod keys;

pub use handshake::{Identity, Secrets};
pub use keys::MemberKeys;
