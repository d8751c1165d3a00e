//! Simulates PVCs and the data that members store on them.
//!
//! A storage class behaves according to its name: `missing` provisions no volume, `fixed` rejects expansion, `offline`
//! accepts expansion but never grows, and `local` binds a pod to its first node.

use ringmaster_plan::observed::VolumeClaim;
use ringmaster_plan::{NewMember, VolumeChange, VolumeStep};
use ringmaster_ring::{
    DiskBoot, DiskClaim, RecoveryOutlook, StorageCause, StorageProblem, StorageState, StorageStatus, TierStatus,
};

use super::*;

#[derive(Debug, Default)]
pub struct Storage {
    pub pvcs: BTreeMap<MemberId, Vec<VolumeClaim>>,
    /// The PVC templates of each member's StatefulSet, and their storage class.
    templates: BTreeMap<MemberId, (Vec<VolumeClaim>, String)>,
    disks: BTreeMap<MemberId, Disk>,
    /// How many turns a process takes to load its data from disk.
    pub load_turns: i64,
    pub problems: BTreeMap<MemberId, StorageCause>,
    /// How many MiB each member has written.
    pub written_mib: u64,
    /// No value can move to a tier, as with small strings and collections.
    pub values_stay_in_memory: bool,
    /// For how many turns each shard has waited for disks.
    turns_waited: BTreeMap<ShardId, u64>,
}

#[derive(Debug)]
struct Disk {
    voter: VoterId,
    /// The boot IDs of the processes whose data the disk holds.
    boots: Vec<BootId>,
    node: String,
    /// For an emptyDir, the pod that owns it.
    pod_uid: Option<String>,
}

impl World {
    fn env_var(&self, id: MemberId, name: &str) -> Option<&str> {
        let mut variables = self.templates[&id].spec.as_ref().unwrap().containers[0].env.iter().flatten();
        variables.find(|variable| variable.name == name)?.value.as_deref()
    }

    fn class_of(&self, id: MemberId) -> &str {
        self.storage.templates.get(&id).map_or("", |(_, class)| class)
    }

    pub(super) fn record_pvc_templates(&mut self, spec: &Spec, new: &NewMember) {
        let class = build::desired_volumes(spec, new).first().and_then(|volume| volume.class.clone());
        let count = VolumeClaim::created(spec, new).len();
        let existing = self.storage.pvcs.get(&new.member);
        assert!(existing.is_none_or(|existing| existing.len() == count), "{} would miss its files", new.member);
        self.storage.templates.insert(new.member, (VolumeClaim::created(spec, new), class.unwrap_or_default()));
    }

    pub(super) fn change_volume(&mut self, step: &VolumeStep) -> Result<(), String> {
        if matches!(step.change, VolumeChange::Grow(_)) && self.class_of(step.member) == "fixed" {
            return Err("its class does not allow that".to_owned());
        }
        if step.change == VolumeChange::Delete {
            let is_needed = |ring: &Ring| ring.members.get(&step.member).is_some_and(|member| member.is_active());
            let of_generation = |ring: &&Ring| ring.generation == self.identity.as_ref().unwrap().generation;
            assert!(!self.ring.as_ref().filter(of_generation).is_some_and(is_needed), "{} is needed", step.name);
        }
        let pvcs = self.storage.pvcs.get_mut(&step.member).into_iter().flatten();
        pvcs.filter(|pvc| pvc.uid == step.uid).for_each(|pvc| pvc.change(step.change));
        Ok(())
    }

    /// Like `kubectl delete pvc`. The PVCs remain while a pod uses them.
    pub fn delete_volumes(&mut self, id: MemberId) {
        self.storage.pvcs.get_mut(&id).unwrap().iter_mut().for_each(|pvc| pvc.deleting = true);
    }

    /// Simulates one second of the StatefulSet controller and the volume provisioners.
    pub(super) fn reconcile_volumes(&mut self) {
        for (id, (templates, class)) in self.storage.templates.clone() {
            let is_deleted = self.storage.pvcs.get(&id).is_some_and(|pvcs| pvcs.iter().all(|it| it.deleting));
            if is_deleted && self.node_of(id).is_none() {
                self.storage.pvcs.remove(&id);
                self.storage.disks.remove(&id);
                self.storage.problems.remove(&id);
            }
            if !templates.is_empty() && self.workloads.get(&id).is_some_and(|workload| workload.set.is_some()) {
                self.storage.pvcs.entry(id).or_insert(templates);
            }
            for pvc in self.storage.pvcs.get_mut(&id).into_iter().flatten() {
                match class.as_str() {
                    "missing" => {
                        pvc.capacity = None;
                        pvc.bind_error = Some(r#"storageclass.storage.k8s.io "missing" not found"#.to_owned());
                    }
                    "offline" => {}
                    _ => pvc.capacity = Some(pvc.requested),
                }
            }
        }
    }

    /// Whether a member's volumes allow its pod to be scheduled on this node.
    pub(super) fn volumes_allow_node(&self, id: MemberId, node: &str) -> bool {
        let are_bound = self.storage.pvcs.get(&id).into_iter().flatten().all(|pvc| pvc.capacity.is_some());
        are_bound && (self.class_of(id) != "local" || self.storage.disks.get(&id).is_none_or(|disk| disk.node == node))
    }

    /// Loads the voter ID and the data of a newly started process from its disk.
    pub(super) fn open_disk(&mut self, id: MemberId) {
        let is_persistent = self.storage.pvcs.contains_key(&id);
        let sync = self.env_var(id, "RINGMASTER_STORAGE_SYNC");
        let is_complete = sync.map(|sync| sync == "always");
        let Some(node) = self.node_of(id).map(str::to_owned) else { return };
        let Some(process) = self.processes.get_mut(&id) else { return };
        let pod_uid = (!is_persistent).then(|| process.pod_uid.clone());
        self.storage.disks.retain(|member, disk| *member != id || disk.pod_uid == pod_uid);
        let disk = Disk { voter: process.voter, boots: Vec::new(), node, pod_uid };
        let disk = self.storage.disks.entry(id).or_insert(disk);
        process.voter = disk.voter;
        let Some(is_complete) = is_complete else { return };
        let boots = disk.boots.iter().map(|boot| DiskBoot { boot: *boot, is_complete }).collect();
        let mut found = DiskClaim { lasts: is_persistent, boots, ..DiskClaim::default() };
        if !disk.boots.is_empty() {
            disk.boots.push(process.boot);
            (found.position, found.written_ms) = (Position { epoch: ShardEpoch(1), seq: Seq(1) }, 1_800_000_000_000);
        }
        process.disk = Some(found);
    }

    /// Members that hold data write it to their disks.
    pub(super) fn write_disks(&mut self) {
        for (id, process) in self.processes.iter().filter(|(_, process)| process.holds_data) {
            let Some(disk) = self.storage.disks.get_mut(id).filter(|_| process.disk.is_some()) else { continue };
            disk.boots = if self.storage.problems.contains_key(id) { Vec::new() } else { vec![process.boot] };
        }
    }

    pub(super) fn is_blocked_by_disk(&self, id: MemberId) -> bool {
        let syncs_always = self.env_var(id, "RINGMASTER_STORAGE_SYNC") == Some("always");
        self.is_loading(id) || syncs_always && self.storage.problems.contains_key(&id)
    }

    /// The presence that a process announces. It describes the disk's contents only after the process has loaded them.
    pub(super) fn presence(&self, id: MemberId) -> Presence {
        let mut presence = presence(id, &self.processes[&id], self.level_of(id));
        if let Some(disk) = presence.disk.as_mut().filter(|_| self.is_loading(id)) {
            *disk = DiskClaim { lasts: disk.lasts, is_loading: true, ..DiskClaim::default() };
        }
        presence
    }

    fn is_loading(&self, id: MemberId) -> bool {
        let process = &self.processes[&id];
        let has_data = process.disk.as_ref().is_some_and(|disk| !disk.boots.is_empty());
        has_data && self.now.as_second() - process.started_at.as_second() < self.storage.load_turns
    }

    pub(super) fn storage_status(&self, id: MemberId) -> Option<StorageStatus> {
        self.processes[&id].disk.as_ref()?;
        let problem = self.storage.problems.get(&id);
        let state = match problem {
            _ if self.is_loading(id) => StorageState::Loading,
            Some(_) => StorageState::Stopped,
            None if self.storage.disks[&id].boots.is_empty() => StorageState::Snapshotting,
            None => StorageState::Writing,
        };
        let capacity = self.storage.pvcs.get(&id).and_then(|pvcs| pvcs[0].capacity);
        Some(StorageStatus {
            state,
            problem: problem.map(|cause| StorageProblem { cause: *cause, message: "/data/shard/log-1".to_owned() }),
            used_bytes: self.storage.written_mib << 20,
            capacity_bytes: capacity.unwrap_or_default().0,
            tier: self.tier_status(id),
            ..StorageStatus::default()
        })
    }

    /// Data that exceeds a member's memory is in its disk tier.
    pub(super) fn tier_status(&self, id: MemberId) -> Option<TierStatus> {
        let size = self.env_var(id, "RINGMASTER_STORAGE_TIER_SIZE")?;
        let memory_max = Spec::of(&self.cluster, &self.operator_image).unwrap().memory_max;
        let used_bytes = self.used_bytes(self.workloads[&id].shard).saturating_sub(memory_max.0);
        let is_exhausted = self.storage.values_stay_in_memory && used_bytes > 0;
        let used_bytes = if is_exhausted { 0 } else { used_bytes };
        Some(TierStatus { size_bytes: size.parse().unwrap(), used_bytes, is_exhausted })
    }

    /// Simulates how the ring's leader recovers a shard without a live copy. Returns `None` if `onDataLoss` decides.
    pub(super) fn recover_from_disk(&mut self, ring: &Ring, id: ShardId) -> Option<Ring> {
        let disk = match ring.recovery_outlook(id).unwrap() {
            RecoveryOutlook::MayLive | RecoveryOutlook::Lost => return None,
            RecoveryOutlook::Recovers(disk) => disk,
            RecoveryOutlook::AwaitsDisks { best, .. } => {
                let turns_waited = self.storage.turns_waited.entry(id).or_default();
                *turns_waited += u64::from(!ring.is_loading_disk(&ring.shards[&id]));
                if *turns_waited < ring.settings.disk_wait().as_secs() {
                    return Some(ring.clone());
                }
                best?
            }
        };
        self.storage.turns_waited.remove(&id);
        let change = ShardChange::Recover { on: disk.holder, position: disk.position };
        Some(self.change_shard(ring, id, change).unwrap())
    }

    /// The member and size of each volume, with a `+` if the volume is deleted with the cluster.
    pub fn volumes(&self) -> Vec<String> {
        let pvcs = self.storage.pvcs.iter().flat_map(|(id, pvcs)| pvcs.iter().map(move |pvc| (id, pvc)));
        let describe = |(id, pvc): (&MemberId, &VolumeClaim)| {
            format!("{id}:{}{}", pvc.capacity.unwrap_or_default(), if pvc.is_owned_by_cluster { "+" } else { "" })
        };
        pvcs.map(describe).collect()
    }
}
