//! The data engine: RESP, commands, the keyspace in lanes, the shard log and keyspace scans.
//!
//! Owns the data that clients read and write. In: requests as bytes ([`RequestParser`]), executed by
//! [`Engine::execute`] with the time and a permit; on replicas, records ([`Engine::apply`]). Out: encoded replies
//! ([`ReplyBuf`]), records in one sequence per shard ([`ShardLog`]), and keyspace scans for a full sync
//! ([`Engine::scan_chunk`]) or a slot migration ([`Engine::scan_slots`]).
//!
//! The crate is pure: it has no threads, sockets, files or clock. The time, the hash seed and the permission to execute
//! are arguments. Its locks guard the data: one per lane and one for the log, always taken in that order.
//!
//! ```text
//! bytes ─ RequestParser ─ lookup ─ Engine::execute ─┬─ ReplyBuf
//!                                    │ lanes held   └─ ShardLog ─ Batch ─▶ Engine::apply (replicas)
//!                                 keyspace ─ Engine::scan_chunk ─ chunk ▶ Engine::apply_chunk
//! ```
//!
//! The upper layer executes requests: `engine`, `commands`, `table`, `keyspace_scan` and `export`. All other modules
//! define the data and its formats, and import nothing from the upper layer. `ci/tidy` checks this.

mod bloom;
mod commands;
mod dictionary;
mod engine;
pub mod export;
mod hyperloglog;
mod invariant;
mod keyspace;
mod keyspace_scan;
mod libraries;
mod listeners;
mod log;
pub mod memcached;
mod permit;
mod rdb;
mod receipts;
mod record;
mod resp;
mod simd;
mod slots;
mod table;
mod time;

pub use commands::{
    ClusterCursor, DATABASES, DataCommand, matches_glob, matches_glob_any_case, parse_database, scan_cursor_of,
    slot_of_scan, sort_refusal_in_cluster,
};
pub use engine::{
    AwaitedKeys, BadPiece, BlockingOutcome, BucketLimits, CallOutcome, Cause, Ctx, Engine, EngineConfig, ExecOutcome,
    GarbageBatch, KeyChange, KeyChanges, KeyLocation, LaneBusy, Named, PREFETCH_MAX, PieceBuilder, QueuedScript,
    QueuedScriptFn, RefillCounts, ScriptCall, ScriptFn, ScriptTxn, SessionFn, SuspendFn, TransactionHooks, TxnCommand,
    Waiter, WaiterReply, Watch,
};
pub use engine::{BucketCounts, Fingerprint, KeySize, LostKeys, LostKeysSample, Refusal, SlotSize};
pub use engine::{
    BucketStates, ChangeNotifier, DiskTier, ExpiryCycle, HitCurves, Imports, LaneLocks, MemoryLimits, MemoryUse,
    Refills, RemovalCounts, ScriptCaches, Work,
};
pub use engine::{CheckCursor, Comparison, Probe};
pub use engine::{ColdStore, Fetch, Fetches, OffloadBatch, ReadAhead, TierConfig, TierCounts, UnreadableValue};
pub use engine::{Compression, Compressor};
pub use engine::{FollowError, FollowPiece, FollowSteps, SourcePosition, SourceProgress, SourceState};
pub use engine::{IndexRights, Indexes, NextStep};
#[cfg(debug_assertions)]
pub use invariant::BrokenInvariant;
pub use keyspace::{
    DefragPass, Eviction, HintCursor, KeyEvent, Locator, OutgoingValue, Page, ScanPosition, Segment, SparsePages, Tag,
    UnknownEviction, tag_of,
};
pub use keyspace_scan::{ChunkInfo, Cursor, PendingChunk, Resend, Scan, ScanError, ScanScope, ScanStep};
pub use libraries::{Function, Libraries, Library, LibraryChange, LoadId};
pub use log::{Batch, HeldThrough, Lag, ShardLog, Trimmed};
pub use permit::{Access, Permit};
pub use rdb::{BadRdb, Pieces, RdbKey, RdbReader, dump_libraries, read_libraries};
pub use receipts::{Receipts, RequestName, Unresolved};
pub use record::{BadRecord, BucketId, CacheChange, Import, ScriptId, SessionId, script_id};
pub use resp::{
    Lookups, ParseLimits, ParseStatus, Protocol, ProtocolError, ReplyBuf, RequestParser, parse_int, reserve_for,
    short_request, text_of, write_double,
};
pub use slots::{ServedSlots, SlotState, SlotStates};
pub use table::{
    ACL_CATEGORIES, Arity, Channels, CommandSpec, Flags, Group, Handler, KeyUse, Keys, KeysError, Merge, Routing,
    SessionCommand, SubcommandError, commands, commands_of_category, is_valkey_command, lookup, write_command,
    write_command_count, write_command_docs, write_command_getkeys, write_command_getkeysandflags, write_command_info,
    write_command_list,
};
pub use time::UnixMs;
