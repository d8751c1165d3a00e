//! Writes the keys of one shard of the source to those of our shards that own its slots.

use std::sync::Arc;

use futures::future::try_join_all;
use ringmaster_engine::{FollowSteps, Library, Pieces, SourcePosition};
use ringmaster_node::verify::KeyName;
use ringmaster_source::{Source, SourceShard};

use crate::backup::Failure;
use crate::bridge::loader::blocking;
use crate::bridge::server::{Dump, Info};
use crate::bridge::sink::Sink;
use crate::bridge::{Bridge, empty};

/// Every method returns once the shards have committed its effect.
pub(super) struct Writer {
    sinks: Vec<Sink>,
    /// What the source's primary said when the writer was opened.
    pub(super) origin: Info,
}

impl Writer {
    /// Fails if the source has lost the data of which we have a copy.
    pub(super) async fn open(bridge: &Arc<Bridge>, source: &Source, shard: &SourceShard) -> Result<Self, Failure> {
        let origin = empty::guard(bridge, source, shard).await?;
        Ok(Self { sinks: Sink::open_all(bridge, &shard.slots).await?, origin })
    }

    pub(super) async fn erase(&mut self) -> Result<(), Failure> {
        try_join_all(self.sinks.iter_mut().map(|sink| sink.begin_copy(&self.origin))).await.map(drop)
    }

    /// Fails if a shard has lost something.
    pub(super) async fn confirm(&self) -> Result<(), Failure> {
        try_join_all(self.sinks.iter().map(Sink::confirm)).await.map(drop)
    }

    /// Replaces keys, and deletes those without a dump. If `is_atomic`, a cut-over never finds a key half written.
    pub(super) async fn replace(&mut self, keys: Vec<(KeyName, Option<Dump>)>, is_atomic: bool) -> Result<(), Failure> {
        let mut pieces = self.pieces();
        let decode = move || {
            for (KeyName { db, name }, dump) in keys {
                match dump {
                    Some(Dump { payload, expires_at }) => pieces.put_dump(db, &name, &payload, expires_at)?,
                    None => pieces.delete(db, &name)?,
                }
            }
            Ok(pieces)
        };
        self.send(blocking(decode).await?, is_atomic).await
    }

    pub(super) async fn set_libraries(&mut self, libraries: &[Library]) -> Result<(), Failure> {
        let mut pieces = self.pieces();
        pieces.flush_libraries();
        libraries.iter().for_each(|library| pieces.put_library(library));
        self.send(pieces, true).await
    }

    fn pieces(&self) -> Pieces {
        Pieces::new(self.sinks.iter().map(|sink| (sink.shard, &sink.at.slots[..])))
    }

    async fn send(&mut self, mut pieces: Pieces, is_atomic: bool) -> Result<(), Failure> {
        let all = &pieces.take_all();
        let sent = self.sinks.iter_mut().map(|sink| async move {
            let own: Vec<_> = all.iter().filter(|(shard, _)| *shard == sink.shard).collect();
            for record in own.chunks(if is_atomic { usize::MAX } else { 1 }) {
                let mut steps = FollowSteps::default();
                record.iter().for_each(|(_, piece)| steps.push_effects(piece));
                sink.advance(steps, SourcePosition { offset: sink.at.offset + 1, ..sink.at.clone() }).await?;
            }
            Ok(())
        });
        try_join_all(sent).await.map(drop)
    }
}
