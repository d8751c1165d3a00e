//! Tests how the node's process handles signals.

use std::process::Command;
use std::time::Duration;

use ringmaster_testkit::ports::free_port;
use ringmaster_testkit::process::KillOnDrop;
use ringmaster_testkit::wait::Wait;
use rustix::process::Signal;
use tempfile::TempDir;

const WAIT: Wait = Wait::up_to(Duration::from_secs(30)).every_ms(5);

/// PID 1 of a container ignores signals that it has no handler for. A pod that is deleted while it starts would then
/// run until it is killed.
#[test]
fn a_process_that_gets_sigterm_during_startup_exits_once_started() {
    let folder = TempDir::new().unwrap();
    let token = folder.path().join("token");
    // The token file is a FIFO, so the process blocks on it in the middle of its startup.
    assert!(Command::new("mkfifo").arg(&token).status().unwrap().success());
    let [client, peer, http] = [(); 3].map(|()| free_port());
    let child = Command::new(env!("CARGO_BIN_EXE_ringmaster-node"))
        .args(["--member=0", "--cluster=00000000-0000-4000-8000-000000000001", "--bind=127.0.0.1"])
        .arg(format!("--token-file={}", token.display()))
        .arg(format!("--data-dir={}", folder.path().display()))
        .args([format!("--client-port={client}"), format!("--peer-port={peer}"), format!("--http-port={http}")])
        .spawn()
        .unwrap();
    let mut node = KillOnDrop(child);
    let pid = node.id();
    WAIT.until("it handles SIGTERM before it has its secret", || {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).unwrap();
        u64::from_str_radix(caught.trim(), 16).unwrap() >> (Signal::TERM.as_raw() - 1) & 1 == 1
    });
    node.signal(Signal::TERM);
    std::fs::write(&token, "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef").unwrap();
    let status = WAIT.until("it ends", || node.try_wait().unwrap());
    assert!(status.success(), "{status:?}");
}
