//! A shard's position in the replication stream of its Redis or Valkey source, and its encoding.
//!
//! ```text
//! position = varint(ranges) (varint(first) varint(last))* state:u8
//!            varint(offset) varint(written) varint(db) varint(filter) bytes(history) bytes(server) bytes(empty_server)
//! ```

use ringmaster_ring::SlotRange;
use serde::{Deserialize, Serialize};

use crate::record::{take_bytes, take_range, take_u8, take_varint, write_bytes, write_range, write_varint};

/// The point in a source's replication stream that the data of some slots reflects. The bridge chooses the values, and
/// the engine compares them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourcePosition {
    pub slots: Vec<SlotRange>,
    pub state: SourceState,
    /// The replication offset. During a full copy it instead counts the bridge's batches, from a random start.
    pub offset: u64,
    /// The offset after the last command for these slots. A source that loses only later bytes has all of our data.
    pub written: u64,
    /// The selected database: a resumed stream does not repeat `SELECT`.
    pub db: u64,
    /// A digest of the patterns of skipped keys.
    pub filter: u64,
    /// The replication ID, or the `ringmaster_history` of a Ringmaster.
    pub history: String,
    /// The `run_id` of the source's process.
    pub server: String,
    /// Part of the stored format. Only bridges of 0.4.0 and earlier set it.
    pub empty_server: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SourceState {
    /// The data matches no point of the stream. Only a full copy can follow.
    #[default]
    Invalid = 0,
    Copying = 1,
    Following = 2,
}

impl SourcePosition {
    /// The same position, restricted to `slots`. `None` unless it covers all of them.
    #[must_use]
    pub fn narrowed(&self, slots: &[SlotRange]) -> Option<Self> {
        SlotRange::difference(slots, &self.slots).is_empty().then(|| Self { slots: slots.to_vec(), ..self.clone() })
    }

    /// Whether one of the positions in `held` equals this position for its slots.
    #[must_use]
    pub fn is_among(&self, held: &[Self]) -> bool {
        held.iter().any(|held| held.narrowed(&self.slots).as_ref() == Some(self))
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let Self { slots, state, offset, written, db, filter, history, server, empty_server } = self;
        let mut out = Vec::new();
        write_varint(slots.len() as u64, &mut out);
        slots.iter().for_each(|range| write_range(range, &mut out));
        out.push(*state as u8);
        [offset, written, db, filter].into_iter().for_each(|number| write_varint(*number, &mut out));
        [history, server, empty_server].into_iter().for_each(|id| write_bytes(id.as_bytes(), &mut out));
        out
    }

    pub(crate) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let rest = &mut bytes;
        let take_text = |rest: &mut &[u8]| String::from_utf8(take_bytes(rest)?.to_vec()).ok();
        let states = [SourceState::Invalid, SourceState::Copying, SourceState::Following];
        Some(Self {
            slots: (0..take_varint(rest)?).map(|_| take_range(rest)).collect::<Option<_>>()?,
            state: *states.get(usize::from(take_u8(rest)?))?,
            offset: take_varint(rest)?,
            written: take_varint(rest)?,
            db: take_varint(rest)?,
            filter: take_varint(rest)?,
            history: take_text(rest)?,
            server: take_text(rest)?,
            empty_server: take_text(rest)?,
        })
    }
}
