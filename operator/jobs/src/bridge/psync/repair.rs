//! Copies one key again while the stream runs. Its dump is applied at exactly the offset at which it was read, so no
//! command is lost or applied twice.

use futures::future::try_join_all;
use ringmaster_engine::{FollowSteps, SourcePosition, SourceState};
use ringmaster_runtime::jobs::verify::KeyName;
use ringmaster_source::Source;

use crate::backup::Failure;
use crate::bridge::server::{Dump, Server};
use crate::bridge::sink::{self, Sink};

pub(super) struct Repair {
    key: KeyName,
    dump: Option<Dump>,
    pub(super) offset: u64,
}

impl Repair {
    pub(super) async fn read(source: &Source, address: &str, key: KeyName, sinks: &[Sink]) -> Result<Self, Failure> {
        let (dump, server) = Server::connect(source, address).await?.dump_with_offset(&key).await?;
        let is_followed = sinks.iter().all(|sink| server.text("master_replid") == Some(&sink.position.history));
        match server.number("master_repl_offset").filter(|_| is_followed) {
            Some(offset) => Ok(Self { key, dump, offset }),
            None => Err(Failure::new("SourceChanged", format!("the source at {address} has failed over"))),
        }
    }

    /// Writes the key. The shards are moved to a temporary position and back, because a shard treats a piece that ends
    /// at its current position as a duplicate.
    pub(super) async fn apply(self, sinks: &mut [Sink]) -> Result<(), Failure> {
        let positions: Vec<SourcePosition> = sinks.iter().map(|sink| sink.position.clone()).collect();
        let leaving = sinks.iter_mut().map(|sink| {
            let offset = rand::random::<u64>() >> 1;
            sink.advance(
                FollowSteps::default(),
                SourcePosition { state: SourceState::Copying, offset, db: sink::COMPLETE, ..sink.position.clone() },
            )
        });
        try_join_all(leaving).await?;
        sink::replace(sinks, vec![(self.key, self.dump)], true).await?;
        let returning = sinks.iter_mut().zip(positions).map(|(sink, at)| sink.advance(FollowSteps::default(), at));
        try_join_all(returning).await.map(drop)
    }
}
