//! The slot migration stream, from the primary of the source shard, which owns the slots, to the primary of the target
//! shard, which receives them.
//!
//! It works like a full sync: a scan of the slots, with log records between its chunks, and then only the log. Only
//! changes to these slots are sent. The target writes each chunk or batch of records (a *piece*) to its own log,
//! together with its progress. So any later primary of the target can resume, and only the partly scanned slot is sent
//! again.
//!
//! ```text
//! target ── Ask: slots, progress so far ──▶ source
//!        ◀── Accepted, Walk…, Records…, Passed… ──        Passed: nothing else changed in the slots
//!        ── Reached… ──▶
//!        ◀── Released ──                                  the source has frozen the slots, and sent everything
//! ```
//! Client writes to the slots pause briefly if the target would otherwise never catch up.
//!
//! The replica cores on both sides decide which stream may open, and when the source shard stops serving (*freezes*)
//! the slots. This module only transfers data.

mod arrival;
mod frame;
mod pause;
mod source;
mod target;
mod time_slice;

pub use source::serve_slots;
pub use target::import_slots;
