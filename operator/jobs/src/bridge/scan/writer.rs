//! Writes the keys of one shard of the source to those of our shards that own its slots.

use std::sync::Arc;

use futures::future::try_join_all;
use ringmaster_engine::Library;
use ringmaster_runtime::jobs::verify::KeyName;
use ringmaster_source::{Source, SourceShard};

use crate::backup::Failure;
use crate::bridge::server::{Dump, Info, Server};
use crate::bridge::sink::{self, Overwrite, Sink, Unseen};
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

    pub(super) async fn begin(&mut self, bridge: &Bridge, server: &Server) -> Result<(), Failure> {
        let is_needed = Overwrite::is_needed(bridge, &self.sinks);
        let overwrite = is_needed.then(|| Overwrite::new(bridge, &self.sinks, server.clone())).transpose()?;
        let begun =
            self.sinks.iter_mut().map(|sink| sink.begin_copy(&self.source_info, sink::SCANNED, overwrite.clone()));
        try_join_all(begun).await.map(drop)
    }

    /// Deletes some of the keys that only a former copy had, and returns whether there may be more. The source is asked
    /// about each one, because a scan misses the keys of slots that migrate meanwhile.
    pub(super) async fn delete_unseen(&mut self) -> Result<bool, Failure> {
        Ok(try_join_all(self.sinks.iter_mut().map(|sink| sink.delete_unseen(Unseen::Absent))).await?.contains(&true))
    }

    /// Fails if a shard has lost a piece that it had acknowledged.
    pub(super) async fn confirm(&self) -> Result<(), Failure> {
        try_join_all(self.sinks.iter().map(Sink::confirm)).await.map(drop)
    }

    /// Records that the scan has ended, so that the copy can serve if the source is lost.
    pub(super) async fn mark_complete(&mut self) -> Result<(), Failure> {
        let completed = self.sinks.iter_mut().map(|sink| sink.end_copy(sink.position.offset, sink::SCANNED, 0));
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
