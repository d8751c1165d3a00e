//! `ringmaster-node standalone`: one server without an operator, for development and tests (docs/internals/adr/0044).
//!
//! It is an ordinary member, which forms a ring of its own.

mod directives;
mod import;
mod mounts;
mod password;
mod redis_settings;
mod start;

use std::ffi::OsString;
use std::fs::File;
use std::io::Write;
use std::net::{IpAddr, ToSocketAddrs};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use anyhow::{Context, bail, ensure};
use clap::builder::BoolishValueParser;
use clap::{Arg, ArgAction, Parser, ValueEnum};
use import::RedisFiles;
use redis_settings::RedisSettings;
use ringmaster_engine::Engine;
use ringmaster_ring::{ClusterUuid, DATABASES, MemberId, OnDataLoss, Ring, Settings, ShardId};
use ringmaster_runtime::memory::cgroup::{self, Cgroup};
use ringmaster_server::{Acl, ClientLimits, UnixSocket};
use rustix::fs::{MemfdFlags, memfd_create};
pub(crate) use start::start;
use tempfile::TempDir;

use crate::options::{LOOPBACK, Options, Policy, StorageSync};

/// Every standalone server has the same identity, which its files record. No other process can join its ring.
const CLUSTER: ClusterUuid = ClusterUuid(1);
const MEMBER: MemberId = MemberId(0);
const SHARD: ShardId = ShardId(0);
const CLIENT_PORT: u16 = 6379;
/// The server's own folder inside `--dir`.
const FOLDER: &str = "standalone";
/// How the name of a temporary folder begins.
const PREFIX: &str = "ringmaster-";
/// The memory monitor keeps the container's limit divided by this free for clients.
const CLIENTS_DIVISOR: u64 = 8;
/// Any of these means that the process belongs to a cluster.
const MEMBER_VARIABLES: [&str; 4] =
    ["RINGMASTER_MEMBER", "RINGMASTER_CLUSTER", "RINGMASTER_CONFIG", "RINGMASTER_SEEDS"];

/// Runs one server without Kubernetes and without replicas, for development and tests. Put Redis's own arguments,
/// such as --rename-command, into the variable `REDIS_ARGS`.
#[derive(Debug, Parser)]
#[command(name = "ringmaster-node standalone", bin_name = "ringmaster-node standalone", version, mut_args = with_optional_value)]
pub(crate) struct Standalone {
    /// The password of the user `default`. Default: no password is required.
    #[arg(long, env = "RINGMASTER_PASSWORD", hide_env_values = true, allow_hyphen_values = true)]
    password: Option<String>,
    /// A file with passwords, one per line, instead of --password.
    #[arg(long, env = "RINGMASTER_PASSWORD_FILE")]
    password_file: Option<PathBuf>,
    /// The memory for keys and values, such as 256Mi, 1gb or a number of bytes. 0 means no limit.
    #[arg(long, env = "RINGMASTER_MEMORY_MAX", default_value = "0", value_parser = parse_size)]
    memory_max: usize,
    /// The eviction policy: which keys are evicted when memory is full. Default: allkeys-lru with --memory-max, and
    /// otherwise noeviction.
    #[arg(long, env = "RINGMASTER_POLICY", value_enum)]
    policy: Option<Policy>,
    /// Compress strings.
    #[arg(long, env = "RINGMASTER_COMPRESSION")]
    compression: bool,
    /// Speak the Redis Cluster protocol, as a cluster with one shard.
    #[arg(long, env = "RINGMASTER_CLUSTER_MODE")]
    cluster_mode: bool,
    /// The host that is advertised to cluster clients.
    #[arg(long, env = "RINGMASTER_ANNOUNCE_HOST", default_value = LOOPBACK)]
    announce_host: String,
    /// The folder in which data is kept across restarts. The image sets /data. If empty, data is kept only in memory.
    #[arg(long, env = "RINGMASTER_DIR")]
    dir: Option<OsString>,
    /// When a write is flushed to disk: within two seconds after it is acknowledged, or before.
    #[arg(long, env = "RINGMASTER_SYNC", value_enum, default_value_t = StorageSync::EverySecond)]
    sync: StorageSync,
    /// The address at which clients connect. Default: all IPv4 addresses, but see --protected-mode.
    #[arg(long, env = "RINGMASTER_BIND")]
    bind: Option<String>,
    /// Listen only on loopback if there is neither a password nor --bind. The image sets false.
    #[arg(long, env = "RINGMASTER_PROTECTED_MODE", value_name = "BOOL", default_value_t = true)]
    #[arg(action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    protected_mode: bool,
    /// The port for Redis clients.
    #[arg(long, env = "RINGMASTER_CLIENT_PORT", default_value_t = CLIENT_PORT)]
    client_port: u16,
    /// The port for memcached clients, such as 11211. 0 disables it.
    #[arg(long, env = "RINGMASTER_MEMCACHED_PORT", default_value_t = 0)]
    memcached_port: u16,
    /// The port for reading and writing keys over HTTP, such as 8080. 0 disables it.
    #[arg(long, env = "RINGMASTER_HTTP_API_PORT", default_value_t = 0)]
    http_api_port: u16,
    /// The port for health checks and metrics, on loopback only.
    #[arg(long, env = "RINGMASTER_HTTP_PORT", default_value_t = crate::options::HTTP_PORT)]
    http_port: u16,
    /// An internal port, on loopback only.
    #[arg(long, env = "RINGMASTER_PEER_PORT", default_value_t = crate::options::PEER_PORT)]
    peer_port: u16,
}

/// What a standalone server needs beyond the options of a member.
#[derive(Clone, Debug)]
pub struct Setup {
    settings: Settings,
    redis_files: RedisFiles,
    /// Names and values as for CONFIG SET.
    pub(crate) server_settings: Vec<(String, String)>,
    /// Warnings about the options, for the log.
    pub(crate) notes: Vec<String>,
    pub(crate) unix_socket: Option<UnixSocket>,
    database_count: u8,
    grants_all_channels: bool,
}

impl Setup {
    /// Applies the settings that cannot change later. Call it before the users are loaded.
    pub(crate) fn configure(&self, engine: &Engine, acl: &Acl) {
        engine.database_count.store(self.database_count, Ordering::Relaxed);
        acl.grants_all_channels.store(self.grants_all_channels, Ordering::Relaxed);
    }
}

/// The files that a standalone server needs only while it runs.
#[derive(Debug, Default)]
pub(crate) struct TemporaryFiles {
    secrets: Vec<File>,
    ring: Option<TempDir>,
}

impl TemporaryFiles {
    /// Returns the path of a file with this text, which no disk holds.
    fn add_secret(&mut self, text: impl AsRef<[u8]>) -> anyhow::Result<PathBuf> {
        let mut file = File::from(memfd_create("secret", MemfdFlags::CLOEXEC)?);
        file.write_all(text.as_ref())?;
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        self.secrets.push(file);
        Ok(path.into())
    }
}

/// Whether a variable shows that the process is a member of a cluster.
pub(crate) fn is_member() -> bool {
    MEMBER_VARIABLES.into_iter().any(|name| std::env::var_os(name).is_some())
}

/// Whether this is the ring of a standalone server that has not loaded the files of its Redis yet.
pub(crate) fn is_importing(ring: &Ring) -> bool {
    ring.cluster == CLUSTER && ring.settings.restoring.is_some()
}

fn refuse_variables_of_members() -> anyhow::Result<()> {
    for name in std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        let advice = if MEMBER_VARIABLES.contains(&name.as_str()) {
            "cannot be used with `standalone`"
        } else if name.starts_with("RINGMASTER_STORAGE_") || name == "RINGMASTER_DATA_DIR" {
            "`standalone` has RINGMASTER_DIR and RINGMASTER_SYNC instead"
        } else if name.starts_with("RINGMASTER_TLS_") {
            "a standalone server has no TLS"
        } else {
            continue;
        };
        bail!("{name} is for a member of a cluster, and {advice}");
    }
    Ok(())
}

impl Standalone {
    /// The options of the member. Its other variables, such as `RINGMASTER_THREADS`, apply too. `redis_arguments` are
    /// those after `redis-server`, if it was started by that name.
    pub(crate) fn into_options(
        mut self,
        redis_arguments: Option<&[OsString]>,
        files: &mut TemporaryFiles,
    ) -> anyhow::Result<Options> {
        refuse_variables_of_members()?;
        let mut directives = directives::read(redis_arguments.unwrap_or_default())?;
        if redis_arguments.is_some() {
            self.dir.get_or_insert_with(|| ".".into());
        } else {
            // Another image's variables may come from a file that all services share.
            directives.retain(|directive| !self.has_own(&directive.name));
        }
        if redis_arguments.is_some() || self.memory_max == 0 {
            self.policy.get_or_insert(Policy::Noeviction);
        }
        let mut notes = Vec::from_iter(self.take_password_variables()?);
        notes.extend(self.use_bitnami_data_dir()?);
        let redis = RedisSettings::apply(directives, &mut self)?;
        if !redis.ignored.is_empty() {
            let names = Vec::from_iter(redis.ignored.iter().cloned()).join(", ");
            notes.push(format!("these settings are ignored: {names}"));
        }
        if (1..1 << 20).contains(&self.memory_max) {
            notes.push(format!("the memory limit is only {} bytes: for megabytes, add the unit mb", self.memory_max));
        }
        let redis_files =
            RedisFiles { dir: self.dir.take().filter(|dir| !dir.is_empty()).map(PathBuf::from), ..redis.files.clone() };
        // Data that is stored already stays in use. Otherwise Redis's older files would be served in its place.
        let has_folder = redis_files.dir.as_ref().is_some_and(|dir| dir.join(FOLDER).exists());
        if !has_folder {
            // The user who can read these files could not write to a folder that this user has created.
            redis_files.check_readable()?;
        }
        if redis_files.dir.is_none() {
            notes.push("the data is lost when the server stops: use --dir to keep it".to_owned());
        }
        let dir = redis_files.dir.as_deref().filter(|_| has_folder || !redis.is_memory_only());
        ensure!(dir.is_some() || !redis.asks_for_files(), "`appendonly` and `save` need --dir");
        let dir = dir.map(open_folder).transpose()?;
        ensure!(dir.is_some() || self.sync != StorageSync::Always, "--sync always needs --dir");
        let ring_dir = match &dir {
            Some(dir) => dir.join("ring"),
            None => {
                // A container with a read-only root still has /dev/shm.
                let created = TempDir::with_prefix(PREFIX).or_else(|_| TempDir::with_prefix_in(PREFIX, "/dev/shm"));
                let created = created.context("without --dir, TMPDIR or /dev/shm must be writable")?;
                files.ring.insert(created).path().to_owned()
            }
        };
        let password_file = self.password_file(files, &mut notes)?;
        let policy = self.policy.unwrap_or(Policy::AllkeysLru).to_possible_value().context("--policy")?;
        // These options are required, or their variables may have a form that only `standalone` accepts. Flags take
        // precedence over variables. The other options are set as fields.
        let flags = [
            "ringmaster-node".to_owned(),
            format!("--member={MEMBER}"),
            format!("--shard={SHARD}"),
            format!("--cluster={CLUSTER}"),
            format!("--token-file={}", files.add_secret(rand::random::<u128>().to_string())?.display()),
            format!("--data-dir={}", ring_dir.display()),
            format!("--memory-max={}", self.memory_max),
            format!("--policy={}", policy.get_name()),
            format!("--cluster-mode={}", self.cluster_mode),
        ];
        let member = Options::try_parse_from(flags)?;
        let acl_file = redis.acl_file.clone().or(member.acl_file.clone());
        ensure!(redis.users.is_empty() || acl_file.is_none(), "`user` cannot be used with an ACL file");
        let users = (!redis.users.is_empty()).then(|| files.add_secret(redis.users.concat())).transpose()?;
        let acl_file = users.or(acl_file);
        self.protect(&redis, acl_file.as_deref(), &mut notes)?;
        let container_bytes = cgroup::own().and_then(Cgroup::limit);
        let client_memory = container_bytes.map(|limit| client_memory_within(limit, self.memory_max as u64) as usize);
        let settings =
            Settings { copies: 1, on_data_loss: OnDataLoss::Wait, compresses: self.compression, ..Settings::default() };
        Ok(Options {
            standalone: Some(Setup {
                settings,
                redis_files,
                server_settings: redis.live,
                notes,
                unix_socket: redis.socket_path.map(|path| UnixSocket { path, mode: redis.socket_mode }),
                database_count: redis.database_count.unwrap_or(DATABASES),
                grants_all_channels: redis.grants_all_channels,
            }),
            password_file,
            acl_file,
            client_memory: member.client_memory.or(client_memory),
            connections_max: redis.connections_max.unwrap_or(member.connections_max),
            enable_debug_command: redis.debug_command.unwrap_or(member.enable_debug_command),
            log: redis.log.map_or(member.log, str::to_owned),
            // The flag cannot carry a path that is not UTF-8.
            data_dir: ring_dir,
            storage_lasts: dir.is_some(),
            storage_dir: dir.map(|dir| dir.join("shard")),
            storage_sync: self.sync,
            announce_host: if self.cluster_mode { self.announce_host } else { LOOPBACK.to_owned() },
            bind: self.bind.as_deref().map(resolve).transpose()?,
            client_port: self.client_port,
            outside_port: Some(0),
            memcached_port: Some(self.memcached_port),
            http_api_port: Some(self.http_api_port),
            http_port: self.http_port,
            // 7379 is a popular port for a second Redis.
            peer_port: self.peer_port.wrapping_add((self.peer_port == self.client_port).into()),
            ..member
        })
    }

    /// Whether a flag or a variable of ours has chosen what this setting of Redis would.
    fn has_own(&self, setting: &str) -> bool {
        let dir = self.dir.as_deref().filter(|dir| !dir.is_empty()).map(Path::new);
        match setting {
            "requirepass" => self.has_password(),
            "maxmemory" => self.memory_max > 0,
            "maxmemory-policy" => self.policy.is_some(),
            "port" => self.client_port != CLIENT_PORT,
            "bind" => self.bind.is_some(),
            "save" => dir.is_some_and(|dir| !mounts::is_image_dir(dir)),
            "dir" => dir.is_some_and(|dir| !mounts::is_image_dir(dir) || dir.join(FOLDER).exists()),
            _ => false,
        }
    }

    /// Replaces the image's `--dir` by the volume of Bitnami's image, unless it has data. Returns a note if it has.
    fn use_bitnami_data_dir(&mut self) -> anyhow::Result<Option<String>> {
        let own = self.dir.as_ref().map(PathBuf::from).filter(|dir| mounts::is_image_dir(dir));
        let Some((own, theirs)) = own.zip(mounts::bitnami_data_dir()?).filter(|(own, theirs)| own != theirs) else {
            return Ok(None);
        };
        if [FOLDER, "dump.rdb", "appendonlydir", "appendonly.aof"].iter().any(|data| own.join(data).exists()) {
            return Ok(Some(format!("{} is not used, because {} has data", theirs.display(), own.display())));
        }
        self.dir = Some(theirs.into());
        Ok(None)
    }
}

/// The memory for all clients in a container with this limit. `data_bytes_max` is 0 if the data may fill the container.
fn client_memory_within(container_bytes: u64, data_bytes_max: u64) -> u64 {
    let reserved = container_bytes / CLIENTS_DIVISOR;
    if data_bytes_max == 0 {
        return reserved;
    }
    let beside_data = container_bytes.saturating_sub(data_bytes_max);
    ClientLimits::default_memory(data_bytes_max).min(reserved.max(beside_data / 2))
}

/// Creates the server's own folder inside `--dir`, so that it never touches the files of a cluster's member.
fn open_folder(dir: &Path) -> anyhow::Result<PathBuf> {
    let folder = dir.join(FOLDER);
    let user = rustix::process::geteuid().as_raw();
    std::fs::create_dir_all(&folder)
        .and_then(|()| Ok(rustix::fs::access(&folder, rustix::fs::Access::WRITE_OK)?))
        .with_context(|| {
            format!("--dir: {} must be writable by user {user}{}", folder.display(), advice_about_owner(&folder))
        })?;
    Ok(folder)
}

/// The end of a message about a file of another user, as in the volume of another image.
fn advice_about_owner(path: &Path) -> String {
    let owner = path.ancestors().find_map(|path| path.metadata().ok()).map(|metadata| metadata.uid());
    match owner.filter(|owner| *owner != rustix::process::geteuid().as_raw()) {
        None => String::new(),
        Some(0) => " (it belongs to root: change its owner with chown)".to_owned(),
        Some(owner) => format!(" (it belongs to user {owner}: in Compose, add `user: \"{owner}\"`)"),
    }
}

/// Prefers a name's IPv4 address.
fn resolve(host: &str) -> anyhow::Result<String> {
    let addresses = (host, 0).to_socket_addrs().with_context(|| format!("cannot resolve {host}, to listen there"))?;
    let address = addresses.map(|address| address.ip()).min_by_key(IpAddr::is_ipv6);
    Ok(address.with_context(|| format!("{host} has no address"))?.to_string())
}

/// Lets a switch also take a value, such as `true` or `no`.
fn with_optional_value(option: Arg) -> Arg {
    if !matches!(option.get_action(), ArgAction::SetTrue) {
        return option;
    }
    let switch = option.action(ArgAction::Set).num_args(0..=1).value_parser(BoolishValueParser::new());
    switch.required(false).default_value("false").default_missing_value("true").value_name("BOOL")
}

/// Accepts the units of Redis and of Kubernetes. An empty text, as of a variable that Compose did not set, is 0.
fn parse_size(text: &str) -> Result<usize, &'static str> {
    let text = text.trim().to_ascii_lowercase().replace("ib", "b").replace('i', "b");
    ringmaster_server::parse_bytes(if text.is_empty() { "0" } else { &text })
        .ok_or("expected a whole number with an optional unit, such as 256Mi")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_get_no_more_memory_than_the_container_has_left() {
        let mebibytes = [0, 64, 200, 4_096].map(|data| client_memory_within(256 << 20, data << 20) >> 20);
        assert_eq!(mebibytes, [32, 64, 32, 32]);
    }

    #[test]
    fn sizes_have_the_units_of_redis_or_kubernetes() {
        for text in ["268435456", "256Mi", "256MiB", "256mb", "256MB", "262144Ki", " 256Mi "] {
            assert_eq!(parse_size(text), Ok(256 << 20), "{text}");
        }
        assert_eq!([parse_size("1G"), parse_size("")], [Ok(1_000_000_000), Ok(0)]);
        assert!(["much", "-1", "1.5Gi", "99999999999999Gi"].into_iter().all(|text| parse_size(text).is_err()));
    }
}
