//! Communication between members: authenticated connections on one port, which carry framed requests and replies.
//!
//! A connection opens with a handshake that names the cluster, the ring's generation number and both processes, and
//! proves that both know the ring's secret. After that the connection serves one [`Purpose`], such as requests, Raft's
//! requests, or a shard's replication stream.

mod delta;
mod message;
mod pool;
mod server;

pub use delta::RingDelta;
pub use message::{
    FlushSlots, FlushTag, LeaseRequest, ProbeReport, RaftRequest, RaftResponse, Request, Response, RingUpdate,
    VoterRequest,
};
pub use pool::{CallError, Pool};
pub use ringmaster_runtime::control_plane::ProposalOutcome;
pub(crate) use ringmaster_runtime::peer::frame::encode_frame;
pub use ringmaster_runtime::peer::frame::{FRAME_BYTES_MAX, FrameError, read_frame, write_frame};
pub use ringmaster_runtime::peer::handshake::{
    HandshakeError, Identity, Peer, Purpose, Secrets, Versions, accept, connect,
};
pub use ringmaster_runtime::peer::keys::{MemberKeys, TlsFailure, connect_over_tls};
pub use server::{Handler, serve_connection};
