//! What the thread that writes a member's files needs of the driver. It tells of its work by inputs: `Loaded`, `Synced` and `DiskStopped`.

use std::sync::OnceLock;

use parking_lot::Mutex;
use ringmaster_replica::{DiskDuty, GateState, MemberCore};
use ringmaster_runtime::env::Env;

use super::Driver;

/// The duty that the core named last, and who hears when it changes.
#[derive(Default)]
pub(super) struct DutyNews {
    told: Mutex<Option<DiskDuty>>,
    listener: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

impl DutyNews {
    /// Returns whether the duty is another than at the last call. To be called while the core is locked.
    pub(super) fn note(&self, duty: DiskDuty) -> bool {
        self.told.lock().replace(duty) != Some(duty)
    }

    pub(super) fn tell(&self) {
        if let Some(listener) = self.listener.get() {
            listener();
        }
    }
}

impl<E: Env> Driver<E> {
    /// None without a disk, and once this member's part has ended.
    pub fn disk_duty(&self) -> Option<DiskDuty> {
        self.inspect(MemberCore::disk_duty).flatten()
    }

    /// Has `listener` called whenever [`Self::disk_duty`] has changed, on whichever thread changed it. Only the first call counts.
    pub fn on_disk_duty(&self, listener: Box<dyn Fn() + Send + Sync>) {
        let _once = self.duty_news.listener.set(listener);
    }

    /// Ends this member's part for good, and returns the core. Nothing is acknowledged or answered from here on, although commands may still run.
    /// So a disk that has the log as it is afterwards is complete.
    pub fn fall_silent(&self) -> Option<MemberCore> {
        let core = self.replica.lock().take();
        // A command that asks the gate from now on is refused.
        if self.gate.publish(&GateState::default()) {
            (self.wake)();
        }
        core
    }
}
