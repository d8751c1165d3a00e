//! The encoding of a piece: a batch of changes that the bridge sends to a primary. Its steps lead from one position in
//! the source's replication stream to the next.
//!
//! ```text
//! piece = bytes(from) bytes(to) step*                  `from` is empty if the piece begins a full copy
//! step  = 0 bytes(content of a record) | 1 db:u8 varint(words) bytes(word)*
//! ```

use bytes::Bytes;
use ringmaster_ring::{DATABASES, Database, SlotRange};

use super::SourcePosition;
use crate::libraries::LibraryChange;
use crate::record::{BadRecord, Effect, RecordWriter, take_bytes, take_u8, take_varint, write_bytes, write_varint};

const EFFECTS: u8 = 0;
const COMMAND: u8 = 1;

/// Collects the changes that the bridge sends to a primary in one batch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FollowSteps(Vec<u8>);

impl FollowSteps {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds record effects, in the format that [`Engine::restore`](crate::Engine::restore) takes.
    pub fn push_effects(&mut self, content: &[u8]) {
        self.0.push(EFFECTS);
        write_bytes(content, &mut self.0);
    }

    /// Adds a write command as Redis replicates it, with absolute times.
    pub fn push_command(&mut self, db: Database, args: &[&[u8]]) {
        self.0.extend([COMMAND, db.number()]);
        write_varint(args.len() as u64, &mut self.0);
        args.iter().for_each(|word| write_bytes(word, &mut self.0));
    }

    /// Deletes the keys of one database, or of all, in some slots.
    pub fn push_flush(&mut self, db: Option<Database>, slots: &[SlotRange]) {
        self.push_all(slots.iter().map(|&slots| Effect::FlushSlots { db, slots }));
    }

    /// Adds a change of function libraries. It is never refused, because each shard of a source cluster may send the
    /// same change.
    pub fn push_libraries(&mut self, change: &LibraryChange) {
        self.push_all(change.encode().iter().map(|change| Effect::Libraries { change }));
    }

    /// Moves all steps of `later` to the end of these steps.
    pub fn append(&mut self, later: &mut Self) {
        self.0.extend(std::mem::take(&mut later.0));
    }

    /// Encodes the steps as one batch. Without `from`, the batch applies whatever the shard's source position is, so
    /// its first step must flush the slots.
    #[must_use]
    pub fn into_piece(self, from: Option<&SourcePosition>, to: &SourcePosition) -> Bytes {
        let mut piece = Vec::new();
        write_bytes(&from.map(SourcePosition::encode).unwrap_or_default(), &mut piece);
        write_bytes(&to.encode(), &mut piece);
        piece.extend(self.0);
        piece.into()
    }

    fn push_all<'a>(&mut self, effects: impl Iterator<Item = Effect<'a>>) {
        let mut record = RecordWriter::default();
        effects.for_each(|effect| record.push(&effect));
        self.push_effects(record.content());
    }
}

/// A decoded batch of changes from the bridge, for [`Engine::follow`](crate::Engine::follow).
#[derive(Debug)]
pub struct FollowPiece<'a> {
    pub(super) from: Option<SourcePosition>,
    pub(super) to: SourcePosition,
    pub(super) steps: Vec<Step<'a>>,
}

#[derive(Debug)]
pub(super) enum Step<'a> {
    Effects(&'a [u8]),
    Command(Database, Vec<&'a [u8]>),
}

impl<'a> FollowPiece<'a> {
    pub fn decode(mut bytes: &'a [u8]) -> Result<Self, BadRecord> {
        Self::take(&mut bytes).ok_or(BadRecord::Short)
    }

    /// Whether this batch begins a full copy of the source.
    #[must_use]
    pub fn starts_full_copy(&self) -> bool {
        self.from.is_none()
    }

    /// Whether applying this batch may need memory.
    #[must_use]
    pub fn may_grow(&self) -> bool {
        !self.starts_full_copy() && !self.steps.is_empty()
    }

    fn take(rest: &mut &'a [u8]) -> Option<Self> {
        let from = match take_bytes(rest)? {
            [] => None,
            from => Some(SourcePosition::decode(from)?),
        };
        let to = SourcePosition::decode(take_bytes(rest)?)?;
        let mut steps = Vec::new();
        while let Some(kind) = take_u8(rest) {
            steps.push(match kind {
                EFFECTS => Step::Effects(take_bytes(rest)?),
                COMMAND => {
                    let db = Database::from_byte(take_u8(rest).filter(|db| *db < DATABASES)?);
                    Step::Command(db, (0..take_varint(rest)?).map(|_| take_bytes(rest)).collect::<Option<_>>()?)
                }
                _ => return None,
            });
        }
        Some(Self { from, to, steps })
    }
}
