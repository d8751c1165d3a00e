//! Fake control planes, each of which implements only the part that a test needs.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex};

use ringmaster_node::serve::{ControlPlane, OnFlushed, OnProposed, Replication};
use ringmaster_ring::{Command, Database};

pub struct FakeReplicas<F>(pub F);

impl<F: Fn() -> Replication + Send + Sync> ControlPlane for FakeReplicas<F> {
    fn replication(&self) -> Replication {
        self.0()
    }
}

pub struct FakeProposals(pub Sender<(Command, OnProposed)>);

impl ControlPlane for FakeProposals {
    fn accepts_proposals(&self) -> bool {
        true
    }

    fn propose(&self, command: Command, answer: OnProposed) {
        self.0.send((command, answer)).unwrap();
    }
}

pub struct FakeFlushes(pub Arc<Mutex<Vec<OnFlushed>>>);

impl ControlPlane for FakeFlushes {
    fn flush_moved_slots(&self, _: Vec<Option<Database>>, flushed: OnFlushed) -> bool {
        self.0.lock().unwrap().push(flushed);
        true
    }
}

pub struct FakeDeparture(pub Arc<AtomicBool>);

impl ControlPlane for FakeDeparture {
    fn leave(&self) -> bool {
        self.0.store(true, Ordering::SeqCst);
        true
    }

    fn is_leaving(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }
}
