//! A member's life cycle: threads, signals, shutdown, and in-process restarts for a new generation of the ring.

use std::io::IsTerminal;
use std::process::ExitCode;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use ringmaster_cluster::bus::{Bus, Outgoing};
use ringmaster_cluster::consensus::{RaftTiming, leave_former_generation};
use ringmaster_cluster::control::{Control, ControlHandle, MemberConfig, MemberParts, start_leaving};
use ringmaster_cluster::orphan;
use ringmaster_cluster::peer::{Identity, MemberKeys, Secrets};
use ringmaster_cluster::restart::{self, Carryover, FormerRing};
use ringmaster_cluster::storage::{Storage, StorageConfig};
use ringmaster_engine::{Engine, EngineConfig};
use ringmaster_replica::{Gate, HeldLog, LeaderCore, MemberCore, MemberCoreConfig};
use ringmaster_ring::{Address, BootId, FeatureLevel, Generation, Holder};
use ringmaster_runtime::env::{DirectoryLocks, Env, RealDisk, RealEnv, wall_now_ms};
use ringmaster_runtime::heap::collect_on_request;
use ringmaster_runtime::lazy_free::{self, LazyFree};
use ringmaster_runtime::log::{self, LogFormat};
use ringmaster_runtime::memory::cgroup;
use ringmaster_runtime::memory::{self, Size, defrag};
use ringmaster_runtime::threads::{Threads, idle};
use ringmaster_server::{self as serve, ServeConfig, ServeHandle, Services, Shared, Tls, UserFiles, Watchdog};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, oneshot};

use crate::http::{CONTROL_REQUESTS_MAX, ControlRequest, TlsOrPlain, router};
use crate::options::Options;
use crate::status::Reporter;
use crate::{memory_monitor, standalone};

/// The maximum drift between two clocks, in parts per million. Leases allow for it.
const DRIFT_PPM: u32 = 1_000;
/// How often the housekeeper removes expired keys and evicts keys to get below the memory limit.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_millis(50);
/// How many keys one round of housekeeping may process.
const HOUSEKEEPING_KEYS: usize = 10_000;
/// File descriptors reserved for uses other than clients: peer connections, the Raft log and HTTP requests.
const FILES_RESERVED: usize = 256;
/// How often a member checks that its serving threads are making progress.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often a member that is shutting down checks whether it may exit.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for another process to unlock a directory. The process of a force-deleted pod may still be running
/// when the next one starts.
const LOCK_TIMEOUT: Duration = Duration::from_secs(120);
/// The same for a standalone server, where the other process is more likely a mistake. Signals wait meanwhile.
const STANDALONE_LOCK_TIMEOUT: Duration = Duration::from_secs(3);
/// How long Raft may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a member that holds data retries a failed restart.
const RESTART_INTERVAL: Duration = Duration::from_secs(1);
/// How long an in-process restart is delayed, so that the HTTP response to the request for it can be sent.
const RESTART_DELAY: Duration = Duration::from_millis(100);
/// If a serving thread is stuck for this many polls (30 seconds), the member is useless to its clients.
const STUCK_POLLS_MAX: u32 = 60;
/// The stack size that Linux gives a main thread.
const CONTROL_STACK_BYTES: usize = 8 << 20;
/// How soon an idle thread for blocking work exits. Until then, the data that it has allocated cannot be defragmented.
const BLOCKING_KEEP_ALIVE: Duration = Duration::from_millis(250);

/// Refuses to start in a pod that would harm the cluster.
fn check_pod() -> Result<(), String> {
    if let Some(pod) = std::env::var("POD_NAME").ok().filter(|pod| !pod.ends_with("-0")) {
        return Err(format!("{pod} is a second pod of one member: scale the CacheCluster, and not its StatefulSets"));
    }
    let least = std::env::var("RINGMASTER_MEMORY_LIMIT_MIN").ok().and_then(|bytes| bytes.parse::<u64>().ok());
    match cgroup::own().and_then(cgroup::Cgroup::limit).zip(least) {
        // The kernel rounds a limit down to whole pages.
        Some((limit, least)) if limit >> 20 < least >> 20 => Err(format!(
            "the memory limit is {} MiB instead of {} MiB, so the primary would have to evict keys for this spare",
            limit >> 20,
            least >> 20
        )),
        _ => Ok(()),
    }
}

/// Starts logging. If `filter` is invalid, prints why and returns the exit status.
pub(crate) fn install_log(filter: &str, format: LogFormat) -> Result<(), ExitCode> {
    let filter = log::parse_filter(filter).map_err(|error| {
        eprintln!("error: --log {filter}: {error}");
        ExitCode::from(2)
    })?;
    // Use colours only on a terminal: in a file, their codes are noise.
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(std::io::stderr().is_terminal());
    format.install(log.with_writer(std::io::stderr));
    Ok(())
}

/// Runs a member until it may exit.
pub(crate) fn run_member(options: Options) -> ExitCode {
    if let Err(status) = install_log(&options.log, options.log_format) {
        return status;
    }
    if let (None, Err(why)) = (&options.standalone, check_pod()) {
        eprintln!("error: {why}");
        return ExitCode::FAILURE;
    }
    options.standalone.iter().flat_map(|setup| &setup.notes).for_each(|note| tracing::warn!("{note}"));
    raise_file_limit();
    // Only the main thread can take over the memory of threads that have exited, so the memory monitor runs on the main
    // thread.
    let control = thread::Builder::new().name("control".into()).stack_size(CONTROL_STACK_BYTES);
    let control = control.spawn(move || run_generations(options));
    let result = control.context("the control thread").and_then(|control| {
        memory_monitor::run_until(|| control.is_finished());
        control.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the member for the life of the process, restarting it for each new generation of the ring that it joins.
fn run_generations(mut options: Options) -> anyhow::Result<()> {
    let mut carryover = None;
    let storage = options.storage();
    loop {
        let member = match Member::start(&options, storage.as_ref(), carryover.as_ref()) {
            Ok(member) => member,
            // Do not exit: this process may hold the last copy of its shard.
            Err(error) if carryover.is_some() => {
                tracing::error!("cannot begin anew, and tries again: {error:#}");
                thread::sleep(RESTART_INTERVAL);
                continue;
            }
            Err(error) => return Err(error),
        };
        let Some((generation, next_carryover)) = member.run(options.standalone.is_some())? else { return Ok(()) };
        options.generation = generation;
        carryover = Some(next_carryover);
    }
}

fn exit_for(why: &str) {
    tracing::error!(why, "this process cannot go on");
    std::process::exit(1);
}

/// Raises the limit on open files, and thus sockets, to the hard limit. Container runtimes set a low soft limit.
pub fn raise_file_limit() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    // If this fails, the member still works, but for fewer clients.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
}

/// Caps `wanted` by the file descriptors that the member does not need itself. A forwarded client uses two.
fn connections_max(wanted: usize, cluster_mode: bool) -> usize {
    let files = ringmaster_runtime::env::open_files_limit();
    let possible = files.saturating_sub(FILES_RESERVED + files / ringmaster_runtime::env::OPEN_DIVISOR)
        / if cluster_mode { 1 } else { 2 };
    if possible < wanted {
        tracing::warn!(files, "the limit on open files (ulimit -n) allows {possible} clients instead of {wanted}");
    }
    wanted.min(possible.max(1))
}

/// A member whose threads have started.
struct Member {
    control_runtime: Runtime,
    signals: Signals,
    control: Arc<Control<RealEnv>>,
    serving: ServeHandle,
    shared: Arc<Shared>,
    threads: Threads,
    requests: mpsc::Receiver<ControlRequest>,
    /// The ring that this process had before its in-process restart, if there was one.
    former: Option<FormerRing>,
    storage: Option<Storage>,
    _locks: DirectoryLocks,
}

/// The signals that ask the process to shut down. A signal stays pending until it is polled.
pub(crate) struct Signals {
    pub(crate) terminate: Signal,
    pub(crate) interrupt: Signal,
}

impl Signals {
    pub(crate) fn listen() -> std::io::Result<Self> {
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }
}

impl Member {
    /// After an in-process restart, `carryover` has the data and state of the previous generation.
    fn start(
        options: &Options,
        storage: Option<&StorageConfig>,
        carryover: Option<&Carryover>,
    ) -> anyhow::Result<Self> {
        let control_runtime = Builder::new_current_thread().enable_all().build()?;
        // Register signal handlers first: PID 1 of a container ignores signals that it has no handler for, and a pod
        // may be deleted while it starts.
        let signals = control_runtime.block_on(async { Signals::listen() })?;
        let secrets = read_secrets(options)?;
        let boot = BootId(rand::random());
        let holder = Holder { member: options.member, boot };
        let data_dir = || format!("--data-dir {}", options.data_dir.display());
        let storage_dirs = storage.iter().flat_map(|storage| [&*storage.directory, &*storage.log_directory]);
        let raft_dir = (storage.is_some() || options.storage_lasts).then_some(&*options.data_dir);
        let lock_timeout = if options.standalone.is_some() { STANDALONE_LOCK_TIMEOUT } else { LOCK_TIMEOUT };
        let _locks = DirectoryLocks::take(storage_dirs.chain(raft_dir), lock_timeout)?;
        let disk = RealDisk::open(&options.data_dir).with_context(data_dir)?;
        let generation = control_runtime.block_on(resolve_generation(&disk, options)).with_context(data_dir)?;
        let identity =
            Identity { cluster: options.cluster, generation, member: options.member, boot, secrets: secrets.clone() };
        let keys = MemberKeys::new(&secrets).context("the keys of members")?;
        let wants_tls = options.certificate_files().is_some();
        let env = RealEnv::new(options.internal_bind(), disk).with_tls(keys.clone(), wants_tls);
        let env = env.in_namespace(options.pod_namespace.as_deref());
        let engine = carryover.map(|carryover| Arc::clone(&carryover.engine));
        let engine = engine.unwrap_or_else(|| Arc::new(Engine::new(engine_config(options, &secrets))));
        // Keys that are loaded from files get their idle times relative to this time.
        engine.set_now(ringmaster_engine::UnixMs(wall_now_ms()));
        storage.map_or(Ok(()), |storage| storage.start_tier(&engine, &identity))?;
        let gate = Arc::new(Gate::default());
        let report = storage.map(|storage| storage.report(Arc::clone(&engine)));
        let tls = options.certificate_files().map(|files| {
            Tls::new(files, options.client_certificates(), &options.tls_host, options.member, &secrets).map(Arc::new)
        });
        let tls = tls.transpose().context("the keys of members")?;
        let (bus, outgoing) = Bus::new();
        let services = Services {
            secrets: Some(secrets.clone()),
            tls: tls.clone(),
            bus: Some(bus),
            storage: report.clone().map(|report| report as _),
            source_secret_dir: options.source_secret_dir.clone(),
        };
        let shared = Shared::new(holder, Arc::clone(&engine), Arc::clone(&gate), services);
        let wake_shared = Arc::clone(&shared);
        let held = Arc::clone(&shared);
        let watched = Arc::clone(&shared);
        let lazy_free = LazyFree::open(Arc::clone(&engine))?;
        let replica = options.shard.map(|shard| {
            let core = MemberCore::new(MemberCoreConfig {
                me: holder.member,
                boot,
                shard,
                drift_ppm: DRIFT_PPM,
                held: carryover.map_or_else(HeldLog::default, |carryover| carryover.held.clone()),
            });
            match storage {
                Some(storage) => core.with_disk(storage.sync, options.storage_lasts),
                None => core,
            }
        });
        let parts = MemberParts {
            env: env.clone(),
            identity,
            config: member_config(options),
            engine: Arc::clone(&engine),
            gate: Arc::clone(&gate),
            replica,
            lead: LeaderCore::default(),
            wake: Box::new(move || wake_shared.wake()),
            hold_writes: Box::new(move |duration| held.hold_writes(duration)),
            wants_all_reads: Box::new(move || watched.wants_all_reads()),
            free_data: Box::new(lazy_free::for_discarded(Arc::clone(&gate))),
            fatal: Box::new(exit_for),
        };
        let (control, streams) = control_runtime.block_on(Control::start(parts))?;
        control_runtime.spawn(orphan::watch(Arc::downgrade(&control), options.seeds.clone()));
        shared.follow_ring(control.view().subscribe());
        shared.attach(ControlHandle::new(&control, control_runtime.handle().clone()));
        let mut threads = Threads::default();
        crate::indexer::start(&control)?;
        start_streams(&mut threads, Arc::clone(&control), env, streams, outgoing, Arc::clone(&shared))?;
        start_housekeeper(Arc::downgrade(&control), Arc::clone(&shared), options, lazy_free)?;
        memory_monitor::watch(control.driver(), &shared);
        options.standalone.iter().for_each(|standalone| standalone.configure(control.driver().engine(), &shared.acl));
        // Load the users before the first client connects.
        let mut users = UserFiles::new(options.acl_file.clone(), options.password_file.clone());
        users.read_into(&shared.acl).context("--acl-file, --password-file")?;
        users.watch(Arc::clone(&shared))?;
        tls.as_ref().map_or(Ok(()), Tls::watch_files)?;
        let serving = serve::start(serve_config(options), Arc::clone(&shared))?;
        let (to_control, requests) = mpsc::channel(CONTROL_REQUESTS_MAX);
        let clients: Arc<Shared> = Arc::clone(&shared);
        let former = carryover.and_then(|carryover| carryover.former.clone());
        let reporter = Reporter::new(Arc::clone(&control), clients, former.clone(), options.memory_beside_data);
        let reporter = Arc::new(reporter.with_storage(report.clone()));
        start_http(&mut threads, options, Arc::clone(&reporter), secrets, wants_tls.then_some(keys), to_control)?;
        // This must be the last step that can fail, because nothing would stop the storage thread after a later
        // failure.
        let storage = storage.zip(report).map(|(storage, report)| {
            let runtime = control_runtime.handle().clone();
            let held = carryover.map(|carryover| carryover.held.clone());
            Storage::start(storage, control.driver(), control.identity(), runtime, held, report)
        });
        let storage = storage.transpose()?;
        if carryover.is_some_and(|carryover| carryover.is_leaving) {
            control.leave();
        }
        if let Some(setup) = options.standalone.clone() {
            let started = standalone::start(Arc::clone(&control), reporter, setup, options.data_dir.clone());
            control_runtime.spawn(async { started.await.unwrap_or_else(|error| exit_for(&format!("{error:#}"))) });
        }
        tracing::info!(
            member = %options.member,
            %generation,
            %boot,
            voter = %control.consensus().voter(),
            client_port = options.client_port,
            "started"
        );
        Ok(Self { control_runtime, signals, control, serving, shared, threads, requests, former, storage, _locks })
    }

    /// Serves until the process may exit or must restart in-process. For a restart, returns the new generation and the
    /// state to carry over. With `is_only_copy`, it fails if the process exits with writes that its disk lacks.
    fn run(mut self, is_only_copy: bool) -> anyhow::Result<Option<(Generation, Carryover)>> {
        let next = self.control_runtime.block_on(control_loop(
            &self.control,
            &self.shared,
            &mut self.signals,
            &mut self.requests,
            self.former.is_some(),
        ));
        let Self {
            control_runtime,
            signals: _,
            control,
            serving,
            shared: _,
            threads,
            requests: _,
            former,
            storage,
            _locks,
        } = self;
        serving.shutdown();
        // Raft's task does not stop while it waits for disk space.
        let stopped = control_runtime.block_on(async { tokio::time::timeout(STOP_TIMEOUT, control.stop()).await });
        if stopped.is_err() {
            tracing::warn!("ended in the middle of a change of the ring's log");
        }
        let Some(generation) = next else {
            // Do not wait for the tasks: one may be blocked by a command that never finishes.
            control_runtime.shutdown_background();
            let is_saved = storage.is_none_or(Storage::close_for_exit);
            anyhow::ensure!(is_saved || !is_only_copy, "the disk did not take the last writes, so they are lost");
            tracing::info!("ended");
            return Ok(None);
        };
        // Stop every task, so that nothing is left that could change the data or that has another ring.
        threads.stop();
        drop(control_runtime);
        storage.into_iter().for_each(Storage::close_for_restart);
        let held = control.driver().shut_down();
        tracing::info!(%generation, end = %held.end, "begins anew with the data that it holds");
        let boot = control.identity().boot;
        let former_ring =
            [control.logged_ring(), control.view().ring()].into_iter().flatten().max_by_key(|ring| ring.epoch);
        let former = former_ring.map(|ring| FormerRing { ring, boot }).or(former);
        let engine = Arc::clone(control.driver().engine());
        Ok(Some((generation, Carryover { engine, held, former, is_leaving: control.is_leaving() })))
    }
}

/// Handles requests and signals. Returns `None` when the process may exit, or the generation for which it must restart.
async fn control_loop(
    control: &Arc<Control<RealEnv>>,
    shared: &Shared,
    signals: &mut Signals,
    requests: &mut mpsc::Receiver<ControlRequest>,
    has_restarted: bool,
) -> Option<Generation> {
    let mut watchdog = Watchdog::new(STUCK_POLLS_MAX);
    loop {
        tokio::select! {
            biased;
            Some(request) = requests.recv() => match request {
                ControlRequest::Restart(generation, answer) => {
                    if let Some(next) = prepare_restart(control, generation, answer).await {
                        return Some(next);
                    }
                }
                request => handle_request(control, request),
            },
            _ = signals.terminate.recv() => start_leaving(control),
            _ = signals.interrupt.recv() => start_leaving(control),
            () = tokio::time::sleep(if control.is_leaving() { EXIT_POLL_INTERVAL } else { POLL_INTERVAL }) => {
                // A ring that has not been formed yet needs this member's data.
                let is_needed = has_restarted && control.view().ring().is_none() && !control.is_disbanded();
                if control.is_leaving() && !is_needed && control.may_exit(shared) {
                    if !control.is_disbanded() {
                        tokio::time::sleep(shared.redirect_subscribers()).await;
                    }
                    return None;
                }
                if shared.storage().is_some_and(|storage| storage.check_tier()) && !is_needed {
                    tracing::error!("the tier has lost a value: this process ends, and the next one loads it from the files");
                    return None;
                }
                if watchdog.is_any_stuck(&shared.stats) && !control.is_leaving() {
                    tracing::error!("a serving thread does not come back from a command: another member has to take over");
                    start_leaving(control);
                }
            }
        }
    }
}

/// Handles a restart request. Replies with success if this process is in `generation` or is about to join it. Returns
/// the generation if a restart is needed.
async fn prepare_restart(
    control: &Arc<Control<RealEnv>>,
    generation: Generation,
    answer: oneshot::Sender<Result<(), String>>,
) -> Option<Generation> {
    let is_new = generation != control.identity().generation;
    let disk = control.driver().env().disk();
    let result = match control.may_leave_ring(generation) {
        // Store the generation before restarting: if that fails now, it would also fail later.
        Ok(()) if is_new => restart::store_generation(&*disk, generation).await.map_err(|error| error.to_string()),
        Ok(()) => Ok(()),
        Err(_) if !is_new => Ok(()),
        Err(error) => Err(error.to_string()),
    };
    let next = (result.is_ok() && is_new).then_some(generation);
    // The caller may have disconnected, and will then retry.
    drop(answer.send(result));
    if next.is_some() {
        tokio::time::sleep(RESTART_DELAY).await;
    }
    next
}

/// Returns the generation of the member on this disk. If it is later than the one that the member was created for,
/// deletes the Raft log of any earlier generation.
async fn resolve_generation(disk: &RealDisk, options: &Options) -> anyhow::Result<Generation> {
    let generation = restart::generation_of(disk, options.generation).await?;
    if restart::has_stored_generation(disk).await? {
        leave_former_generation(disk, options.cluster, generation).await?;
    }
    Ok(generation)
}

fn handle_request(control: &Arc<Control<RealEnv>>, request: ControlRequest) {
    let control = Arc::clone(control);
    tokio::spawn(async move {
        // The caller may have disconnected.
        match request {
            ControlRequest::Propose(command, answer) => drop(answer.send(control.propose(command).await)),
            ControlRequest::Form(formation, answer) => {
                let formed = control.form(*formation).await.map_err(|error| error.to_string());
                drop(answer.send(formed));
            }
            ControlRequest::Succeed(succession, answer) => {
                let formed = control.succeed(*succession).await.map_err(|error| error.to_string());
                drop(answer.send(formed));
            }
            ControlRequest::Disband(answer) => {
                control.disband().await;
                let _ = answer.send(());
            }
            // `control_loop` handles this request, because a restart stops all tasks: see `prepare_restart`.
            ControlRequest::Restart(..) => {}
        }
    });
}

fn read_secrets(options: &Options) -> anyhow::Result<Secrets> {
    let path = options.token_file.display();
    let text = std::fs::read_to_string(&options.token_file).with_context(|| format!("--token-file {path}"))?;
    Secrets::parse(&text).with_context(|| format!("--token-file {path}: it holds no secret"))
}

fn engine_config(options: &Options, secrets: &Secrets) -> EngineConfig {
    EngineConfig {
        // The seed is the same at all members, so that cursors of HSCAN and similar commands stay valid after a
        // handover.
        hash_seed: secrets.hash_seed(options.cluster),
        maxmemory_bytes: options.memory_max,
        eviction: options.policy.into(),
        log_bytes_max: options.log_bytes_max,
        cluster_mode: options.cluster_mode,
    }
}

fn member_config(options: &Options) -> MemberConfig {
    let heartbeat_ms = options.heartbeat_ms;
    MemberConfig {
        shard: options.shard,
        address: Address {
            host: options.announce_host.clone(),
            client_port: options.client_port,
            peer_port: options.peer_port,
            http_port: options.http_port,
        },
        seeds: options.seeds.clone(),
        zone: options.zone.clone(),
        node: options.node_name.clone(),
        feature_level: FeatureLevel::SUPPORTED,
        pod: options.pod_uid.clone(),
        raft: RaftTiming::with_heartbeat(heartbeat_ms),
        sync_bytes_per_second: options.sync_bytes_per_second,
    }
}

/// For tests: see [`ServeConfig::moves_after_requests`].
const MOVES_VARIABLE: &str = "RINGMASTER_TEST_MOVES_AFTER_REQUESTS";

fn serve_config(options: &Options) -> ServeConfig {
    let mut limits = options.client_limits();
    limits.connections_max = connections_max(limits.connections_max, options.cluster_mode);
    let [memcached_port, http_api_port] = options.protocol_ports();
    ServeConfig {
        bind: options.bind().to_owned(),
        client_port: options.client_port,
        proxy_port: options.proxy_port(),
        guest_port: options.guest_port,
        memcached_port,
        http_api_port,
        memcached_timeout_ms: options.memcached_patience_ms,
        threads: usize::from(options.threads),
        busy_reply_threshold_ms: options.busy_reply_threshold,
        script_memory_bytes_max: limits.script_bytes_max(),
        limits,
        cluster_mode: options.cluster_mode,
        debug_command: options.enable_debug_command,
        sentinel: options.sentinel.clone(),
        settings: options.standalone.iter().flat_map(|standalone| standalone.server_settings.clone()).collect(),
        is_standalone: options.standalone.is_some(),
        unix_socket: options.standalone.as_ref().and_then(|standalone| standalone.unix_socket.clone()),
        moves_after_requests: std::env::var(MOVES_VARIABLE).ok().and_then(|requests| requests.parse().ok()),
        ..ServeConfig::default()
    }
}

fn start_streams(
    threads: &mut Threads,
    control: Arc<Control<RealEnv>>,
    env: RealEnv,
    streams: mpsc::UnboundedReceiver<ringmaster_cluster::control::AcceptedStream<RealEnv>>,
    outgoing: Outgoing,
    listeners: Arc<Shared>,
) -> anyhow::Result<()> {
    let runtime = Builder::new_current_thread().enable_all().thread_keep_alive(BLOCKING_KEEP_ALIVE).build()?;
    threads.run("streams", runtime, move || async move {
        let messages = Arc::clone(&control).run_messages(env.clone(), outgoing, listeners);
        // At a replica this thread allocates the data, so it also collects and defragments its heap.
        tokio::join!(control.run_streams(env, streams), messages, collect_on_request(), defrag::run_on_request());
    })?;
    Ok(())
}

fn start_http(
    threads: &mut Threads,
    options: &Options,
    reporter: Arc<Reporter>,
    secrets: Secrets,
    keys: Option<MemberKeys>,
    requests: mpsc::Sender<ControlRequest>,
) -> anyhow::Result<()> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let address = (options.internal_bind().to_owned(), options.http_port);
    let listening = tokio::net::TcpListener::bind((&*address.0, address.1));
    let listener = runtime.block_on(listening).with_context(|| format!("--http-port {}", options.http_port))?;
    let routes = router(reporter, secrets, requests);
    threads.run("http", runtime, move || async move {
        let served = match keys {
            Some(keys) => axum::serve(TlsOrPlain::new(listener, keys), routes).await,
            None => axum::serve(listener, routes).await,
        };
        if let Err(error) = served {
            tracing::error!(%error, "HTTP ended");
        }
    })?;
    Ok(())
}

/// Starts the thread that expires and evicts keys. It does so only while this member is a primary with a lease.
fn start_housekeeper(
    control: Weak<Control<RealEnv>>,
    server: Arc<Shared>,
    options: &Options,
    lazy_free: LazyFree,
) -> anyhow::Result<()> {
    let mut size = Size(options.memory_max);
    let overhead = options.memory_beside_data;
    thread::Builder::new().name("housekeeper".into()).spawn(move || {
        let mut may_idle = false;
        let mut curves_updated_at = ringmaster_engine::UnixMs(0);
        let mut has_compressor = false;
        loop {
            if may_idle {
                idle::sleep(HOUSEKEEPING_INTERVAL)
            } else {
                thread::sleep(HOUSEKEEPING_INTERVAL)
            }
            let Some(control) = control.upgrade() else { return };
            let driver = control.driver();
            let gate = control.driver().gate();
            let requested = control.view().ring().and_then(|ring| ring.settings.memory_bytes_max);
            let evicts = driver.engine().limits.eviction().is_all_keys();
            let demand = driver.memory_demand();
            // Like Redis, a standalone server loads all of Redis's data first, and evicts afterwards.
            let is_importing = control.view().ring().is_some_and(|ring| standalone::is_importing(&ring));
            let of_standalone = is_importing.then_some(0).or(*server.memory_max_of_clients.lock());
            let configured = of_standalone.unwrap_or_else(|| size.limit(requested, evicts, || memory::room(overhead)));
            let limit = match demand.bound(configured) {
                target if target == configured => configured,
                target => {
                    memory::step_down(driver.engine().limits.maxmemory_bytes(), target, driver.engine().used_bytes())
                }
            };
            driver.engine().limits.lower_memory_limit(configured, limit);
            driver.engine().limits.set_out_of_memory(demand.refuses_writes);
            let now = ringmaster_engine::UnixMs(wall_now_ms());
            // During a restore, do not remove keys: later pieces depend on the keys from earlier pieces.
            let is_restored = control.view().ring().is_some_and(|ring| ring.settings.restoring.is_none());
            // CLIENT PAUSE does not stop the evictions that keep a copy within its container's memory.
            let is_paused = || limit == configured && server.is_paused_by_client();
            let permit = |access| {
                is_restored && !is_paused() && serve::permits(gate, access, ringmaster_runtime::env::boot_now())
            };
            driver.engine().catch_up();
            driver.engine().apply_eviction();
            if !has_compressor && driver.engine().compression.is_in_use() {
                has_compressor = crate::compressor::start(Arc::downgrade(&control), Arc::clone(&server)).is_ok();
            }
            // If many keys expire at once, spend up to a quarter of the interval on them.
            let until = Instant::now() + HOUSEKEEPING_INTERVAL / 4;
            while driver.engine().expire_cycle(now, HOUSEKEEPING_KEYS, &permit) > HOUSEKEEPING_KEYS / 10
                && Instant::now() < until
            {}
            driver.engine().evict_cycle(now, HOUSEKEEPING_KEYS, &permit);
            driver.engine().retry_waiters(now, &permit);
            driver.engine().refill_cycle(now, &permit);
            crate::hit_curves::update(driver.engine(), &server.stats, &mut curves_updated_at, now);
            let until = Instant::now() + HOUSEKEEPING_INTERVAL / 4;
            while driver.engine().tag_cycle(HOUSEKEEPING_KEYS) && Instant::now() < until {}
            serve::maintain_buckets(driver.engine(), &|| control.view().ring(), (now, HOUSEKEEPING_KEYS), &permit);
            // A flush or a slot migration can drop gigabytes. Free them in the background, so that expiry continues
            // meanwhile.
            let dropped = driver.engine().lanes.take_garbage();
            if !dropped.is_empty() {
                lazy_free.enqueue(dropped);
            }
            let until = Instant::now() + HOUSEKEEPING_INTERVAL / 4;
            while defrag::step().is_some() && Instant::now() < until {}
            let wakes_at = ringmaster_engine::UnixMs(wall_now_ms() + idle::SLEEP_MAX.as_millis() as u64);
            may_idle = idle::is_idle()
                && !(permit(ringmaster_engine::Access::Write) && driver.engine().has_maintenance_by(wakes_at));
        }
    })?;
    Ok(())
}
