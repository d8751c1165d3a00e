//! The server: client connections, and the threads that serve them. A command runs on the thread that received it.
//!
//! The server takes requests from clients, and the gate and the ring from the cluster layer. It calls the engine, and
//! holds each reply until the gate approves it. Each layer imports only those below it, which `ci/tidy` checks:
//!
//! ```text
//! frontend   ports and connections
//! commands   dispatch, sessions, held replies
//! proxy      pooled and pinned connections to other members, and to a followed source
//! routing    where a request is executed
//! state      clients, users, settings, channels, counters
//! net        sockets, buffers, framing
//! ```
//!
//! Serving threads never wait for each other or for a control thread. A request that cannot be executed yet is parked
//! in its connection, without an error, for as long as the client is willing to wait.

mod commands;
mod frontend;
mod net;
mod proxy;
mod routing;
mod state;

pub use frontend::listener::{ServeError, ServeHandle, start};
pub use ringmaster_runtime::control_plane::{ControlPlane, OnFlushed, OnProposed, Replication};
pub use state::acl::{Acl, RuleError, UserFileError, UserFiles, user_line_problem, user_problem};
pub use state::audit::AuditLog;
pub use state::buckets::maintain_buckets;
pub use state::config::{canonical_setting_name, setting_has_effect, setting_names, setting_problem};
pub use state::limits::{ClientLimits, OutputLimit, parse_bytes, set_limit};
pub use state::options::{DebugCommand, ProtocolPort, ProxyPort, SentinelConfig, ServeConfig, UnixSocket};
pub use state::stats::{Stats, Totals};
pub use state::tls::Tls;
pub use state::watchdog::Watchdog;
pub use state::{Services, Shared, permits};
