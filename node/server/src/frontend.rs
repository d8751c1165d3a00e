//! Ports and connections of RESP, memcached, HTTP and Sentinel clients.

pub(crate) mod adapter;
pub(crate) mod connection;
pub(crate) mod handshake;
pub(crate) mod http_api;
pub(crate) mod listener;
pub(crate) mod memcached;
mod over_limit;
pub(crate) mod ports;
pub(crate) mod ring_updates;
pub(crate) mod sentinel;
mod sidecar;
