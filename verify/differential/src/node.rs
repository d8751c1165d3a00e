//! A node that runs in this process, with the threads, connections and sessions of `ringmaster-node`, but without Raft
//! or peers.
//!
//! A second engine applies the node's log like a replica, which checks that every effect of a command was logged as a
//! record.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Context;
use ringmaster_engine::{Compressor, Engine, EngineConfig, UnixMs};
use ringmaster_node::serve::{ServeConfig, ServeHandle, Services, Shared, start};
use ringmaster_replica::{Gate, GateState, Mono, Phase};
use ringmaster_ring::{
    Address, BootId, ClusterUuid, Database, FeatureLevel, Formation, FoundingMember, Generation, Holder, MemberId,
    Placement, Presence, Ring, Seq, Settings, ShardEpoch, ShardId, Slot, SlotRange, VoterId,
};
use tokio::sync::watch;

use crate::target::Endpoint;

const ME: Holder = Holder { member: MemberId(1), boot: BootId(1) };

pub struct Node {
    engine: Arc<Engine>,
    copy: Engine,
    compresses: bool,
    handle: Option<ServeHandle>,
    /// The server has a ring only while this sender is alive.
    _rings: watch::Sender<Option<Arc<Ring>>>,
}

impl Node {
    /// Starts a primary with cluster mode off. Its lease never expires, and its writes count as committed immediately.
    pub fn start(seed: u64, compresses: bool) -> anyhow::Result<Self> {
        let config = |seed| EngineConfig { hash_seed: [seed, 7], cluster_mode: false, ..EngineConfig::default() };
        let engine = Arc::new(Engine::new(config(seed)));
        let copy = Engine::new(config(!seed));
        let gate = Arc::new(Gate::default());
        let shared = Shared::new(ME, Arc::clone(&engine), Arc::clone(&gate), Services::default());
        let rings = watch::Sender::new(None);
        shared.follow_ring(rings.subscribe());
        let serve = ServeConfig { client_port: 0, cluster_mode: false, ..ServeConfig::default() };
        let handle = start(serve, Arc::clone(&shared))?;
        rings.send_replace(Some(Arc::new(ring(handle.port())?)));
        engine.log().begin_epoch(ShardEpoch(1));
        let state = GateState {
            phase: Phase::Primary,
            epoch: ShardEpoch(1),
            lease_until: Mono(u64::MAX),
            committed: Seq(u64::MAX),
            fresh_until: Mono(u64::MAX),
            ..GateState::default()
        };
        if gate.publish(&state) {
            shared.wake();
        }
        Ok(Self { engine, copy, compresses, handle: Some(handle), _rings: rings })
    }

    pub fn endpoint(&self) -> Endpoint {
        Endpoint::Tcp(format!("127.0.0.1:{}", self.handle.as_ref().map_or(0, ServeHandle::port)))
    }

    /// Deletes expired keys, as a real node does in the background.
    pub fn expire_keys(&self) {
        self.engine.expire_cycle(wall_clock(), usize::MAX, &|_| true);
    }

    /// If the node compresses: trains a new dictionary, compresses all strings with it, and drops the old one.
    pub fn replace_dictionary(&self) -> anyhow::Result<()> {
        if self.compresses {
            self.engine.compression.configure(true, &[]);
            self.engine.compression.make_eager();
            let mut compressor = Compressor::default();
            while compressor.step(&self.engine, wall_clock(), &|| false, &|_| true) {}
            anyhow::ensure!(self.engine.compression.dictionary_bytes() > 0, "the node has no dictionary");
        }
        Ok(())
    }

    /// The slots whose copy differs from the primary.
    pub fn diverged_slots(&self) -> anyhow::Result<Vec<String>> {
        self.update_copy()?;
        let diverged =
            Slot::all().filter(|slot| self.engine.lanes.slot_digest(*slot) != self.copy.lanes.slot_digest(*slot));
        Ok(diverged
            .map(|slot| {
                let keys = self.engine.keys_in_slot(Database::ZERO, slot, 3).unwrap_or_default();
                let keys: Vec<String> = keys.iter().map(|key| key.escape_ascii().to_string()).collect();
                format!("{slot} ({})", keys.join(" "))
            })
            .collect())
    }

    /// The first invariant that does not hold in the primary or in the copy. Only builds with debug assertions check.
    pub fn broken_invariant(&self) -> anyhow::Result<Option<String>> {
        self.update_copy()?;
        #[cfg(debug_assertions)]
        for (name, engine) in [("the primary", &*self.engine), ("the copy", &self.copy)] {
            if let Err(broken) = engine.check_invariants() {
                return Ok(Some(format!("{name}: {broken}")));
            }
        }
        Ok(None)
    }

    fn update_copy(&self) -> anyhow::Result<()> {
        while let Some(batch) = self.engine.log().read_after(self.copy.log().end().seq, 1 << 20)? {
            self.copy.apply(&batch)?;
        }
        Ok(())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(handle) = self.handle.take() {
            handle.shutdown();
        }
    }
}

/// A ring of one member, which owns all slots.
fn ring(port: u16) -> anyhow::Result<Ring> {
    let presence = Presence {
        boot: ME.boot,
        voter: VoterId(1),
        address: Address { host: "127.0.0.1".into(), client_port: port, peer_port: 1, http_port: 2 },
        feature_level: FeatureLevel::SUPPORTED,
        pod: None,
        disk: None,
    };
    let founding =
        FoundingMember { shard: Some(ShardId(0)), template: String::new(), placement: Placement::default(), presence };
    let ranges = SlotRange::split(1).into_iter().map(|range| (ShardId(0), vec![range])).collect();
    Ring::form(&Formation {
        cluster: ClusterUuid(1),
        generation: Generation(1),
        settings: Settings::default(),
        members: BTreeMap::from([(ME.member, founding)]),
        shards: ranges,
        next_serial: MemberId(2),
        users: BTreeMap::new(),
    })
    .ok()
    .context("no ring of one member")
}

pub fn wall_clock() -> UnixMs {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    UnixMs(u64::try_from(since.as_millis()).unwrap_or(0))
}
