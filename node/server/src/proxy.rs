//! Connections to other members on behalf of clients: pooled between clients, or pinned to one. [`source`] has the
//! connections to the migration source.

pub(crate) mod connection_state;
pub(crate) mod info;
pub(crate) mod introduction;
pub(crate) mod merge;
pub(crate) mod naming;
pub(crate) mod pinned;
pub(crate) mod pool;
pub(crate) mod proxied;
pub(crate) mod sidecar;
pub(crate) mod source;
pub(crate) mod split;
pub(crate) mod ticket;
pub(crate) mod upstream;
mod window;
