//! The checks at the end of a run: the cluster is healthy again, the final values match the ledger, and all copies are
//! equal.

use ringmaster_ring::{Database, Slot, SlotMove};

use crate::cache::ledger::DATABASES;
use crate::client::Mode;
use crate::process::Process;
use crate::violation::Invariant;
use crate::world::World;

/// How long the final reads may take.
const FINAL_READ_TIMEOUT_MS: u64 = 20_000;
/// How long the ring must stay unchanged at the end, and how long to wait for that.
const QUIET_MS: u64 = 1_000;
const QUIET_TIMEOUT_MS: u64 = 20_000;
/// How long, after the clients have stopped, copies may take to catch up.
const CATCH_UP_MS: u64 = 2_000;

impl World {
    pub(crate) fn is_healthy(&mut self) -> bool {
        self.why_unhealthy().is_empty()
    }

    /// Describes why the cluster is not healthy. Empty if every shard is served and has all its copies, and no change
    /// is in progress.
    pub(crate) fn why_unhealthy(&self) -> String {
        let Some(ring) = self.checks.newest() else { return "there is no ring".to_owned() };
        let mut problems = Vec::new();
        for (id, shard) in &ring.shards {
            if shard.in_sync.len() < usize::from(ring.settings.copies) {
                problems.push(format!("shard {id} has in sync {:?}", shard.in_sync.keys()));
            }
            if shard.pending_from.is_some() {
                problems.push(format!("a handover of shard {id} is under way"));
            }
            let primary = self.machines.get(&shard.primary.member).and_then(|machine| machine.process.as_ref());
            let serves = primary.is_some_and(|process| {
                let gate = process.gate();
                let now = process.now(self.now_ms);
                process.holder == shard.primary
                    && gate.may_store(ringmaster_replica::Access::Write, now) == ringmaster_replica::Admission::Yes
            });
            if !serves {
                problems.push(format!("nobody serves shard {id} in epoch {}", shard.epoch));
            }
        }
        if self.scenario.moves_slots && usize::try_from(self.kubernetes.cluster.spec.shards) != Ok(ring.shards.len()) {
            problems.push(format!("there are {} shards", ring.shards.len()));
        }
        problems
            .extend(ring.moves.iter().map(|SlotMove { slots, to, .. }| format!("slots {slots} move to shard {to}")));
        let levels = ring.members.values().filter(|member| member.is_active());
        let levels = levels.filter_map(|member| member.present.as_ref()).map(|present| present.feature_level);
        if let Some(lowest) = levels.min().filter(|lowest| *lowest > ring.feature_level) {
            problems.push(format!("the ring is of feature level {}, its members of {lowest}", ring.feature_level));
        }
        for (id, member) in ring.members.iter().filter(|(_, member)| member.is_active()) {
            if ring.spare_of(*id).is_some() {
                problems.push(format!("member {id} is being replaced"));
            }
            if let Some(why) = self.kubernetes.why_unsettled(*id, &member.template) {
                problems.push(format!("member {id} {why}"));
            }
        }
        problems.join("; ")
    }

    /// Stops the clients, has them read every key once, and compares the copies.
    pub(crate) fn run_final_checks(&mut self) -> std::io::Result<()> {
        let clients = self.scenario.clients;
        self.workload.set_mode(Mode::Wait);
        if !self.run_until(FINAL_READ_TIMEOUT_MS, true, |world| world.workload.idle_clients() == clients)? {
            self.fail("clients still wait for answers");
            return Ok(());
        }
        self.workload.set_mode(Mode::FinalRead);
        let clients = clients + u32::from(self.scenario.has_cache_client);
        if !self.run_until(FINAL_READ_TIMEOUT_MS, true, |world| world.workload.finished() == clients)? {
            self.fail("not every key could be read");
            return Ok(());
        }
        let equal = self.run_until(CATCH_UP_MS, false, |world| {
            world.find_diverged_copy().or(world.find_stale_slot_data()).is_none()
        })?;
        if let (false, Some(difference)) = (equal, self.find_diverged_copy()) {
            self.checks.report(Invariant::NoDataLoss, difference);
        }
        if let (false, Some(stale)) = (equal, self.find_stale_slot_data()) {
            self.checks.report(Invariant::NoStaleSlots, stale);
        }
        if !self.run_until(QUIET_TIMEOUT_MS, true, |world| world.now_ms >= world.ring_changed_ms + QUIET_MS)? {
            self.fail("the ring changes for ever although nothing happens");
        }
        Ok(())
    }

    /// Describes data that a member still has for slots that another shard owns, if there is any.
    fn find_stale_slot_data(&self) -> Option<String> {
        let ring = self.checks.newest().filter(|_| self.scenario.moves_slots)?;
        let in_sync = ring.shards.iter().flat_map(|(id, shard)| shard.in_sync.keys().map(move |member| (*id, *member)));
        for (id, member) in in_sync {
            let process = self.machines.get(&member).and_then(|machine| machine.process.as_ref());
            let Some(engine) = process.map(Process::engine) else { continue };
            // The operator's last step may have started a migration. The operator is paused now, and the migration may
            // be waiting for a copy.
            let is_incoming = |slot: Slot| ring.moves.iter().any(|moved| moved.to == id && moved.slots.contains(slot));
            let is_elsewhere =
                |slot: Slot| ring.shard_of_slot(slot).is_some_and(|(owner, _)| owner != id) && !is_incoming(slot);
            if let Some(import) = engine.imports.all().iter().find(|import| is_elsewhere(import.slots.first)) {
                return Some(format!("member {member} still imports {}, which is not of its shard {id}", import.slots));
            }
            // Checking every slot is slow, so do it only if the engine has more keys than `dbsize` counts.
            if engine.lanes.key_count()
                > DATABASES.into_iter().map(|db| engine.dbsize(Database::from_byte(db))).sum::<u64>()
                && let Some(slot) = Slot::all().find(|slot| is_elsewhere(*slot) && engine.lanes.slot_digest(*slot) != 0)
            {
                return Some(format!("member {member} keeps keys of slot {slot}, which is not of its shard {id}"));
            }
        }
        None
    }

    /// Describes an in-sync copy that differs from its primary, if there is one.
    fn find_diverged_copy(&self) -> Option<String> {
        let ring = self.checks.newest()?;
        let keys = self.workload.ledger.lock().keys();
        let cache_slots = self.workload.ledger.lock().cache.slots();
        for (id, shard) in &ring.shards {
            let Some(primary) = self.machines.get(&shard.primary.member).and_then(|machine| machine.process.as_ref())
            else {
                return Some(format!("the primary of shard {id} is not there"));
            };
            for member in shard.in_sync.keys() {
                let Some(copy) = self.machines.get(member).and_then(|machine| machine.process.as_ref()) else {
                    return Some(format!("in-sync copy {member} of shard {id} is not there"));
                };
                let ours = primary.engine().log().end();
                let theirs = copy.engine().log().end();
                if ours != theirs {
                    return Some(format!("copy {member} of shard {id} ends at {theirs}, its primary at {ours}"));
                }
                let slots =
                    keys.iter().map(|(key, ..)| Slot::of_key(key.as_bytes())).chain(cache_slots.iter().copied());
                for slot in slots.filter(|slot| ring.shard_of_slot(*slot).is_some_and(|(owner, _)| owner == *id)) {
                    if primary.engine().lanes.slot_digest(slot) != copy.engine().lanes.slot_digest(slot) {
                        return Some(format!("slot {slot} of copy {member} of shard {id} differs from its primary's"));
                    }
                }
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use ringmaster_engine::{Ctx, Protocol, ReplyBuf, UnixMs, lookup};

    use super::*;
    use crate::scripted::ScriptedScenario;
    use crate::world::Options;

    #[test]
    fn a_stale_key_in_another_shards_slot_is_detected() {
        let mut world =
            World::new(&Options { scripted: Some(ScriptedScenario::SlotsMove), ..Options::of_seed(1) }).unwrap();
        assert!(world.form().unwrap());
        assert_eq!(world.find_stale_slot_data(), None);
        let ring = world.checks.newest().cloned().unwrap();
        let shard = ring.shards.values().next().unwrap();
        let other = ring.shards.values().next_back().unwrap();
        let is_in_other_shard =
            |key: &String| other.slots.iter().any(|slots| slots.contains(Slot::of_key(key.as_bytes())));
        let key = (0..).map(|number| format!("left{number}")).find(is_in_other_shard).unwrap();
        let engine = world.machines[&shard.primary.member].process.as_ref().unwrap().engine();
        let context = Ctx::new(UnixMs(1), Database::ZERO, &|_| true);
        let set: [&[u8]; 3] = [b"SET", key.as_bytes(), b"1"];
        engine.execute(lookup(b"SET").unwrap(), &set, &context, &mut ReplyBuf::new(Protocol::Resp2));
        let expected = format!("member {} keeps keys of slot {}", shard.primary.member, Slot::of_key(key.as_bytes()));
        assert!(world.find_stale_slot_data().unwrap_or_default().starts_with(&expected));
    }
}
