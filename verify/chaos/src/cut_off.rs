//! Cuts a member off from the ring and from replication while it keeps serving clients.
//!
//! Members share the loopback interface, so a packet filter would need root. Instead, every thread of the member but
//! the serving ones is stopped with `ptrace`, which a process may do to its descendants.

use std::time::Duration;

use anyhow::Context;
use nix::errno::Errno;
use nix::sys::ptrace;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;

/// Returns once the member is connected again. A member that has exited is skipped.
pub fn cut_off(pid: i32, duration: Duration) -> anyhow::Result<()> {
    let mut stopped = Vec::new();
    for task in std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
        if std::fs::read_to_string(task.path().join("comm")).is_ok_and(|name| !name.starts_with("serve-")) {
            let thread = Pid::from_raw(task.file_name().to_string_lossy().parse()?);
            stopped.extend(StoppedThread::stop(thread)?);
        }
    }
    std::thread::sleep(duration);
    Ok(())
}

/// Resumes its thread when it is dropped.
struct StoppedThread(Pid);

impl StoppedThread {
    /// `None` if the thread has exited.
    fn stop(thread: Pid) -> anyhow::Result<Option<Self>> {
        match ptrace::seize(thread, ptrace::Options::empty()) {
            Ok(()) => Ok(ptrace::interrupt(thread).is_ok().then_some(Self(thread))),
            // The kernel reports a thread that is exiting as forbidden.
            Err(Errno::ESRCH | Errno::EPERM) if !is_alive(thread) => Ok(None),
            Err(error) => Err(error).context("cannot trace a member's thread"),
        }
    }
}

impl Drop for StoppedThread {
    fn drop(&mut self) {
        // This collects the thread's stop, or its exit. In the latter case there is nothing to detach from.
        let _ = waitpid(self.0, Some(WaitPidFlag::__WALL));
        let _ = ptrace::detach(self.0, None);
    }
}

fn is_alive(thread: Pid) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{thread}/status"));
    status.is_ok_and(|status| !status.contains("State:\tZ") && !status.contains("State:\tX"))
}
