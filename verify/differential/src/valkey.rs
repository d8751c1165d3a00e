//! Starts the Valkey that serves as the reference.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::Context;
use ringmaster_engine::Protocol;
use ringmaster_testkit::process::KillOnDrop;
use tempfile::TempDir;

use crate::target::{Endpoint, Server};

/// A Valkey process. Dropping it kills the process and deletes its files.
pub struct Valkey {
    _child: KillOnDrop,
    directory: TempDir,
}

impl Valkey {
    pub fn start(program: Option<&Path>) -> anyhow::Result<Self> {
        let program = match program {
            Some(program) => program.to_owned(),
            None => {
                let peers = concat!(env!("CARGO_MANIFEST_DIR"), "/../../bench/peers");
                let output = std::process::Command::new(peers).arg("valkey").stderr(Stdio::inherit()).output()?;
                let path = String::from_utf8(output.stdout)?;
                PathBuf::from(path.lines().last().context("bench/peers brought no Valkey")?)
            }
        };
        let directory = TempDir::with_prefix("ringmaster-differential-")?;
        let child = std::process::Command::new(program)
            .args(["--port", "0", "--unixsocket", "valkey.sock", "--save", "", "--appendonly", "no"])
            .args(["--enable-debug-command", "yes", "--hz", "500", "--dir"])
            .arg(directory.path())
            .current_dir(&directory)
            .stdout(Stdio::null())
            .spawn()?;
        let valkey = Self { _child: KillOnDrop(child), directory };
        let deadline = Instant::now() + Duration::from_secs(10);
        while Server::connect(&valkey.endpoint(), Protocol::Resp2).is_err() {
            anyhow::ensure!(Instant::now() < deadline, "Valkey does not come up");
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(valkey)
    }

    pub fn endpoint(&self) -> Endpoint {
        Endpoint::Unix(self.directory.path().join("valkey.sock"))
    }
}
