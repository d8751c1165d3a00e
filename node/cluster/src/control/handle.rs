//! The serving threads' handle to the control plane. Their calls run as tasks on the control thread.

use std::sync::{Arc, Weak};

use ringmaster_engine::Tag;
use ringmaster_replica::{Input, MemberCore, Mono, SyncedDisks};
use ringmaster_ring::{Command, Database, Seq};
use ringmaster_runtime::control_plane::{ControlPlane, ExportEvent, OnFlushed, OnProposed, Replication};
use ringmaster_runtime::env::RealEnv;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::Control;

/// Holds only a weak reference to the member, because the member owns the server that owns this handle.
#[derive(Debug)]
pub struct ControlHandle {
    control: Weak<Control<RealEnv>>,
    runtime: Handle,
}

impl ControlHandle {
    /// `runtime` must be the control thread's runtime.
    pub fn new(control: &Arc<Control<RealEnv>>, runtime: Handle) -> Self {
        Self { control: Arc::downgrade(control), runtime }
    }
}

impl ControlPlane for ControlHandle {
    fn replication(&self) -> Replication {
        self.control.upgrade().map(|control| control.driver().replication()).unwrap_or_default()
    }

    fn read_leases_end(&self) -> Mono {
        let control = self.control.upgrade();
        control.and_then(|control| control.driver().inspect(MemberCore::read_leases_end)).unwrap_or_default()
    }

    fn await_commit(&self, seq: Seq) {
        if let Some(control) = self.control.upgrade() {
            control.driver().await_commit(seq);
        }
    }

    fn hurry_disks(&self, seq: Seq) {
        if let Some(control) = self.control.upgrade() {
            control.driver().handle(Input::SyncAwaited(seq));
        }
    }

    fn disks_with(&self, seq: Seq) -> SyncedDisks {
        let control = self.control.upgrade();
        control.and_then(|control| control.driver().inspect(|core| core.disks_with(seq))).unwrap_or_default()
    }

    fn accepts_proposals(&self) -> bool {
        true
    }

    fn propose(&self, command: Command, answer: OnProposed) {
        if let Some(control) = self.control.upgrade() {
            self.runtime.spawn(async move { answer(control.propose_for_client(command).await) });
        }
    }

    fn flush_moved_slots(&self, databases: Vec<Option<Database>>, flushed: OnFlushed) -> bool {
        let Some(control) = self.control.upgrade() else { return false };
        let left = control.driver().inspect(|replica| replica.former_slots()).unwrap_or_default();
        let has_left = !left.is_empty();
        if has_left {
            self.runtime.spawn(async move { flushed(control.flush_elsewhere(left, databases).await) });
        }
        has_left
    }

    fn flush_tag(&self, db: Database, tag: Tag, flushed: OnFlushed) -> bool {
        match self.control.upgrade() {
            Some(control) => drop(self.runtime.spawn(async move { flushed(control.flush_tag(db, tag).await) })),
            None => flushed(false),
        }
        true
    }

    fn export_file(&self, functions_only: bool) -> mpsc::Receiver<ExportEvent<()>> {
        match self.control.upgrade() {
            Some(control) => crate::export::file(Arc::clone(control.driver()), functions_only),
            None => mpsc::channel(1).1,
        }
    }

    fn announce_writes(&self) {
        if let Some(control) = self.control.upgrade() {
            control.driver().announce_batch();
        }
    }

    fn leave(&self) -> bool {
        if let Some(control) = self.control.upgrade() {
            start_leaving(&control);
        }
        true
    }

    fn is_leaving(&self) -> bool {
        self.control.upgrade().is_some_and(|control| control.is_leaving())
    }
}

/// Asks for the member to be replaced, and logs that once.
pub fn start_leaving(control: &Control<RealEnv>) {
    if !control.is_leaving() {
        let until = if control.is_disbanded() { "" } else { ": serving on until this member is replaced" };
        tracing::info!("asked to end{until}");
    }
    control.leave();
}
