//! Starts `ringmaster playground`, sends it commands, and reads its status. `playground.py` does the same for Python.

mod members;
mod status;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
pub use members::Process;
use rustix::process::{Pid, Signal, kill_process};
pub use status::{Condition, Member, MemberPorts, Move, Ports, Status};
use tempfile::TempDir;

use crate::ports::PlaygroundPorts;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The timeout for a playground to start or to stop. It is generous, because the machine may be busy.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Skips the operator's waits for clients to learn of a new member. The longest is 35 s, with TLS.
pub const SKIP_WAITS: (&str, &str) = ("RINGMASTER_PLAYGROUND_READY_AGO_S", "60");

/// Dropping this value stops the playground and deletes its files.
pub struct Playground {
    child: Child,
    program: PathBuf,
    /// Holds the manifest, the output, and the playground's temporary folder.
    directory: TempDir,
    _ports: PlaygroundPorts,
}

/// How to start a playground.
#[derive(Clone, Copy, Default)]
pub struct Options<'a> {
    /// Default: the `ringmaster` beside this program.
    pub program: Option<&'a Path>,
    /// Default: the playground's own cluster.
    pub manifest: Option<&'a str>,
    pub arguments: &'a [&'a str],
    pub variables: &'a [(&'a str, &'a str)],
    /// The folder in which the playground gets a folder of its own. Default: the system's temporary folder.
    pub parent: Option<&'a Path>,
}

impl Playground {
    /// Returns once the cluster is ready.
    pub fn start(options: Options<'_>) -> anyhow::Result<Self> {
        let mut playground = Self::spawn(options)?;
        playground.wait_for_line("Ready: ")?;
        Ok(playground)
    }

    /// Returns at once.
    pub fn spawn(Options { program, manifest, arguments, variables, parent }: Options<'_>) -> anyhow::Result<Self> {
        let program = match program {
            Some(program) => program.to_owned(),
            None => std::env::current_exe()?.with_file_name("ringmaster"),
        };
        let ports = PlaygroundPorts::reserve();
        let directory = TempDir::with_prefix_in("ringmaster-", parent.unwrap_or(&std::env::temp_dir()))?;
        fs::create_dir(scratch(&directory))?;
        let mut command = command(&program, &directory);
        command.args(["--port", &ports.first.to_string()]).args(arguments).envs(variables.iter().copied());
        if let Some(manifest) = manifest {
            let file = directory.path().join("cluster.yaml");
            fs::write(&file, manifest)?;
            command.arg("--file").arg(file);
        }
        let output = File::create(directory.path().join("output"))?;
        let child = command.stdout(output.try_clone()?).stderr(output).spawn();
        Ok(Self { child: child.with_context(|| program.display().to_string())?, program, directory, _ports: ports })
    }

    /// Everything that the playground has printed.
    pub fn output(&self) -> String {
        fs::read_to_string(self.directory.path().join("output")).unwrap_or_default()
    }

    /// Waits until the playground has printed a line that starts with `beginning`, and returns the rest of that line.
    pub fn wait_for_line(&mut self, beginning: &str) -> anyhow::Result<String> {
        let started = Instant::now();
        loop {
            let is_running = self.child.try_wait()?.is_none();
            let output = self.output();
            let mut whole_lines = output.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
            if let Some(rest) = whole_lines.find_map(|line| line.strip_prefix(beginning)) {
                return Ok(rest.to_owned());
            }
            ensure!(is_running && started.elapsed() < TIMEOUT, "the playground did not print {beginning:?}:\n{output}");
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// The playground's temporary folder, which also holds its socket.
    pub fn scratch(&self) -> PathBuf {
        scratch(&self.directory)
    }

    /// The command `ringmaster playground`, to which the caller adds a subcommand.
    pub fn command(&self) -> Command {
        command(&self.program, &self.directory)
    }

    /// Runs a subcommand such as `["cordon", "node1"]`, and returns its standard output.
    pub fn run(&self, words: &[&str]) -> anyhow::Result<String> {
        let output = self.command().args(words).output()?;
        let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        ensure!(output.status.success(), "`playground {}` failed: {stdout}{stderr}", words.join(" "));
        Ok(stdout.into_owned())
    }

    /// The status as of the playground's last reconciliation.
    pub fn status(&self) -> anyhow::Result<Status> {
        Ok(serde_json::from_str(&self.run(&["status", "-o", "json"])?)?)
    }

    /// Stops the playground as Ctrl-C does. The playground waits for its members, so their ports are free afterwards.
    pub fn stop(&mut self) -> anyhow::Result<ExitStatus> {
        let began = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait()? {
                return Ok(status);
            }
            let signal = if began.elapsed() < TIMEOUT { Signal::INT } else { Signal::KILL };
            kill_process(Pid::from_child(&self.child), signal)?;
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for Playground {
    fn drop(&mut self) {
        drop(self.stop());
    }
}

fn scratch(directory: &TempDir) -> PathBuf {
    directory.path().join("tmp")
}

fn command(program: &Path, directory: &TempDir) -> Command {
    let mut command = Command::new(program);
    let scratch = scratch(directory);
    command.arg("playground").env("TMPDIR", &scratch).env("XDG_RUNTIME_DIR", &scratch).stdin(Stdio::null());
    command
}
