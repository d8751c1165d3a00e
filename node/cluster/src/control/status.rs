//! Builds a member's status report: its role, replication state and clients.

use ringmaster_replica::{Access, Admission};
use ringmaster_ring::{Holder, MemberStatus, Position, Ring, Role};
use ringmaster_runtime::env::Env;
use ringmaster_runtime::stats::ClientStats;

use super::Control;

impl<E: Env> Control<E> {
    pub fn status(&self, clients: &dyn ClientStats) -> MemberStatus {
        let driver = self.driver();
        let ring = self.view().ring();
        driver.report_log_end();
        let identity = self.identity();
        let slots = driver.engine().slots();
        let shard = self.config().shard;
        let of_shard =
            driver.inspect(|replica| (replica.role(), replica.position(), replica.lag_records(), replica.replicas()));
        let holder = driver.holder();
        let of_witness = || (witness_role(ring.as_deref(), holder), Position::default(), 0, Vec::new());
        let (role, position, lag_records, copies) = of_shard.unwrap_or_else(of_witness);
        let serves = driver.gate().may_execute(Access::Write, driver.env().now()) == Admission::Yes;
        let linger_ms = ring.as_ref().map_or(0, |ring| u64::from(ring.settings.linger_s).saturating_mul(1_000));
        MemberStatus {
            cluster: identity.cluster,
            generation: identity.generation,
            member: identity.member,
            shard,
            presence: self.presence(),
            ring_epoch: ring.as_ref().map(|ring| ring.epoch),
            ring_epoch_of_data: (!slots.is_current()).then(|| slots.required_ring()),
            ring_leader: self.ring_leader().filter(|_| self.is_leader_known()),
            role,
            serves,
            in_sync: ring.as_ref().is_some_and(|ring| shard.is_some() && ring.is_ready(holder)),
            position,
            lag_records,
            sync: driver.sync_progress(),
            copies,
            keys: driver.engine().lanes.key_count(),
            used_bytes: driver.engine().used_bytes(),
            clients: clients.clients(),
            clients_over_tls: clients.recent_clients_over_tls(linger_ms),
            connections: clients.connections(),
            last_client_use_ms: self.last_use_ms(clients),
            retired_ms: self.retired_ms(),
            terminating: self.is_leaving(),
            disk_full: self.consensus().is_disk_full(),
            former_boot: None,
            electorates: self.consensus().electorates(),
            imports: driver.import_progress(),
            longest_write: clients.longest_write(),
            work: clients.work(),
            buckets: driver.engine().bucket_uses(),
            room_bytes: None,
            rates: clients.rates(),
            hit_curves: Default::default(),
            compression: Default::default(),
            storage: None,
            has_flushes: false,
        }
    }
}

fn witness_role(ring: Option<&Ring>, holder: Holder) -> Role {
    let member = ring.and_then(|ring| ring.members.get(&holder.member));
    match member {
        None => Role::Idle,
        Some(member) if member.is_active() => Role::Witness,
        Some(_) => Role::Retired,
    }
}
