//! Runs the ledgers: clients in three languages that write to any Redis-compatible cluster, remember which writes were
//! acknowledged, and read them all back.
//!
//! In: a pod to run in, and the cluster's host name. Out: each ledger's results, by phase.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use ringmaster_ring::Slot;
use serde::Deserialize;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, Command};
use tokio::task::JoinHandle;

use crate::figures::record;
use crate::fixture::Fixture;
use crate::settings::{NAMESPACE, Settings};
use crate::tools::wait_for;

/// A ledger's name, command, percentage of the write rate, and number of workers.
pub(crate) type Writer<'a> = (&'static str, &'a [&'a str], u64, &'static str);

/// Cluster clients. go-redis sends most of the writes.
pub(crate) const WRITERS: [Writer<'static>; 3] = [
    ("go", &["/clients/bin/ledger"], 85, "40"),
    ("node", &["node", "/clients/node/ledger.mjs"], 10, "8"),
    ("python", &["python3", "/clients/python/ledger.py"], 5, "4"),
];
/// The cluster clients other than go-redis.
pub(crate) const SMALL_WRITERS: [Writer<'static>; 2] = [WRITERS[1], WRITERS[2]];
/// Splits go-redis's 85% of the write rate between two clients, so that a sixth of all writes goes to one slot. Each
/// worker waits for its reply, so many workers are needed to sustain the rate while the machine starts pods and
/// migrates slots.
const ON_ALL_SLOTS: Writer<'static> = ("go", &["/clients/bin/ledger"], 68, "96");
const ON_ONE_SLOT: Writer<'static> = ("go-on-one-slot", &["/clients/bin/ledger"], 17, "24");
/// The ledger that uses the least CPU per write.
pub(crate) const LIGHT_WRITERS: [Writer<'static>; 1] = [("go", &["/clients/bin/ledger"], 100, "40")];
/// The client of a cluster with `clusterMode: false`.
pub(crate) const PLAIN_WRITERS: [Writer<'static>; 1] =
    [("python", &["python3", "/clients/python/ledger.py", "--plain"], 5, "4")];

/// The client of the proxy port, whose Service gives all shards one address.
pub(crate) const PROXY_WRITERS: [Writer<'static>; 1] =
    [("python", &["python3", "/clients/python/ledger.py", "--plain", "--port", "6378"], 5, "4")];

/// All ledgers of a run.
#[derive(Debug)]
pub(crate) struct Ledgers(BTreeMap<&'static str, Program>);

impl Ledgers {
    pub(crate) fn start(settings: &Settings, run: &str, pod: &str, host: &str, chosen: &[Writer<'_>]) -> Result<Self> {
        ensure!(!run.contains(' '), "{run:?} is a part of keys, which ledgers write down with spaces between them");
        let prefix = prefix_of(run);
        let start = |writer: &Writer<'_>| Ok((writer.0, start_writer(settings, run, (pod, host), *writer, &prefix)?));
        Ok(Self(chosen.iter().map(start).collect::<Result<_>>()?))
    }

    /// Adds go-redis's share to `SMALL_WRITERS`: a ledger that writes to all slots in the first pod, and one that
    /// writes only to `slot` in the second.
    pub(crate) fn add_go_writers(
        &mut self,
        slot: Slot,
        settings: &Settings,
        run: &str,
        host: &str,
        pods: [&str; 2],
    ) -> Result<()> {
        let tag = (0..u32::MAX).find(|tag| Slot::of_key(tag.to_string().as_bytes()) == slot).context("no tag")?;
        // Only the first hash tag of a key determines its slot.
        let prefixes = [prefix_of(run), format!("{{{tag}}}{}", prefix_of(run))];
        for ((writer, pod), prefix) in [ON_ALL_SLOTS, ON_ONE_SLOT].into_iter().zip(pods).zip(prefixes) {
            self.0.insert(writer.0, start_writer(settings, run, (pod, host), writer, &prefix)?);
        }
        Ok(())
    }

    pub(crate) async fn phase(&mut self, name: &str) -> Result<()> {
        for program in self.0.values_mut() {
            program.send(&format!("phase {name}\n")).await?;
        }
        Ok(())
    }

    /// Waits until every writer has a new write acknowledged.
    pub(crate) async fn wait_writing(&self) -> Result<()> {
        let seconds = |writer: &Program| writer.lines_of("second").len();
        let before: Vec<usize> = self.0.values().map(seconds).collect();
        wait_for("all ledgers to write", Duration::from_secs(60), || async {
            for ((name, writer), before) in self.0.iter().zip(&before) {
                if let Some(failure) = writer.failure() {
                    return Ok(Ok(Err(anyhow::anyhow!("the ledger {name} ended: {failure}"))));
                }
                let reports = writer.lines_of("second");
                // Skip the first new report, whose second started before this call.
                if !reports.iter().skip(*before + 1).any(|second| second["writes"].as_u64() > Some(0)) {
                    return Ok(Err(format!("{name} does not")));
                }
            }
            Ok(Ok(Ok(())))
        })
        .await?
    }

    /// Stops the load and reads everything back.
    pub(crate) async fn finish(self) -> Result<BTreeMap<String, WriterSummary>> {
        let mut summaries = BTreeMap::new();
        let mut finishing = Vec::new();
        for (writer, program) in self.0 {
            let lines = Arc::clone(&program.lines);
            finishing.push((writer, lines, tokio::spawn(program.finish())));
        }
        for (writer, lines, task) in finishing {
            let summary = task.await?.with_context(|| format!("the ledger {writer}"))?;
            let mut summary: WriterSummary = serde_json::from_value(summary)?;
            summary.writes_lost = writes_lost(&lines.lock().unwrap_or_else(PoisonError::into_inner));
            summaries.insert(writer.to_owned(), summary);
        }
        Ok(summaries)
    }
}

/// The prefix of a run's keys.
fn prefix_of(run: &str) -> String {
    format!("{run}-{}", std::process::id())
}

fn start_writer(
    settings: &Settings,
    run: &str,
    (pod, host): (&str, &str),
    (name, command, share, workers): Writer<'_>,
    prefix: &str,
) -> Result<Program> {
    let rate = (settings.writes_per_s * share / 100).to_string();
    let mut words = command.to_vec();
    words.extend(["--host", host, "--rate", &rate, "--keys-prefix", prefix, "--workers", workers]);
    words.extend(settings.has_long_retries.then_some("--patient"));
    Program::start(settings, run, name, pod, &words)
}

/// Ledgers that run without the sampler, because the sampler supports neither TLS nor passwords.
#[derive(Debug)]
pub struct UnsampledLedgers {
    name: &'static str,
    ledgers: Ledgers,
    settings: Settings,
}

impl UnsampledLedgers {
    /// Starts one ledger per language with these flags, and waits until they write.
    pub async fn start(fixture: &Fixture, name: &'static str, host: &str, flags: &[&str]) -> Result<Self> {
        let commands = WRITERS.map(|(_, command, ..)| [command, flags].concat());
        let writers = WRITERS.iter().zip(&commands);
        let writers = writers.map(|(&(name, _, share, workers), command)| (name, command.as_slice(), share, workers));
        Self::start_writers(fixture, name, host, &writers.collect::<Vec<_>>()).await
    }

    /// Starts one ledger that logs in to a cluster with `clusterMode: false`.
    pub async fn plain(fixture: &Fixture, name: &'static str, host: &str, password: &str) -> Result<Self> {
        let [(language, command, share, workers)] = PLAIN_WRITERS;
        let command = [command, &["--password", password]].concat();
        Self::start_writers(fixture, name, host, &[(language, &command[..], share, workers)]).await
    }

    /// Starts one ledger that writes to the shared cluster over TLS, and trusts the PEM `certificates`.
    pub async fn over_tls(fixture: &Fixture, certificates: &str) -> Result<Self> {
        let command = ["python3", "/clients/python/ledger.py", &format!("--trust={certificates}")];
        Self::start_writers(fixture, "over-tls", &fixture.cache.name, &[("python", &command[..], 15, "4")]).await
    }

    async fn start_writers(fixture: &Fixture, name: &'static str, host: &str, writers: &[Writer<'_>]) -> Result<Self> {
        let ledgers = Ledgers::start(&fixture.settings, name, &fixture.ledger_pod(&[]).await?, host, writers)?;
        ledgers.wait_writing().await?;
        Ok(Self { name, ledgers, settings: fixture.settings.clone() })
    }

    /// Moves the ledgers to another address, one at a time. Meanwhile they write to both addresses, and read each
    /// other's writes.
    pub async fn move_one_by_one(&mut self, host: &str, port: &str) -> Result<()> {
        for name in self.ledgers.0.keys().copied().collect::<Vec<_>>() {
            let ledger = self.ledgers.0.get_mut(name).context("no such ledger")?;
            let before = ledger.lines_of("moved").len();
            ledger.send(&format!("move {host} {port}\n")).await?;
            wait_for(&format!("the ledger {name} to move"), Duration::from_secs(90), || async {
                let has_moved = ledger.lines_of("moved").len() > before;
                Ok(if has_moved {
                    Ok(())
                } else {
                    Err(format!("its last error: {:?}", ledger.lines_of("error").last()))
                })
            })
            .await?;
            self.ledgers.wait_writing().await?;
        }
        Ok(())
    }

    pub async fn phase(&mut self, name: &str) -> Result<()> {
        eprintln!("    {}: {name}", self.name);
        self.ledgers.phase(name).await
    }

    /// Stops the load and reads everything back. Fails if a write was lost or duplicated, or if a client saw an error.
    pub async fn finish_and_check(self) -> Result<()> {
        self.finish_without_loss().await?.iter().try_for_each(|(writer, summary)| summary.check_no_errors(writer))
    }

    /// Like [`Self::finish_and_check`], but clients may have seen errors.
    pub async fn finish_without_loss(self) -> Result<BTreeMap<String, WriterSummary>> {
        self.ledgers.wait_writing().await?;
        let summaries = self.ledgers.finish().await?;
        for (writer, summary) in &summaries {
            let WriterSummary { acknowledged, lost, doubled, errors, .. } = summary;
            let line = format!("{acknowledged} acknowledged, {lost} lost, {doubled} doubled, {errors} errors");
            record(&self.settings, self.name, &format!("ledger {writer}"), line)?;
            summary.check_no_loss(writer)?;
        }
        Ok(summaries)
    }
}

#[derive(Clone, Debug, Deserialize)]
pub struct WriterSummary {
    pub acknowledged: u64,
    pub errors: u64,
    pub unknown: u64,
    pub lost: u64,
    pub doubled: u64,
    /// Writes that took effect twice because the client library resent the request after its connection broke.
    pub repeated: u64,
    /// What happened to each attempt of the first few such requests, if the ledger knows.
    #[serde(default)]
    pub sent_again: String,
    pub verified: u64,
    pub unverified: u64,
    pub error_texts: BTreeMap<String, u64>,
    pub phases: Vec<PhaseFigures>,
    /// The number of distinct lost writes. `lost` counts a write again each time it is read.
    #[serde(skip)]
    pub writes_lost: usize,
}

impl WriterSummary {
    pub(crate) fn check_no_loss(&self, writer: &str) -> Result<()> {
        ensure!(self.lost == 0, "{writer}: {} acknowledged writes lost", self.lost);
        ensure!(self.unverified == 0, "{writer}: {} could not be read back", self.unverified);
        ensure!(self.doubled == 0, "{writer}: {} doubled effects", self.doubled);
        ensure!(self.acknowledged > 0 && self.verified > 0, "{writer} wrote nothing: {self:?}");
        Ok(())
    }

    pub(crate) fn check_no_errors(&self, writer: &str) -> Result<()> {
        let Self { repeated, sent_again, errors, error_texts, .. } = self;
        ensure!(
            *repeated == 0,
            "{writer}: {repeated} effects came twice, because its client had to send requests again. {sent_again}"
        );
        ensure!(*errors == 0, "{writer}: {errors} errors reached the application: {error_texts:?}");
        Ok(())
    }
}

#[derive(Clone, Debug, Deserialize)]
pub struct PhaseFigures {
    pub name: String,
    pub seconds: f64,
    pub writes: u64,
    pub reads: u64,
    pub errors: u64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    pub p999_ms: f64,
    pub max_ms: f64,
    pub gap_ms: f64,
}

/// Counts the distinct lost writes among a ledger's reports of wrong replies.
fn writes_lost(lines: &[Value]) -> usize {
    let text = |value: &Value| value.as_str().unwrap_or_default().trim().to_owned();
    let lost = lines.iter().filter(|line| line["kind"] == "wrong" && line["what"] == "lost");
    // A key is read before it is deleted, so a read has already reported most keys that a DEL finds missing.
    let (deletions, reads): (Vec<&Value>, Vec<&Value>) = lost.partition(|line| line["op"] == "DEL");
    let writes: BTreeSet<(String, String)> =
        reads.iter().map(|line| (text(&line["key"]), text(&line["expected"]))).collect();
    let keys: BTreeSet<&str> = writes.iter().map(|(key, _)| key.as_str()).collect();
    let unreported = deletions.iter().filter(|line| !keys.contains(text(&line["key"]).as_str()));
    writes.len() + unreported.count()
}

/// A program that runs in a ledger pod, with its standard input and the JSON lines that it has printed. The output is
/// also saved to a file.
#[derive(Debug)]
pub(crate) struct Program {
    child: Child,
    stdin: Option<ChildStdin>,
    lines: Arc<Mutex<Vec<Value>>>,
    /// The file with the program's standard error.
    errors: PathBuf,
    reader_task: JoinHandle<()>,
}

impl Program {
    pub(crate) fn start(settings: &Settings, run: &str, name: &str, pod: &str, command: &[&str]) -> Result<Self> {
        std::fs::create_dir_all(&settings.out)?;
        let errors = settings.out.join(format!("{run}-{name}.err"));
        let mut output_file = File::create(settings.out.join(format!("{run}-{name}.jsonl")))?;
        let mut child = Command::new("kubectl")
            // With WebSockets, kubectl closes a stream after a minute without a pong, which can happen on an overloaded
            // machine.
            .env("KUBECTL_REMOTE_COMMAND_WEBSOCKETS", "false")
            .args(["-n", NAMESPACE, "exec", "-i", pod, "--"])
            .args(command)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(&errors)?)
            .kill_on_drop(true)
            .spawn()
            .context("kubectl cannot be started")?;
        let stdin = child.stdin.take();
        let stdout = child.stdout.take().context("no output")?;
        let lines = Arc::new(Mutex::new(Vec::new()));
        let reader_task = tokio::spawn({
            let lines = Arc::clone(&lines);
            async move {
                let mut reader = BufReader::new(stdout).lines();
                while let Ok(Some(line)) = reader.next_line().await {
                    writeln!(output_file, "{line}").ok();
                    if let Ok(value) = serde_json::from_str::<Value>(&line) {
                        lines.lock().unwrap_or_else(PoisonError::into_inner).push(value);
                    }
                }
            }
        });
        Ok(Self { child, stdin, lines, errors, reader_task })
    }

    pub(crate) async fn send(&mut self, line: &str) -> Result<()> {
        let stdin = self.stdin.as_mut().context("it was stopped")?;
        stdin.write_all(line.as_bytes()).await?;
        Ok(stdin.flush().await?)
    }

    fn lines_of(&self, kind: &str) -> Vec<Value> {
        let lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        lines.iter().filter(|line| line["kind"] == kind).cloned().collect()
    }

    /// If the program has exited, its standard error or its last line.
    fn failure(&self) -> Option<String> {
        let last = || self.lines.lock().unwrap_or_else(PoisonError::into_inner).last().map(ToString::to_string);
        let errors = || std::fs::read_to_string(&self.errors).ok().filter(|text| !text.is_empty());
        self.reader_task.is_finished().then(|| errors().or_else(last).unwrap_or_else(|| "it said nothing".to_owned()))
    }

    /// Closes the program's input, waits for it to exit, and returns its summary.
    pub(crate) async fn finish(mut self) -> Result<Value> {
        drop(self.stdin.take());
        let exited = tokio::time::timeout(Duration::from_secs(180), self.child.wait()).await;
        exited.context("it does not end")??;
        self.reader_task.await.ok();
        let lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        let summary = lines.iter().rev().find(|line| line["kind"] == "summary");
        summary.cloned().with_context(|| format!("it gave no summary; its last line: {:?}", lines.last()))
    }
}
