//! The driver's interface for the storage thread, which reports back through the inputs `Loaded`, `Synced`,
//! `DiskStopped` and `DiskFellBehind`.

use std::sync::OnceLock;

use parking_lot::Mutex;
use ringmaster_replica::{DiskDuty, GateState, MemberCore};
use ringmaster_runtime::env::Env;

use super::Driver;

/// The replica core's latest requirements for the disk, and the callback to run when they change.
#[derive(Default)]
pub(super) struct DutyWatch {
    last: Mutex<Option<DiskDuty>>,
    listener: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

impl DutyWatch {
    /// Stores the requirements for the disk, and returns whether they changed. Call this while the replica core is
    /// locked.
    pub(super) fn update(&self, duty: DiskDuty) -> bool {
        self.last.lock().replace(duty) != Some(duty)
    }

    pub(super) fn notify(&self) {
        if let Some(listener) = self.listener.get() {
            listener();
        }
    }
}

impl<E: Env> Driver<E> {
    /// What the core currently requires of the disk. `None` without a disk, or after [`Self::stop_serving`].
    pub fn disk_duty(&self) -> Option<DiskDuty> {
        self.inspect(MemberCore::disk_duty).flatten()
    }

    /// Registers `listener` to run whenever [`Self::disk_duty`] changes, on the thread that changed it. Later
    /// registrations are ignored.
    pub fn on_disk_duty(&self, listener: Box<dyn Fn() + Send + Sync>) {
        let _once = self.duty_watch.listener.set(listener);
    }

    /// Permanently stops this member's acknowledgements and replies, and returns the core. Commands may still run, but
    /// none is acknowledged, so a disk that holds the log up to this point is complete.
    pub fn stop_serving(&self) -> Option<MemberCore> {
        let core = self.replica.lock().take();
        // From now on, the gate refuses all commands.
        if self.gate.publish(&GateState::default()) {
            (self.wake)();
        }
        core
    }
}
