//! `ringmaster playground`: runs the real planner and cache node locally, with processes on loopback instead of pods.
//!
//! In: a `CacheCluster`. Out: a cache at `127.0.0.1:PORT`, and a live table of its members. A second `ringmaster
//! playground` command can cordon a simulated node, whose members are then replaced before they exit. The playground
//! leaves nothing behind: on exit its processes are killed and its folder is removed.

mod backups;
mod buckets;
mod control;
mod kubelet;
mod migration;
mod ports;
mod restore;
mod status;
mod table;
mod world;

use std::ffi::OsString;
use std::io::{IsTerminal, Write as _};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use ringmaster_client::recovery::Consent;
use ringmaster_client::signals::bind_to_parent;
use ringmaster_client::top::{KeyNames, TopOptions};
use ringmaster_controller::metrics::{self, Metrics};
use ringmaster_plan::crd::Compression;
use ringmaster_plan::{Step, Timestamp, accepted, counted, plan};

use control::Request;
use migration::{ImportOptions, RunningPlayground};
use restore::RestoreJob;
use tokio::net::TcpListener;
use world::World;

use crate::loopback;
use crate::manifest::{self, Documents};
use crate::migration::{CutOverOptions, VerifyOptions, copy_again, cut_over, verify};
use crate::status_json::Output;
use crate::view::LivePage;

/// The cluster that runs if no file is given. It is small, and its retired members linger only briefly. It
/// needs no password, because it listens only on loopback.
const DEFAULT_CLUSTER: &str = "
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata: {name: playground}
spec:
  shards: 3
  copies: 2
  memory: {max: 256Mi}
  auth: {generatePassword: false}
  maintenance: {lingerSeconds: 2, repairAfterSeconds: 10}
";

/// The reconciliation intervals while an operation is in progress, and otherwise.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_INTERVAL: Duration = Duration::from_millis(500);
/// Each reconciliation queries every member, so the pause is one interval for every this many members, up to
/// `PAUSES_MAX`.
const MEMBERS_PER_PAUSE: usize = 20;
const PAUSES_MAX: usize = 4;

/// The environment variable for a `ringmaster-node` binary that members run instead of the built-in one. `bench/run`
/// uses it to measure the binary that pods run.
const NODE_VARIABLE: &str = "RINGMASTER_PLAYGROUND_NODE";

/// Enough open files for the ports of 200 members, which take 14 sockets each.
const FILES_MIN: usize = 4_096;

/// The offset of the live page's port from the playground's port. Members use the ports in between.
const PAGE_PORT_OFFSET: u16 = 3_000;

#[derive(Debug, Args)]
pub(crate) struct Playground {
    /// A manifest with the CacheCluster to run, its CacheBuckets, and any Secrets that it references. `-`
    /// reads standard input. Default: 3 shards with 2 copies each.
    #[arg(long, short)]
    file: Option<PathBuf>,
    #[command(flatten)]
    import: ImportOptions,
    /// PEM files with a certificate for `localhost` and its key, which let clients use TLS on the same port. A renewed
    /// certificate is reloaded within 5 seconds. If the CacheCluster has `spec.tls`, these files replace its Secret.
    #[arg(long, num_args = 2, value_names = ["CERTIFICATE", "KEY"])]
    tls: Vec<PathBuf>,
    /// The port that clients connect to. The playground also uses ports above it, and the three below it. If a port is
    /// in use, the next free one is used.
    #[arg(long, default_value_t = 7_000)]
    port: u16,
    /// Let the ports behave like a Service without a sidecar, so that a connection ends with its member.
    #[arg(long, env = "RINGMASTER_PLAYGROUND_NO_SIDECAR")]
    no_sidecar: bool,
    /// Serve the operator's metrics at this address, for example 127.0.0.1:8080. Members serve their own metrics
    /// at the ports that `ringmaster playground status` shows.
    #[arg(long, value_name = "ADDRESS")]
    metrics: Option<SocketAddr>,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Cordon a simulated node of the running playground, so that its members are replaced.
    Cordon {
        /// The name of the node, for example `node1`.
        node: String,
    },
    /// Allow members to run on a simulated node again.
    Uncordon {
        /// The name of the node, for example `node1`.
        node: String,
    },
    /// Change the number of shards, like `kubectl scale`. Slots migrate while clients keep working.
    Scale {
        /// The new number of shards.
        shards: i32,
    },
    /// Set `memory.compression` of the running playground.
    Compression {
        /// `Zstd` or `None`.
        #[arg(value_parser = ["Zstd", "None"], ignore_case = true)]
        compression: String,
    },
    /// Set a maintenance window that is always open, in this time zone. The chaos test gives one that does not exist.
    #[command(hide = true)]
    TimeZone { name: String },
    /// Kill all members at once with SIGKILL. They restart and, with `spec.storage`, load their data from disk.
    PowerCut,
    /// Recover from the surviving copies after a majority of the ring's voters was lost with their disks.
    Recover(Consent),
    /// Back up the running playground to object storage. To restore, start a playground with `spec.restoreFrom`.
    Backup(backups::BackupOptions),
    /// Write the running playground's data to standard output, as one RDB file for Redis or Valkey.
    Export(crate::export::ExportOptions),
    /// Compare every key of the running playground with the server in its `spec.follow`.
    Verify(VerifyOptions),
    /// Replace the running playground's copy of the server in its `spec.follow` with a new one.
    CopyAgain,
    /// Make the running playground serve its own data, and no longer forward to the server in its `spec.follow`.
    CutOver(CutOverOptions),
    /// Erase the playground's copy of a source that has come back empty or outdated, and keep following that source.
    AcceptEmpty,
    /// Print the process ID and the report of the playground's bridge, and the stage of the migration, as JSON.
    Bridge,
    /// Show who fills the running playground or makes it slow, and its busiest and largest keys.
    Top(TopOptions),
    /// Compare all data of every replica with its primary now. Fails unless all copies are equal.
    Check(crate::check::CheckOptions),
    /// Show the members of the running playground, with their ports.
    Status(Output),
    /// Show the running playground's hit ratio, with estimates for other amounts of memory.
    HitRatio,
}

pub(crate) fn run(options: Playground) -> anyhow::Result<()> {
    // Single-threaded, because a member's process is killed when the thread that spawned it exits.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let request = match options.command {
        None => return runtime.block_on(play(options)),
        Some(Command::Cordon { node }) => Request::Cordon(node),
        Some(Command::Uncordon { node }) => Request::Uncordon(node),
        Some(Command::Scale { shards }) => Request::Scale(shards),
        Some(Command::Compression { compression }) => Request::Compress(compression.eq_ignore_ascii_case("zstd")),
        Some(Command::TimeZone { name }) => Request::TimeZone(name),
        Some(Command::Recover(consent)) => Request::Recover(consent),
        Some(Command::PowerCut) => Request::PowerCut,
        Some(Command::Backup(options)) => return runtime.block_on(backups::take(options)),
        Some(Command::Export(options)) => return runtime.block_on(backups::export(&options)),
        Some(Command::Verify(options)) => return runtime.block_on(verify(&RunningPlayground, &options)),
        Some(Command::CopyAgain) => return runtime.block_on(copy_again(&RunningPlayground)),
        Some(Command::CutOver(options)) => return runtime.block_on(cut_over(&RunningPlayground, &options)),
        Some(Command::AcceptEmpty) => return runtime.block_on(migration::accept_empty()),
        Some(Command::Top(options)) => {
            return runtime.block_on(backups::top(options)).map(|top| print!("{}", top.tables(KeyNames::Shown)));
        }
        Some(Command::Check(options)) => return runtime.block_on(backups::check(options)),
        Some(Command::Bridge) => Request::Bridge,
        Some(Command::Status(output)) => Request::Status(output.format),
        Some(Command::HitRatio) => Request::HitRatio,
    };
    Ok(std::io::stdout().write_all(runtime.block_on(control::send(&request))?.as_bytes())?)
}

/// The entry point of a member's process: runs the cache node, which is killed when its playground exits.
pub(crate) fn node(args: Vec<OsString>) -> ExitCode {
    if !bind_to_parent() {
        return ExitCode::FAILURE;
    }
    if let Some(program) = std::env::var_os(NODE_VARIABLE) {
        // The parent-death signal survives `exec`.
        let error = std::process::Command::new(&program).args(args).exec();
        eprintln!("error: {NODE_VARIABLE}={}: {error}", program.display());
        return ExitCode::FAILURE;
    }
    ringmaster_node::run(std::iter::once(OsString::from("ringmaster-node")).chain(args))
}

async fn play(
    Playground { file, import, tls, port, no_sidecar, metrics, command: _ }: Playground,
) -> anyhow::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    ringmaster_node::raise_file_limit();
    if let files @ ..FILES_MIN = ringmaster_node::env::open_files_limit() {
        eprintln!(
            "Only {files} files may be open, so members may not start, or refuse clients. Raise `ulimit -Hn` to {FILES_MIN}."
        );
    }
    let metrics = serve_metrics(metrics).await?;
    let manifest = read(file.as_deref(), &import)?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut socket = control::listen()?;
    let mut buckets = buckets::PlaygroundBuckets::of(&manifest)?;
    let mut backups = backups::PlaygroundBackups::of(&manifest);
    let mut job = RestoreJob::of(&manifest, import.origin.is_some())?;
    let mut world = World::new(manifest, &tls, port, !no_sidecar)?;
    let view = loopback::listen(port.saturating_add(PAGE_PORT_OFFSET)).and_then(|listener| {
        world.page_port = Some(listener.local_addr()?.port());
        Ok(LivePage::serve(listener, Box::new(|| Box::pin(backups::top(TopOptions::DEFAULT))))?)
    });
    let page = match &view {
        Ok(view) => format!("live page: {}", view.url()),
        Err(error) => format!("no live page: {error:#}"),
    };
    let mut display = table::Display::new(std::io::stdout().is_terminal(), page);
    let mut outcome = job.mount_secret(&world);
    while outcome.is_ok() {
        let mut observed = world.observe().await;
        accepted::fall_back(&mut observed, None);
        backups.observe(&mut observed);
        outcome = job.reconcile(&mut observed, &world, &mut display).await;
        let now = Timestamp::now();
        let plan = plan(&observed, now);
        metrics.clusters.record_reconciliation(&observed, &plan.status, now);
        if let Some(spec) = plan.spec() {
            for note in &plan.steps {
                match world.execute(&note.step, spec).await {
                    Ok(()) => display.log(&note.why),
                    Err(error) => display.log(&format!("{} (failed, will retry: {error:#})", note.why)),
                }
            }
            let (change, updates) =
                buckets.reconcile(&observed, world.proxy_port().zip(world.memcached_port_of_member()), now);
            updates.iter().for_each(|line| display.log(line));
            if let Some(change) = change
                && let Err(error) = world.execute(&Step::Propose(change), spec).await
            {
                display.log(&format!("Updating the buckets from the file. (failed, will retry: {error:#})"));
            }
        }
        world.set_status(plan.status);
        display.draw(&world);
        if let Ok(view) = &view {
            view.show(world.picture(display.notes()));
        }
        let pauses = (observed.workloads.len() / MEMBERS_PER_PAUSE).clamp(1, PAUSES_MAX) as u32;
        let pause = pauses * if plan.busy { BUSY_INTERVAL } else { IDLE_INTERVAL };
        tokio::select! {
            request = socket.next_change(pause, |format| status::render(&world, format)) => {
                answer(request, &mut world, &mut backups, &job, &mut display).await;
            }
            _ = interrupt.recv() => break,
            _ = terminate.recv() => break,
        }
    }
    display.end();
    job.shut_down().await;
    world.shut_down().await;
    outcome
}

async fn serve_metrics(address: Option<SocketAddr>) -> anyhow::Result<Arc<Metrics>> {
    let metrics = Arc::new(Metrics::default());
    metrics.set_leader(true);
    if let Some(address) = address {
        let listener = TcpListener::bind(address).await.with_context(|| format!("--metrics {address}"))?;
        tokio::spawn(metrics::serve(listener, Arc::clone(&metrics)));
    }
    Ok(metrics)
}

async fn answer(
    pending: Option<control::PendingRequest>,
    world: &mut World,
    backups: &mut backups::PlaygroundBackups,
    job: &RestoreJob,
    display: &mut table::Display,
) {
    let Some(pending) = pending else { return };
    let text = match pending.request() {
        Request::Status(format) => Ok(status::render(world, *format)),
        Request::HitRatio => Ok(world.traffic().to_string()),
        Request::Resource => serde_json::to_string(world.cluster()).map_err(|error| error.to_string()),
        Request::Edit(edit) => {
            world.edit(edit.clone());
            Ok(String::new())
        }
        Request::Bridge => Ok(job.state()),
        Request::Cordon(node) => cordon(world, display, node, true),
        Request::Uncordon(node) => cordon(world, display, node, false),
        Request::Scale(shards) => scale(world, display, *shards),
        Request::Compress(is_on) => {
            world.set_compression(if *is_on { Compression::Zstd } else { Compression::None });
            Ok(format!("Switching compression {}.\n", if *is_on { "on" } else { "off" }))
        }
        Request::TimeZone(name) => {
            world.set_time_zone(name);
            Ok(String::new())
        }
        Request::PowerCut => {
            let message = world.cut_power().await;
            display.log(message.trim_end());
            Ok(message)
        }
        Request::Backup { process } => backups.admit(*process, world),
        Request::Recover(consent) => world.recover(*consent).await,
    };
    pending.answer(text).await;
}

fn cordon(world: &mut World, display: &mut table::Display, node: &str, cordoned: bool) -> Result<String, String> {
    world.cordon(node, cordoned)?;
    let message = if cordoned { format!("{node} is cordoned.\n") } else { format!("{node} is uncordoned.\n") };
    display.log(message.trim_end());
    Ok(message)
}

fn scale(world: &mut World, display: &mut table::Display, shards: i32) -> Result<String, String> {
    world.scale(shards)?;
    let message = format!("Scaling to {}.\n", counted(shards, "shard"));
    display.log(message.trim_end());
    Ok(message)
}

fn read(file: Option<&Path>, import: &ImportOptions) -> anyhow::Result<Documents> {
    let mut documents = file.map_or_else(|| manifest::parse(DEFAULT_CLUSTER), manifest::read)?;
    if let Some(password) = documents.generate_password() {
        println!("The generated password is {password}");
    }
    let Documents { mut cluster, secrets, buckets } = documents;
    let random: u128 = rand::random();
    cluster.metadata.uid = Some(format!("{random:032x}"));
    cluster.metadata.namespace.get_or_insert_with(|| "default".to_owned());
    cluster.metadata.generation = Some(1);
    cluster.status = None;
    import.apply(&mut cluster.spec)?;
    world::check(&cluster).map_err(anyhow::Error::msg)?;
    Ok(Documents { cluster, secrets, buckets })
}
