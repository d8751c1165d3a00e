//! Child processes of tests.

use std::ops::{Deref, DerefMut};
use std::process::Child;

use rustix::process::{Pid, Signal, kill_process};

/// Kills the process on drop, so that a failed test does not leave it running.
pub struct KillOnDrop(pub Child);

impl KillOnDrop {
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(self), signal).expect("a running process");
    }

    /// Reads a size, such as `RssAnon`, from `/proc/PID/status`.
    pub fn status_kib(&self, field: &str) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.id())).expect("a running process");
        let line = status.lines().find(|line| line.starts_with(field));
        line.and_then(|line| line.split_whitespace().nth(1)?.parse().ok()).expect(field)
    }
}

impl Deref for KillOnDrop {
    type Target = Child;
    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for KillOnDrop {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        drop(self.kill());
        drop(self.wait());
    }
}
