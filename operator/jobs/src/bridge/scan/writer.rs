//! Writes the keys of one shard of the source to those of our shards that own its slots.

use std::sync::Arc;

use futures::future::try_join_all;
use ringmaster_engine::{FollowSteps, Library, SourcePosition, SourceState};
use ringmaster_runtime::jobs::verify::KeyName;
use ringmaster_source::{Source, SourceShard};

use crate::backup::Failure;
use crate::bridge::server::{Dump, Info};
use crate::bridge::sink::{self, Sink};
use crate::bridge::{Bridge, source_loss};

/// Every method returns once the shards have committed its effect.
pub(super) struct Writer {
    sinks: Vec<Sink>,
    /// The `INFO` of the source's primary when the writer was opened.
    pub(super) source_info: Info,
}

impl Writer {
    /// Fails if the source has lost data that our copy still has.
    pub(super) async fn open(bridge: &Arc<Bridge>, source: &Source, shard: &SourceShard) -> Result<Self, Failure> {
        let source_info = source_loss::check_source(bridge, source, shard).await?;
        Ok(Self { sinks: Sink::open_all(bridge, &shard.slots).await?, source_info })
    }

    pub(super) async fn erase(&mut self) -> Result<(), Failure> {
        try_join_all(self.sinks.iter_mut().map(|sink| sink.begin_copy(&self.source_info))).await.map(drop)
    }

    /// Fails if a shard has lost a piece that it had acknowledged.
    pub(super) async fn confirm(&self) -> Result<(), Failure> {
        try_join_all(self.sinks.iter().map(Sink::confirm)).await.map(drop)
    }

    /// Records that the scan has ended, so that the copy can serve if the source is lost.
    pub(super) async fn mark_complete(&mut self) -> Result<(), Failure> {
        let completed = self.sinks.iter_mut().map(|sink| {
            let to = SourcePosition { state: SourceState::Following, written: sink::SCANNED, ..sink.position.clone() };
            sink.advance(FollowSteps::default(), to)
        });
        try_join_all(completed).await.map(drop)
    }

    pub(super) async fn replace(&mut self, keys: Vec<(KeyName, Option<Dump>)>, is_atomic: bool) -> Result<(), Failure> {
        sink::replace(&mut self.sinks, keys, is_atomic).await
    }

    pub(super) async fn set_libraries(&mut self, libraries: &[Library]) -> Result<(), Failure> {
        let mut pieces = sink::new_pieces(&self.sinks);
        pieces.flush_libraries();
        libraries.iter().for_each(|library| pieces.put_library(library));
        sink::send_pieces(&mut self.sinks, pieces, true).await
    }
}
