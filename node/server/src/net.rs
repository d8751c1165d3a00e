//! Byte-level I/O: sockets with or without TLS, buffers, and the framing of requests and replies.

pub(crate) mod buffer_pool;
pub(crate) mod input;
pub(crate) mod link;
pub(crate) mod requests;
pub(crate) mod stream;
