//! Runs applications that use client libraries with default settings (`../frameworks/timed`).
//!
//! In: an address. Out: each application's longest gap between replies, and its errors.

use std::fmt;
use std::fs::File;
use std::process::Stdio;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use crate::settings::Settings;
use crate::tools::wait_for;

/// No member runs on this node, and no test stops it.
pub const CONTROL_PLANE: &str = "ringmaster-control-plane";
/// After this many replies, an application has opened all its connections.
const WARMUP_REPLIES: usize = 20;

/// The network in which an application runs.
#[derive(Clone, Copy, Debug)]
pub enum Network {
    /// The network of a node, from which pods and Services are reachable.
    Cluster,
    /// The network of the test process, from which node ports and the API server are reachable.
    Outside,
}

#[derive(Debug)]
pub struct Application {
    pub name: &'static str,
    process: Child,
    tally: Arc<Mutex<Tally>>,
}

/// An application's replies and errors since the last call of [`Application::take_tally`].
#[derive(Debug)]
pub struct Tally {
    pub errors: Vec<String>,
    latencies_ms: Vec<f64>,
    /// How many replies had arrived before the last error.
    replies_before_error: usize,
    last_reply_at: Instant,
    pub longest_gap: Duration,
}

impl Application {
    pub fn start(settings: &Settings, name: &'static str, network: Network, host: &str, port: u16) -> Result<Self> {
        let timed = settings.root.join("e2e/frameworks/timed");
        let mut command = match network {
            Network::Outside => Command::new(timed),
            Network::Cluster => {
                let mut command = Command::new(settings.root.join("e2e/cluster/node"));
                command.args(["beside", CONTROL_PLANE]).arg(timed);
                command
            }
        };
        let log = File::create(settings.out.join(format!("{name}-{host}-{port}.err")))?;
        command.args([name, host, &port.to_string()]).stdout(Stdio::piped()).stderr(log).kill_on_drop(true);
        let mut process = command.spawn().with_context(|| format!("{name} cannot be started"))?;
        let mut lines = BufReader::new(process.stdout.take().context("no output")?).lines();
        let tally = Arc::new(Mutex::new(Tally::new()));
        let shared = Arc::clone(&tally);
        tokio::spawn(async move {
            while let Ok(Some(line)) = lines.next_line().await {
                lock(&shared).record(line);
            }
        });
        Ok(Self { name, process, tally })
    }

    /// Waits until the application gets `WARMUP_REPLIES` more replies without an error. It cycles through its keys, so
    /// these cover all shards.
    pub async fn wait_working(&self) -> Result<()> {
        self.wait_working_within(Duration::from_secs(90)).await
    }

    pub async fn wait_working_within(&self, timeout: Duration) -> Result<()> {
        let before = lock(&self.tally).latencies_ms.len();
        wait_for(&format!("{} to get answers", self.name), timeout, || async {
            let tally = lock(&self.tally);
            let needed = before.max(tally.replies_before_error) + WARMUP_REPLIES;
            Ok(if tally.latencies_ms.len() >= needed { Ok(()) } else { Err(tally.to_string()) })
        })
        .await
    }

    /// Returns and resets the tally. A pending request counts with the time that it has waited so far.
    pub fn take_tally(&mut self) -> Result<Tally> {
        ensure!(self.process.try_wait()?.is_none(), "{} has ended", self.name);
        let mut tally = std::mem::replace(&mut *lock(&self.tally), Tally::new());
        tally.end_gap();
        Ok(tally)
    }
}

impl Tally {
    fn new() -> Self {
        Self {
            errors: Vec::new(),
            latencies_ms: Vec::new(),
            replies_before_error: 0,
            last_reply_at: Instant::now(),
            longest_gap: Duration::ZERO,
        }
    }

    fn record(&mut self, line: String) {
        match line.parse() {
            Ok(took_ms) => {
                self.latencies_ms.push(took_ms);
                self.end_gap();
            }
            Err(_) => {
                self.errors.push(line);
                self.replies_before_error = self.latencies_ms.len();
            }
        }
    }

    fn end_gap(&mut self) {
        self.longest_gap = self.longest_gap.max(self.last_reply_at.elapsed());
        self.last_reply_at = Instant::now();
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut latencies_ms = self.latencies_ms.clone();
        latencies_ms.sort_by(f64::total_cmp);
        let answers = latencies_ms.len();
        let median_ms = latencies_ms.get(latencies_ms.len() / 2).unwrap_or(&f64::NAN);
        let gap_s = self.longest_gap.as_secs_f64();
        let errors = self.errors.len();
        write!(f, "{answers} answers, median {median_ms:.2} ms, none for {gap_s:.1} s at most; {errors} errors")?;
        self.errors.first().map_or(Ok(()), |first| write!(f, " {first:.160}"))
    }
}

fn lock(tally: &Mutex<Tally>) -> MutexGuard<'_, Tally> {
    tally.lock().unwrap_or_else(PoisonError::into_inner)
}
