//! Executes a client's requests, and holds each reply until it is safe to send.

pub(crate) mod audit;
pub(crate) mod blocked;
pub(crate) mod counting;
pub(crate) mod data;
pub(crate) mod dispatch;
mod diversion;
pub(crate) mod doubt;
mod gated;
pub(crate) mod logging;
pub(crate) mod moment;
mod own_copy;
mod pausing;
pub(crate) mod pending;
pub(crate) mod proxying;
pub(crate) mod rate_limit;
mod searching;
pub(crate) mod sentinel;
pub(crate) mod session;
pub(crate) mod temp_forwarding;
