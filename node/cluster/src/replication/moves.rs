//! The stream of slots that move between shards, from the primary that has them to the primary that gets them.
//!
//! It is made as a full sync is: a walk over the slots, with the log between the walk's chunks, then the log alone. Only changes of these slots
//! travel. The target writes each piece to its own log, together with how far that brought it. So whoever is the target's primary later goes on
//! from there, and what is left of a broken stream is never sent twice but for the slot that the walk stood in.
//!
//! ```text
//! target ── Ask: slots, what it has of them ──▶ source
//!        ◀── Accepted, Walk…, Records…, Passed… ──        Passed: nothing else changed in the slots
//!        ── Reached… ──▶
//!        ◀── Released ──                                  the source has stopped the slots, and everything was sent
//! ```
//! Clients' writes into the slots pause for a moment where the target would never catch up with them.
//!
//! Which stream may be opened, and when the source stops the slots, is decided by the replica core on either side; this module moves bytes.

mod arrival;
mod frame;
mod pause;
mod source;
mod target;

pub use source::serve_slots;
pub use target::import_slots;
