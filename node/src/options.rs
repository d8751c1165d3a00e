//! The node's flags: each is also an environment variable and a key of the configuration file.
//!
//! Order of precedence: flag, environment variable `RINGMASTER_…`, configuration file, default. A wrong one ends the
//! process with status 2 and a message that names the option.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;

use crate::certificate::CertificateFiles;
use crate::log::LogFormat;
use crate::serve::{ClientLimits, DebugCommand, OutsidePort, ProtocolPort, ServeConfig, set_limit};
use crate::storage::StorageConfig;
use clap::{Parser, ValueEnum};
use ringmaster_engine::Eviction;
use ringmaster_ring::{ClusterUuid, Generation, MemberId, ShardId, SyncMode};

/// The outside port where none is named.
const OUTSIDE_PORT: u16 = 6378;
/// The port of the HTTP API where none is named.
const HTTP_API_PORT: u16 = 8080;

/// A member of a Ringmaster cache cluster: serves Redis clients, and copies its shard to and from its peers.
#[derive(Clone, Debug, Parser)]
#[command(name = "ringmaster-node", version)]
pub struct Options {
    /// A file of lines `option = value`, options as here without the dashes.
    #[arg(long, env = "RINGMASTER_CONFIG")]
    pub config: Option<PathBuf>,
    /// Serial of this member in the ring.
    #[arg(long, env = "RINGMASTER_MEMBER")]
    pub member: MemberId,
    /// Shard of which this member holds a copy; absent for a witness.
    #[arg(long, env = "RINGMASTER_SHARD")]
    pub shard: Option<ShardId>,
    /// UUID of the cluster: 32 hexadecimal digits, dashes allowed.
    #[arg(long, env = "RINGMASTER_CLUSTER", value_parser = parse_uuid)]
    pub cluster: ClusterUuid,
    /// Generation of the cluster's ring.
    #[arg(long, env = "RINGMASTER_GENERATION", default_value = "1")]
    pub generation: Generation,
    /// File with the ring's secrets, one a line: the first is used, all are accepted.
    #[arg(long, env = "RINGMASTER_TOKEN_FILE")]
    pub token_file: PathBuf,
    /// File with the clients' passwords, one a line: all are accepted. Absent: no password is asked.
    #[arg(long, env = "RINGMASTER_PASSWORD_FILE")]
    pub password_file: Option<PathBuf>,
    /// File with users and what each may do, lines as ACL LIST shows them. Passwords of the default user in it give way to those of
    /// --password-file.
    #[arg(long, env = "RINGMASTER_ACL_FILE")]
    pub acl_file: Option<PathBuf>,
    /// File with the certificate that clients are shown, in PEM, and those that lead to its authority. Clients may use TLS then, on the same port, and
    /// connections with other members do.
    #[arg(long, env = "RINGMASTER_TLS_CERTIFICATE_FILE", requires = "tls_key_file")]
    pub tls_certificate_file: Option<PathBuf>,
    /// File with the certificate's private key, in PEM. Both files are read again every 5 seconds.
    #[arg(long, env = "RINGMASTER_TLS_KEY_FILE", requires = "tls_certificate_file")]
    pub tls_key_file: Option<PathBuf>,
    /// Name under which clients over TLS are told to reach a member, with `{member}` for its serial. The certificate has to have it.
    #[arg(long, env = "RINGMASTER_TLS_HOST", default_value = "localhost")]
    pub tls_host: String,
    /// Directory for the ring's log. It must not be shared.
    #[arg(long, env = "RINGMASTER_DATA_DIR")]
    pub data_dir: PathBuf,
    /// Directory in which this member keeps its data, too: snapshots and a log. Absent: the data is in memory only.
    #[arg(long, env = "RINGMASTER_STORAGE_DIR")]
    pub storage_dir: Option<PathBuf>,
    /// Directory for the log of the data. Default: --storage-dir.
    #[arg(long, env = "RINGMASTER_STORAGE_LOG_DIR", requires = "storage_dir")]
    pub storage_log_dir: Option<PathBuf>,
    /// When a write is on the disk: within two seconds after its reply, or before it.
    #[arg(long, env = "RINGMASTER_STORAGE_SYNC", value_enum, default_value_t = StorageSync::EverySecond, requires = "storage_dir")]
    pub storage_sync: StorageSync,
    /// Whether the directories outlive this member's pod: its shard then waits for them when all copies have ended.
    #[arg(long, env = "RINGMASTER_STORAGE_LASTS", default_value_t = false, action = clap::ArgAction::Set)]
    pub storage_lasts: bool,
    /// By how many bytes the data may exceed --memory-max: the values that are used least then lie in --storage-dir alone. 0 for no disk tier.
    #[arg(long, env = "RINGMASTER_STORAGE_TIER_SIZE", default_value_t = 0, requires = "storage_dir")]
    pub storage_tier_size: u64,
    /// Address to listen on. Default: every one of the machine's, of IPv6 where --announce-host is one.
    #[arg(long, env = "RINGMASTER_BIND")]
    pub bind: Option<String>,
    /// Address under which clients and peers reach this member.
    #[arg(long, env = "RINGMASTER_ANNOUNCE_HOST", default_value = "127.0.0.1")]
    pub announce_host: String,
    /// Port for clients.
    #[arg(long, env = "RINGMASTER_CLIENT_PORT", default_value_t = 6379)]
    pub client_port: u16,
    /// Port at which the whole cluster looks like one server, for clients without cluster support; 0 for none. Default: 6378, if nobody else has it.
    #[arg(long, env = "RINGMASTER_OUTSIDE_PORT")]
    pub outside_port: Option<u16>,
    /// Port for clients of memcached's text and meta protocols; 0 for none. Default: 11211, while the cluster has a bucket.
    #[arg(long, env = "RINGMASTER_MEMCACHED_PORT")]
    pub memcached_port: Option<u16>,
    /// After how many milliseconds without a reply a request of memcached's protocols gets SERVER_ERROR. Keep it below the timeout of its clients.
    #[arg(long, env = "RINGMASTER_MEMCACHED_PATIENCE_MS", default_value_t = ServeConfig::default().memcached_patience_ms)]
    pub memcached_patience_ms: u64,
    /// Port at which clients read and write keys over HTTP; 0 for none. Default: 8080, while the cluster has a bucket.
    #[arg(long, env = "RINGMASTER_HTTP_API_PORT")]
    pub http_api_port: Option<u16>,
    /// Another port for clients, to which addresses lead that no member has. Default: there is none.
    #[arg(long, env = "RINGMASTER_GUEST_PORT")]
    pub guest_port: Option<u16>,
    /// Port for other members.
    #[arg(long, env = "RINGMASTER_PEER_PORT", default_value_t = 7379)]
    pub peer_port: u16,
    /// Port for health, metrics and proposals over HTTP.
    #[arg(long, env = "RINGMASTER_HTTP_PORT", default_value_t = 8379)]
    pub http_port: u16,
    /// Where other members may be found: HOST:PEER_PORT, separated by commas; a DNS name stands for all its addresses.
    #[arg(long, env = "RINGMASTER_SEEDS", value_delimiter = ',', value_parser = parse_seed)]
    pub seeds: Vec<(String, u16)>,
    /// Memory for data in bytes; 0 for no limit.
    #[arg(long, env = "RINGMASTER_MEMORY_MAX", default_value_t = 0)]
    pub memory_max: u64,
    /// Bytes of the container's memory limit that are not for data. With this, the memory for data can grow when that limit does.
    #[arg(long, env = "RINGMASTER_MEMORY_BESIDE_DATA")]
    pub memory_beside_data: Option<u64>,
    /// What is evicted when memory is full.
    #[arg(long, env = "RINGMASTER_POLICY", value_enum, default_value_t = Policy::Noeviction)]
    pub policy: Policy,
    /// Bytes of recent writes kept for replicas that were away for a moment.
    #[arg(long, env = "RINGMASTER_LOG_BYTES_MAX", default_value_t = 64 << 20)]
    pub log_bytes_max: usize,
    /// Bytes per second that full syncs from this member may take together; 0 for no limit.
    #[arg(long, env = "RINGMASTER_SYNC_BYTES_PER_SECOND", default_value_t = 0)]
    pub sync_bytes_per_second: u64,
    /// Name of the machine that this member runs on.
    #[arg(long, env = "RINGMASTER_NODE_NAME", default_value = "")]
    pub node_name: String,
    /// Zone of the machine that this member runs on.
    #[arg(long, env = "RINGMASTER_ZONE", default_value = "")]
    pub zone: String,
    /// UID of the pod in which this process runs: the variable `POD_UID`, as nobody else knows it. None outside of Kubernetes.
    #[arg(skip = std::env::var("POD_UID").ok().filter(|uid| !uid.is_empty()))]
    pub pod_uid: Option<String>,
    /// Whether clients see Redis Cluster.
    #[arg(long, env = "RINGMASTER_CLUSTER_MODE", default_value_t = true, action = clap::ArgAction::Set)]
    pub cluster_mode: bool,
    /// Who may use DEBUG: nobody, clients that connect from this machine, or all.
    #[arg(long, env = "RINGMASTER_ENABLE_DEBUG_COMMAND", value_enum, default_value_t = DebugCommand::No)]
    pub enable_debug_command: DebugCommand,
    /// Threads that serve clients.
    #[arg(long, env = "RINGMASTER_THREADS", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub threads: u16,
    /// Most clients at a time.
    #[arg(long, env = "RINGMASTER_CONNECTIONS_MAX", default_value_t = 10_000)]
    pub connections_max: usize,
    /// Memory in bytes that clients may hold together, beside the memory for data. Default: an eighth of that, at least 64 MiB.
    #[arg(long, env = "RINGMASTER_CLIENT_MEMORY")]
    pub client_memory: Option<usize>,
    /// What one client may take, and all together: NAME=VALUE, names and values as CONFIG SET knows them, repeated or separated by
    /// semicolons. The defaults follow from --client-memory: see docs/reference/limits.md.
    #[arg(long, env = "RINGMASTER_CLIENT_LIMIT", value_delimiter = ';', value_parser = parse_limit)]
    pub client_limit: Vec<(String, String)>,
    /// After how many ms requests that wait for a script are told BUSY; 0 for never.
    #[arg(long, env = "RINGMASTER_BUSY_REPLY_THRESHOLD", default_value_t = 5_000)]
    pub busy_reply_threshold: u64,
    /// Heartbeat interval of the ring's consensus in ms; an election follows after several were missed.
    #[arg(long, env = "RINGMASTER_HEARTBEAT_MS", default_value_t = 40, value_parser = clap::value_parser!(u64).range(5..=10_000))]
    pub heartbeat_ms: u64,
    /// What is logged: off, error, warn, info, debug or trace, also by module.
    #[arg(long, env = "RINGMASTER_LOG", default_value = "info,openraft=error")]
    pub log: String,
    /// How it is logged.
    #[arg(long, env = "RINGMASTER_LOG_FORMAT", value_enum, default_value_t)]
    pub log_format: LogFormat,
}

/// Redis's `maxmemory-policy`, and one more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Policy {
    Noeviction,
    AllkeysLru,
    AllkeysLfu,
    #[value(name = "allkeys-s3fifo")]
    AllkeysS3Fifo,
    AllkeysRandom,
    VolatileLru,
    VolatileLfu,
    VolatileRandom,
    VolatileTtl,
}

impl From<Policy> for Eviction {
    fn from(policy: Policy) -> Self {
        match policy {
            Policy::Noeviction => Self::NoEviction,
            Policy::AllkeysLru => Self::AllKeysLru,
            Policy::AllkeysLfu => Self::AllKeysLfu,
            Policy::AllkeysS3Fifo => Self::AllKeysS3Fifo,
            Policy::AllkeysRandom => Self::AllKeysRandom,
            Policy::VolatileLru => Self::VolatileLru,
            Policy::VolatileLfu => Self::VolatileLfu,
            Policy::VolatileRandom => Self::VolatileRandom,
            Policy::VolatileTtl => Self::VolatileTtl,
        }
    }
}

/// [`SyncMode`], as an option names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum StorageSync {
    EverySecond,
    Always,
}

/// Why the options are not usable. The text names the option.
#[derive(Debug, thiserror::Error)]
pub enum OptionsError {
    #[error(transparent)]
    Clap(#[from] clap::Error),
    #[error("--config {path}: {error}")]
    ConfigFile { path: PathBuf, error: std::io::Error },
    #[error("--config {path}, line {line}: {why}")]
    ConfigLine { path: PathBuf, line: usize, why: String },
}

impl Options {
    /// Where the certificate and its key are; none where clients cannot use TLS.
    #[must_use]
    pub fn certificate_files(&self) -> Option<CertificateFiles> {
        let (certificate, key) = (self.tls_certificate_file.clone()?, self.tls_key_file.clone()?);
        Some(CertificateFiles { certificate, key })
    }

    /// None where the data is in memory only, and at a witness.
    pub(crate) fn storage(&self) -> Option<StorageConfig> {
        let directory = self.storage_dir.clone()?;
        let log_directory = self.storage_log_dir.clone().unwrap_or_else(|| directory.clone());
        let sync = match self.storage_sync {
            StorageSync::EverySecond => SyncMode::EverySecond,
            StorageSync::Always => SyncMode::Always,
        };
        let (tier_bytes, (is_abandoned, tier)) =
            (Some(self.storage_tier_size).filter(|bytes| *bytes > 0), Default::default());
        Some(StorageConfig { directory, log_directory, sync, shard: self.shard?, is_abandoned, tier_bytes, tier })
    }

    /// The address to listen on.
    #[must_use]
    pub fn bind(&self) -> &str {
        let every = if self.announce_host.contains(':') { "::" } else { "0.0.0.0" };
        self.bind.as_deref().unwrap_or(every)
    }

    /// Where the whole cluster looks like one server.
    #[must_use]
    pub fn outside_port(&self) -> OutsidePort {
        match self.outside_port {
            None => OutsidePort::IfFree(OUTSIDE_PORT),
            Some(0) => OutsidePort::None,
            Some(port) => OutsidePort::At(port),
        }
    }

    /// The ports for clients of memcached and of HTTP.
    #[must_use]
    pub fn protocol_ports(&self) -> [ProtocolPort; 2] {
        let ports = [(self.memcached_port, ringmaster_ring::MEMCACHED_PORT), (self.http_api_port, HTTP_API_PORT)];
        ports.map(|port| match port {
            (None, usual) => ProtocolPort::ForBuckets(usual),
            (Some(0), _) => ProtocolPort::None,
            (Some(port), _) => ProtocolPort::At(port),
        })
    }

    /// What clients may take of this member.
    #[must_use]
    pub fn client_limits(&self) -> ClientLimits {
        let together = match (self.client_memory, self.shard, self.memory_max) {
            (Some(given), ..) => given,
            (None, Some(_), 0) => 0,
            // A witness has no data, and a pod all the same.
            (None, _, data) => usize::try_from(ClientLimits::memory_beside(data)).unwrap_or(usize::MAX),
        };
        let mut limits = ClientLimits { connections_max: self.connections_max, ..ClientLimits::with_memory(together) };
        for (name, value) in &self.client_limit {
            // It was tried when it was read.
            drop(set_limit(&mut limits, name, value));
        }
        limits
    }

    /// Reads flags, environment and configuration file.
    ///
    /// # Errors
    /// An option is unknown, missing or wrong; also when help or the version was asked for.
    pub fn read(args: impl Iterator<Item = OsString>) -> Result<Self, OptionsError> {
        let args: Vec<OsString> = args.collect();
        match config_path(&args) {
            None => Ok(Self::try_parse_from(args)?),
            Some(path) => {
                let text = std::fs::read_to_string(&path)
                    .map_err(|error| OptionsError::ConfigFile { path: path.clone(), error })?;
                Ok(Self::try_parse_from(with_config(args, &path, &text)?)?)
            }
        }
    }
}

/// The configuration file, before the other options can be parsed: they may be in it.
fn config_path(args: &[OsString]) -> Option<PathBuf> {
    let mut rest = args.iter();
    while let Some(arg) = rest.next() {
        match arg.to_str() {
            Some("--config") => return rest.next().map(PathBuf::from),
            Some(text) => {
                if let Some(path) = text.strip_prefix("--config=") {
                    return Some(path.into());
                }
            }
            None => {}
        }
    }
    std::env::var_os("RINGMASTER_CONFIG").map(PathBuf::from)
}

/// The arguments, with those lines of the file that neither a flag nor the environment overrides.
fn with_config(args: Vec<OsString>, path: &std::path::Path, text: &str) -> Result<Vec<OsString>, OptionsError> {
    let mut lines = BTreeMap::new();
    for (index, line) in text.lines().enumerate() {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let wrong = |why: &str| OptionsError::ConfigLine { path: path.into(), line: index + 1, why: why.to_owned() };
        let (option, value) = line.split_once('=').ok_or_else(|| wrong("expected `option = value`"))?;
        let option = option.trim().to_owned();
        if lines.insert(option.clone(), value.trim().to_owned()).is_some() {
            return Err(wrong(&format!("{option} is given twice")));
        }
    }
    let is_given = |option: &str| {
        let (flag, with_value) = (format!("--{option}"), format!("--{option}="));
        let variable = format!("RINGMASTER_{}", option.to_uppercase().replace('-', "_"));
        let on_line = args.iter().filter_map(|a| a.to_str()).any(|a| a == flag || a.starts_with(&with_value));
        on_line || std::env::var_os(variable).is_some()
    };
    let from_file = lines.iter().filter(|(option, _)| !is_given(option));
    let from_file: Vec<OsString> = from_file.map(|(option, value)| format!("--{option}={value}").into()).collect();
    let mut all = args;
    all.extend(from_file);
    Ok(all)
}

fn parse_uuid(text: &str) -> Result<ClusterUuid, String> {
    let digits: String = text.chars().filter(|c| *c != '-').collect();
    if digits.len() != 32 {
        return Err(format!("expected 32 hexadecimal digits, found {}", digits.len()));
    }
    digits.parse().map_err(|error| format!("{error}"))
}

fn parse_limit(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    set_limit(&mut ClientLimits::default(), name, value)?;
    Ok((name.to_owned(), value.to_owned()))
}

fn parse_seed(text: &str) -> Result<(String, u16), String> {
    let (host, port) = text.rsplit_once(':').ok_or("expected HOST:PORT")?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let port = port.parse().map_err(|_| format!("{port} is no port"))?;
    if host.is_empty() { Err("the host is missing".to_owned()) } else { Ok((host.to_owned(), port)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(extra: &[&str]) -> Result<Options, OptionsError> {
        let needed = [
            "ringmaster-node",
            "--member=3",
            "--cluster=00000000-0000-0000-0000-0000000000ff",
            "--token-file=/token",
            "--data-dir=/data",
        ];
        Options::read(needed.iter().chain(extra).map(OsString::from))
    }

    #[test]
    fn wrong_values_name_their_option() {
        for (wrong, named) in [
            ("--shard=x", "--shard"),
            ("--policy=lru", "--policy"),
            ("--threads=0", "--threads"),
            ("--seeds=host", "--seeds"),
            ("--client-limit=maxmemory-clients=much", "--client-limit"),
            ("--client-limit=maxmemory=1", "--client-limit"),
            ("--no-such-option=1", "--no-such-option"),
            ("--tls-certificate-file=tls.crt", "--tls-key-file"),
        ] {
            let message = read(&[wrong]).unwrap_err().to_string();
            assert!(message.contains(named), "{wrong}: {message}");
        }
    }

    #[test]
    fn one_client_may_hold_half_of_what_the_members_memory_leaves_for_all() {
        let limits = |extra: &[&str]| read(extra).unwrap().client_limits();
        for small in [limits(&["--shard=0", "--memory-max=268435456"]), limits(&[])] {
            assert_eq!((small.memory_bytes_max, small.argument_bytes_max), (64 << 20, 32 << 20));
        }
        assert_eq!(limits(&["--shard=0", "--memory-max=17179869184"]).argument_bytes_max, 512 << 20);
        assert_eq!(limits(&["--shard=0"]), ClientLimits::default());
        let generous = limits(&["--shard=0", "--memory-max=268435456", "--client-memory=134217728"]);
        assert_eq!((generous.memory_bytes_max, generous.argument_bytes_max), (128 << 20, 64 << 20));
        let given = ["--client-limit=proto-max-bulk-len=2mb", "--client-limit=client-output-buffer-limit=pubsub 9 8 7"];
        let told = limits(&given);
        assert_eq!((told.argument_bytes_max, told.messages.soft_s), (2 << 20, 7));
    }

    #[test]
    fn the_file_fills_in_what_flags_leave_open() {
        let directory = std::env::temp_dir().join(format!("ringmaster-options-{}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        let file = directory.join("node.conf");
        std::fs::write(&file, "# limits\nmemory-max = 1024\nthreads = 4\n").unwrap();
        let config = format!("--config={}", file.display());
        let options = read(&[&config, "--threads=2"]).unwrap();
        assert_eq!((options.memory_max, options.threads), (1024, 2));
        std::fs::write(&file, "memory-max\n").unwrap();
        let message = read(&[&config]).unwrap_err().to_string();
        assert!(message.contains("line 1"), "{message}");
        std::fs::remove_dir_all(&directory).unwrap();
    }
}
