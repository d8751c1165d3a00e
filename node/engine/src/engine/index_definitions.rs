//! Creates, finds and drops search indexes. Only their definitions are logged: each copy builds its own contents.

use std::sync::Arc;

use ringmaster_ring::{Database, Feature, Slot};
use ringmaster_search::Schema;

use super::{Engine, LaneGuard, Txn, TxnCommand};
use crate::commands::CommandError;
use crate::keyspace::{SearchIndex, home_of, lane_of, lanes_of};
use crate::record::{BadRecord, Effect, take_bytes, write_bytes};
use crate::table::{Group, KeyUse};

/// For the cluster's databases together, and for each bucket. Every write compares its key with each index.
const INDEXES_MAX: usize = 1_000;
const DEFINITION_BYTES_MAX: usize = 256 << 10;
const NEEDS_ONE_SHARD: CommandError = CommandError::Other(
    "ERR search needs all keys on one shard: use a cluster with clusterMode: false, or a bucket with placement: OneShard",
);

/// The permissions of a restricted user.
pub trait IndexRights {
    /// Whether the user may use all keys with these prefixes in this request.
    fn permits(&self, db: Database, args: &[&[u8]], prefixes: &[Vec<u8>], used: KeyUse) -> bool;
}

impl Engine {
    /// Applies [`Effect::Index`] to the held lanes, which include all that can have keys of `db`.
    pub(super) fn define_index(
        &self,
        lanes: &mut [LaneGuard<'_>],
        (db, name): (Database, &[u8]),
        definition: &[u8],
    ) -> Result<(), BadRecord> {
        let mut lanes: Vec<_> = lanes.iter_mut().filter(|lane| lanes_of(db).contains(&lane.number)).collect();
        let is_same = |index: &Arc<SearchIndex>| *index.name == *name && *index.definition == *definition;
        // A backup of a single shard may be restored into a sharded cluster.
        if !self.can_search(db) || lanes.first().is_some_and(|lane| lane.indexes_of(db).iter().any(is_same)) {
            return Ok(());
        }
        let schema = (!definition.is_empty()).then(|| parse_definition(definition).ok_or(BadRecord::Diverged));
        let schema = schema.transpose()?;
        lanes.iter_mut().for_each(|lane| lane.drop_indexes(|index| index.db == db && *index.name == *name));
        if let Some(schema) = schema {
            let index = Arc::new(SearchIndex::new((db, name), definition, schema, &self.indexes.shared));
            lanes.iter_mut().for_each(|lane| lane.add_index(&index));
            self.indexes.add(index);
        }
        Ok(())
    }

    fn can_search(&self, db: Database) -> bool {
        !self.cluster_mode || db.slot().is_some()
    }
}

impl Txn<'_> {
    /// The indexes of the execution's database.
    pub(crate) fn indexes(&mut self) -> Result<Vec<Arc<SearchIndex>>, CommandError> {
        let db = self.db;
        self.engine.can_search(db).then_some(()).ok_or(NEEDS_ONE_SHARD)?;
        self.visit_lane(lane_of(home_of(db)), |lane| lane.indexes_of(db).to_vec())
    }

    pub(crate) fn index(&mut self, name: &[u8]) -> Result<Option<Arc<SearchIndex>>, CommandError> {
        Ok(self.indexes()?.into_iter().find(|index| *index.name == *name))
    }

    /// Refuses a request unless its user may use every key that an index could hold.
    pub(crate) fn check_rights(&self, args: &[&[u8]], schema: &Schema, used: KeyUse) -> Result<(), CommandError> {
        let refusal = CommandError::Other("NOPERM the user has no permission for all keys with the index's prefixes");
        self.rights
            .is_none_or(|rights| rights.permits(self.db, args, &schema.prefixes, used))
            .then_some(())
            .ok_or(refusal)
    }

    /// `options` are the arguments of FT.CREATE after the name, which [`Schema::parse`] has accepted.
    pub(crate) fn create_index(&mut self, name: &[u8], options: &[&[u8]]) -> Result<(), CommandError> {
        self.check_feature(Feature::Documents)?;
        let mut definition = Vec::new();
        options.iter().for_each(|option| write_bytes(option, &mut definition));
        if name.len() + definition.len() > DEFINITION_BYTES_MAX {
            return Err(CommandError::Formatted(format!(
                "ERR the definition is longer than {DEFINITION_BYTES_MAX} bytes"
            )));
        }
        let db = self.db;
        if self.engine.indexes.current().iter().filter(|index| index.db.bucket() == db.bucket()).count() >= INDEXES_MAX
        {
            return Err(CommandError::Formatted(format!("ERR there are {INDEXES_MAX} indexes already")));
        }
        self.define_index((db, name), &definition, &[]);
        Ok(())
    }

    pub(crate) fn drop_index(&mut self, index: &SearchIndex) {
        self.define_index((index.db, &index.name), &[], &index.definition);
    }

    /// Drops the indexes that a flush covers, as Redis does.
    pub(super) fn drop_flushed_indexes(&mut self, is_flushed: impl Fn(Database, Slot) -> bool) {
        for index in self.engine.indexes.current().iter().filter(|index| is_flushed(index.db, home_of(index.db))) {
            self.drop_index(index);
        }
    }

    /// Defers a transaction while an index that it names is far behind. It could not wait once it has begun.
    pub(super) fn await_indexes(&mut self, queued: &[TxnCommand<'_>]) -> Result<(), CommandError> {
        for name in queued.iter().filter(|it| it.spec.group == Group::Search).filter_map(|it| it.args.get(1)) {
            if let Ok(Some(index)) = self.index(name)
                && self.await_indexer(&index) == Err(CommandError::NotPermitted)
            {
                return Err(CommandError::NotPermitted);
            }
        }
        Ok(())
    }

    /// Changes a definition without logging that.
    pub(super) fn set_definition(&mut self, name: (Database, &[u8]), definition: &[u8]) {
        let engine = self.engine;
        let defined = self.with_lanes(|lanes| engine.define_index(lanes, name, definition));
        debug_assert!(defined.is_ok(), "a definition that was accepted is refused");
    }

    fn define_index(&mut self, (db, name): (Database, &[u8]), definition: &[u8], former: &[u8]) {
        if let Some(savepoint) = &mut self.savepoint {
            savepoint.definitions.push((db, name.into(), former.into()));
        }
        self.set_definition((db, name), definition);
        self.log_effect(&Effect::Index { db, name, definition });
    }
}

fn parse_definition(mut definition: &[u8]) -> Option<Schema> {
    let options: Vec<_> = std::iter::from_fn(|| take_bytes(&mut definition)).collect();
    Schema::parse(&options).ok()
}
