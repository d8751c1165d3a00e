//! The serving side over real sockets, behind a gate and a ring that the tests publish by hand; in `outside` as a part of whole members.

#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod abuse;
mod acl;
mod admin;
mod blocking;
#[path = "../support/buckets.rs"]
mod bucket;
mod bucket_ports;
mod buckets;
mod cluster;
mod detours;
mod forwarding;
mod functions;
mod gating;
mod harness;
mod http_api;
mod limits;
#[allow(dead_code, reason = "other tests use the rest")]
#[path = "../support/cluster.rs"]
mod members;
mod memcached;
mod moves;
mod one_server;
mod outside;
mod places;
#[path = "../support/ports.rs"]
mod ports;
mod pubsub;
mod refills;
mod scripts;
mod session;
mod shared_settings;
mod shared_users;
mod tls;
mod tracking;
mod transactions;
mod wire;
