//! The node's options. Each flag can also be set by an environment variable or in the configuration file.
//!
//! Order of precedence: flag, environment variable `RINGMASTER_…`, configuration file, default. An invalid option makes
//! the process exit with status 2 and a message that names the option.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Parser, ValueEnum};
use ringmaster_cluster::storage::StorageConfig;
use ringmaster_engine::Eviction;
use ringmaster_ring::{ClusterUuid, Generation, MemberId, ShardId, SyncMode};
use ringmaster_runtime::env::Quota;
use ringmaster_runtime::log::LogFormat;
use ringmaster_server::{ClientLimits, DebugCommand, ProtocolPort, ProxyPort, SentinelConfig, ServeConfig, set_limit};
use ringmaster_tls::{CertificateFiles, ClientCertificates, UserField};

/// The default proxy port.
pub(crate) const PROXY_PORT: u16 = 6378;
/// The default port of the HTTP API.
const HTTP_API_PORT: u16 = 8080;
pub(crate) const LOOPBACK: &str = "127.0.0.1";
pub(crate) const PEER_PORT: u16 = 7379;
pub(crate) const HTTP_PORT: u16 = 8379;
/// `cli.rs` recognizes these before the options are parsed.
const COMMANDS: &str = "Commands:
  standalone  Run one server without Kubernetes, for development and tests. It can also be started as redis-server or valkey-server
  sidecar     Keep an application's connections open while members are replaced
  health      Check whether the server on this host is ready
  redis-cli   Send one command to a server, as redis-cli or valkey-cli does";

/// Runs one member of a Ringmaster cache cluster, which serves Redis clients and replicates its shard.
#[derive(Clone, Debug, Parser)]
#[command(name = "ringmaster-node", version, after_help = COMMANDS)]
pub struct Options {
    /// A configuration file with lines of the form `option = value`, using these option names without the leading
    /// dashes. Flags and environment variables override it.
    #[arg(long, env = "RINGMASTER_CONFIG")]
    pub config: Option<PathBuf>,
    /// The ID of this member in the ring.
    #[arg(long, env = "RINGMASTER_MEMBER")]
    pub member: MemberId,
    /// The shard that this member holds a copy of. Omit it for a witness.
    #[arg(long, env = "RINGMASTER_SHARD")]
    pub shard: Option<ShardId>,
    /// The UUID of the cluster: 32 hexadecimal digits, with or without dashes.
    #[arg(long, env = "RINGMASTER_CLUSTER", value_parser = parse_uuid)]
    pub cluster: ClusterUuid,
    /// The generation of the cluster's ring.
    #[arg(long, env = "RINGMASTER_GENERATION", default_value = "1")]
    pub generation: Generation,
    /// A file with the secrets that authenticate members, one per line. The first is used, and all are accepted.
    #[arg(long, env = "RINGMASTER_TOKEN_FILE")]
    pub token_file: PathBuf,
    /// A file with client passwords, one per line, all of which are accepted. Default: no password is required.
    #[arg(long, env = "RINGMASTER_PASSWORD_FILE")]
    pub password_file: Option<PathBuf>,
    /// A file with ACL users, in the format of ACL LIST. --password-file overrides the passwords of the default user.
    #[arg(long, env = "RINGMASTER_ACL_FILE")]
    pub acl_file: Option<PathBuf>,
    /// A folder with the credentials and certificates for the Redis or Valkey source that the cluster follows.
    #[arg(long, env = "RINGMASTER_SOURCE_SECRET_DIR")]
    pub source_secret_dir: Option<PathBuf>,
    #[command(flatten)]
    pub sentinel: Option<SentinelConfig>,
    /// A PEM file with the server certificate and its chain. It lets clients use TLS on the same port, and enables TLS
    /// between members.
    #[arg(long, env = "RINGMASTER_TLS_CERTIFICATE_FILE", requires = "tls_key_file")]
    pub tls_certificate_file: Option<PathBuf>,
    /// A PEM file with the certificate's private key. Both files are reloaded every 5 seconds.
    #[arg(long, env = "RINGMASTER_TLS_KEY_FILE", requires = "tls_certificate_file")]
    pub tls_key_file: Option<PathBuf>,
    /// The hostname that is advertised to TLS clients, where `{member}` stands for a member's ID. The certificate must
    /// cover it.
    #[arg(long, env = "RINGMASTER_TLS_HOST", default_value = "localhost")]
    pub tls_host: String,
    /// A PEM file with the CAs that issue client certificates. Clients then need TLS and such a certificate. The file
    /// is reloaded every 5 seconds.
    #[arg(long, env = "RINGMASTER_TLS_CLIENT_CA_FILE", requires = "tls_certificate_file")]
    pub tls_client_ca_file: Option<PathBuf>,
    /// Whether clients may also connect without a certificate. Default: false.
    #[arg(long, env = "RINGMASTER_TLS_CLIENT_OPTIONAL", requires = "tls_client_ca_file")]
    pub tls_client_optional: Option<bool>,
    /// Log clients in as the user that this field of their certificate names: CN, URI or DNS.
    #[arg(long, env = "RINGMASTER_TLS_CLIENT_USER_FROM", requires = "tls_client_ca_file")]
    pub tls_client_user_from: Option<UserField>,
    /// The directory for the ring's consensus log. Each member needs its own.
    #[arg(long, env = "RINGMASTER_DATA_DIR")]
    pub data_dir: PathBuf,
    /// The directory in which to persist data, as snapshots and a write log. Default: data is kept only in memory.
    #[arg(long, env = "RINGMASTER_STORAGE_DIR")]
    pub storage_dir: Option<PathBuf>,
    /// The directory for the write log. Default: --storage-dir.
    #[arg(long, env = "RINGMASTER_STORAGE_LOG_DIR", requires = "storage_dir")]
    pub storage_log_dir: Option<PathBuf>,
    /// When a write is flushed to disk: within two seconds after it is acknowledged, or before.
    #[arg(long, env = "RINGMASTER_STORAGE_SYNC", value_enum, default_value_t = StorageSync::EverySecond, requires = "storage_dir")]
    pub storage_sync: StorageSync,
    /// Whether the storage directories outlive this member's pod. If so, a shard whose copies have all stopped waits
    /// for their disks.
    #[arg(long, env = "RINGMASTER_STORAGE_LASTS", default_value_t = false, action = clap::ArgAction::Set)]
    pub storage_lasts: bool,
    /// The size of the disk tier: how many bytes of data may exceed --memory-max. The least used values are then kept
    /// only in --storage-dir. 0 disables the tier.
    #[arg(long, env = "RINGMASTER_STORAGE_TIER_SIZE", default_value_t = 0, requires = "storage_dir")]
    pub storage_tier_size: u64,
    /// The disk space to aim for in --storage-dir, in bytes. The log is compacted as on a volume of this size, but writes
    /// continue beyond it. Default: the whole file system.
    #[arg(long, env = "RINGMASTER_STORAGE_SIZE", requires = "storage_dir", conflicts_with = "storage_log_dir")]
    pub storage_size: Option<u64>,
    /// The pod's ephemeral-storage limit in bytes. The member stays below it, so that the kubelet does not evict the
    /// pod.
    #[arg(long, env = "RINGMASTER_STORAGE_LIMIT", requires = "storage_dir", conflicts_with = "storage_log_dir")]
    pub storage_limit: Option<u64>,
    /// The address to listen on. Default: all IPv4 addresses, or all IPv6 addresses if --announce-host is an IPv6
    /// address.
    #[arg(long, env = "RINGMASTER_BIND")]
    pub bind: Option<String>,
    /// The address that this member advertises to clients and other members.
    #[arg(long, env = "RINGMASTER_ANNOUNCE_HOST", default_value = LOOPBACK)]
    pub announce_host: String,
    /// The port for Redis clients.
    #[arg(long, env = "RINGMASTER_CLIENT_PORT", default_value_t = 6379)]
    pub client_port: u16,
    /// The proxy port, where the whole cluster looks like one server to clients without cluster support. 0 disables it.
    /// Default: 6378, if that port is free.
    #[arg(long, env = "RINGMASTER_OUTSIDE_PORT")]
    pub outside_port: Option<u16>,
    /// The port for memcached's text and meta protocols. 0 disables it. Default: 11211, while the cluster has a bucket.
    #[arg(long, env = "RINGMASTER_MEMCACHED_PORT")]
    pub memcached_port: Option<u16>,
    /// The timeout in milliseconds after which a memcached request gets SERVER_ERROR. Keep it below the clients' own
    /// timeout.
    #[arg(long, env = "RINGMASTER_MEMCACHED_PATIENCE_MS", default_value_t = ServeConfig::default().memcached_timeout_ms)]
    pub memcached_patience_ms: u64,
    /// The port for reading and writing keys over HTTP. 0 disables it. Default: 8080, while the cluster has a bucket.
    #[arg(long, env = "RINGMASTER_HTTP_API_PORT")]
    pub http_api_port: Option<u16>,
    /// An additional client port, which is the target of stable addresses that are not assigned to a member. Default:
    /// none.
    #[arg(long, env = "RINGMASTER_GUEST_PORT")]
    pub guest_port: Option<u16>,
    /// The port for other members.
    #[arg(long, env = "RINGMASTER_PEER_PORT", default_value_t = PEER_PORT)]
    pub peer_port: u16,
    /// The HTTP port for health checks, metrics and the operator's requests.
    #[arg(long, env = "RINGMASTER_HTTP_PORT", default_value_t = HTTP_PORT)]
    pub http_port: u16,
    /// A comma-separated list of HOST:PEER_PORT at which to discover other members. Every address of a DNS name is
    /// tried.
    #[arg(long, env = "RINGMASTER_SEEDS", value_delimiter = ',', value_parser = parse_seed)]
    pub seeds: Vec<(String, u16)>,
    /// The memory for keys and values, in bytes. 0 means no limit.
    #[arg(long, env = "RINGMASTER_MEMORY_MAX", default_value_t = 0)]
    pub memory_max: u64,
    /// The part of the container's memory limit that is not for data, in bytes. If set, the memory for data can grow
    /// when the container is resized.
    #[arg(long, env = "RINGMASTER_MEMORY_BESIDE_DATA")]
    pub memory_beside_data: Option<u64>,
    /// The eviction policy: which keys are evicted when memory is full.
    #[arg(long, env = "RINGMASTER_POLICY", value_enum, default_value_t = Policy::Noeviction)]
    pub policy: Policy,
    /// The size of the replication backlog in bytes: recent writes that are kept for replicas that briefly disconnect.
    #[arg(long, env = "RINGMASTER_LOG_BYTES_MAX", default_value_t = 64 << 20)]
    pub log_bytes_max: usize,
    /// The bandwidth limit for all full syncs from this member, in bytes per second. 0 means no limit.
    #[arg(long, env = "RINGMASTER_SYNC_BYTES_PER_SECOND", default_value_t = 0)]
    pub sync_bytes_per_second: u64,
    /// The name of the node that this member runs on.
    #[arg(long, env = "RINGMASTER_NODE_NAME", default_value = "")]
    pub node_name: String,
    /// The zone of the node that this member runs on.
    #[arg(long, env = "RINGMASTER_ZONE", default_value = "")]
    pub zone: String,
    /// UID of the pod in which this process runs: the variable `POD_UID`, as nobody else knows it. None outside of Kubernetes.
    #[arg(skip = std::env::var("POD_UID").ok().filter(|uid| !uid.is_empty()))]
    pub pod_uid: Option<String>,
    /// Namespace of that pod, from the variable `POD_NAMESPACE`.
    #[arg(skip = std::env::var("POD_NAMESPACE").ok().filter(|namespace| !namespace.is_empty()))]
    pub pod_namespace: Option<String>,
    /// Whether clients use the Redis Cluster protocol.
    #[arg(long, env = "RINGMASTER_CLUSTER_MODE", default_value_t = true, action = clap::ArgAction::Set)]
    pub cluster_mode: bool,
    /// Which clients may run DEBUG: none, local clients, or all.
    #[arg(long, env = "RINGMASTER_ENABLE_DEBUG_COMMAND", value_enum, default_value_t = DebugCommand::No)]
    pub enable_debug_command: DebugCommand,
    /// The number of threads that serve clients.
    #[arg(long, env = "RINGMASTER_THREADS", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub threads: u16,
    /// The maximum number of client connections.
    #[arg(long, env = "RINGMASTER_CONNECTIONS_MAX", default_value_t = 10_000)]
    pub connections_max: usize,
    /// The memory that all clients may use together, in bytes, in addition to --memory-max. Default: one eighth of
    /// --memory-max, but at least 64 MiB.
    #[arg(long, env = "RINGMASTER_CLIENT_MEMORY")]
    pub client_memory: Option<usize>,
    /// A client limit as NAME=VALUE, with the names and values of CONFIG SET. Repeat the option or separate limits with
    /// semicolons. The defaults are derived from --client-memory: see docs/reference/limits.md.
    #[arg(long, env = "RINGMASTER_CLIENT_LIMIT", value_delimiter = ';', value_parser = parse_limit)]
    pub client_limit: Vec<(String, String)>,
    /// How many milliseconds requests wait for a running script before they get a BUSY error. 0 means that they wait
    /// indefinitely.
    #[arg(long, env = "RINGMASTER_BUSY_REPLY_THRESHOLD", default_value_t = 5_000)]
    pub busy_reply_threshold: u64,
    /// The heartbeat interval of the ring's consensus, in milliseconds. Several missed heartbeats start an election.
    #[arg(long, env = "RINGMASTER_HEARTBEAT_MS", default_value_t = 40, value_parser = clap::value_parser!(u64).range(5..=10_000))]
    pub heartbeat_ms: u64,
    /// The log filter: off, error, warn, info, debug or trace, optionally per module.
    #[arg(long, env = "RINGMASTER_LOG", default_value = "info,openraft=error")]
    pub log: String,
    /// The log format.
    #[arg(long, env = "RINGMASTER_LOG_FORMAT", value_enum, default_value_t)]
    pub log_format: LogFormat,
    /// Set only for a standalone server.
    #[arg(skip)]
    pub standalone: Option<crate::standalone::Setup>,
}

/// Redis's `maxmemory-policy`, and two more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Policy {
    Noeviction,
    AllkeysLru,
    AllkeysLfu,
    #[value(name = "allkeys-s3fifo")]
    AllkeysS3Fifo,
    AllkeysDensity,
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
            Policy::AllkeysDensity => Self::AllKeysDensity,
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

/// Why the options are invalid. The message names the option.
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
    pub(crate) fn client_certificates(&self) -> Option<ClientCertificates> {
        Some(ClientCertificates {
            ca_file: self.tls_client_ca_file.clone()?,
            are_required: self.tls_client_optional != Some(true),
            user_from: self.tls_client_user_from,
        })
    }

    /// The paths of the certificate and its key, or `None` if TLS is not enabled for clients.
    #[must_use]
    pub fn certificate_files(&self) -> Option<CertificateFiles> {
        let certificate = self.tls_certificate_file.clone()?;
        let key = self.tls_key_file.clone()?;
        Some(CertificateFiles { certificate, key })
    }

    /// `None` if the data is kept only in memory, and for a witness.
    pub(crate) fn storage(&self) -> Option<StorageConfig> {
        let directory = self.storage_dir.clone()?;
        let log_directory = self.storage_log_dir.clone().unwrap_or_else(|| directory.clone());
        let sync = match self.storage_sync {
            StorageSync::EverySecond => SyncMode::EverySecond,
            StorageSync::Always => SyncMode::Always,
        };
        let tier_bytes = Some(self.storage_tier_size).filter(|bytes| *bytes > 0);
        let (is_abandoned, tier) = Default::default();
        let quota = self.storage_limit.and_then(|limit| Quota::new(&directory, limit)).map(std::sync::Arc::new);
        Some(StorageConfig {
            directory,
            log_directory,
            quota,
            target_bytes: self.storage_size.filter(|bytes| *bytes > 0).unwrap_or(u64::MAX),
            sync,
            shard: self.shard?,
            is_abandoned,
            tier_bytes,
            tier,
        })
    }

    /// The address to listen on.
    #[must_use]
    pub fn bind(&self) -> &str {
        let wildcard = if self.announce_host.contains(':') { "::" } else { "0.0.0.0" };
        self.bind.as_deref().unwrap_or(wildcard)
    }

    /// The address of the peer and HTTP ports, which a standalone server offers to no other host.
    pub(crate) fn internal_bind(&self) -> &str {
        if self.standalone.is_some() { LOOPBACK } else { self.bind() }
    }

    /// The proxy port, where the whole cluster looks like one server.
    #[must_use]
    pub fn proxy_port(&self) -> ProxyPort {
        match self.outside_port {
            None => ProxyPort::IfFree(PROXY_PORT),
            Some(0) => ProxyPort::None,
            Some(port) => ProxyPort::At(port),
        }
    }

    /// The ports for memcached and HTTP API clients.
    #[must_use]
    pub fn protocol_ports(&self) -> [ProtocolPort; 2] {
        let ports = [(self.memcached_port, ringmaster_ring::MEMCACHED_PORT), (self.http_api_port, HTTP_API_PORT)];
        ports.map(|port| match port {
            (None, default) => ProtocolPort::ForBuckets(default),
            (Some(0), _) => ProtocolPort::None,
            (Some(port), _) => ProtocolPort::At(port),
        })
    }

    /// The limits on the resources that clients may use.
    #[must_use]
    pub fn client_limits(&self) -> ClientLimits {
        let total_bytes = match (self.client_memory, self.shard, self.memory_max) {
            (Some(given), ..) => given,
            (None, Some(_), 0) => 0,
            // A witness has no data, but it still runs in a pod with limited memory.
            (None, _, data) => usize::try_from(ClientLimits::default_memory(data)).unwrap_or(usize::MAX),
        };
        let mut limits =
            ClientLimits { connections_max: self.connections_max, ..ClientLimits::with_memory(total_bytes) };
        for (name, value) in &self.client_limit {
            // `parse_limit` has already validated the limit.
            drop(set_limit(&mut limits, name, value));
        }
        limits
    }

    /// Reads the options from flags, the environment and the configuration file.
    ///
    /// # Errors
    /// An option is unknown, missing or invalid, or `--help` or `--version` was given.
    pub fn read(args: impl Iterator<Item = OsString>) -> Result<Self, OptionsError> {
        let args: Vec<OsString> = args.collect();
        match config_path(&args) {
            None => Ok(Self::try_parse_from(args)?),
            Some(path) => {
                let bytes =
                    std::fs::read(&path).map_err(|error| OptionsError::ConfigFile { path: path.clone(), error })?;
                let (text, ..) = encoding_rs::UTF_8.decode(&bytes);
                Ok(Self::try_parse_from(with_config(args, &path, &text)?)?)
            }
        }
    }
}

/// Finds the configuration file's path. This precedes parsing, because required options may be in that file.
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

/// Appends the file's options to the arguments, except those that a flag or an environment variable overrides.
fn with_config(args: Vec<OsString>, path: &std::path::Path, text: &str) -> Result<Vec<OsString>, OptionsError> {
    let mut lines = BTreeMap::new();
    for (index, line) in text.lines().enumerate() {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let invalid = |why: &str| OptionsError::ConfigLine { path: path.into(), line: index + 1, why: why.to_owned() };
        if line.contains(char::REPLACEMENT_CHARACTER) {
            return Err(invalid("it is not UTF-8"));
        }
        let (option, value) = line.split_once('=').ok_or_else(|| invalid("expected `option = value`"))?;
        let option = option.trim().to_owned();
        if lines.insert(option.clone(), value.trim().to_owned()).is_some() {
            return Err(invalid(&format!("{option} is given twice")));
        }
    }
    let is_given = |option: &str| {
        let flag = format!("--{option}");
        let with_value = format!("--{option}=");
        let variable = format!("RINGMASTER_{}", option.to_uppercase().replace('-', "_"));
        let is_flag = args.iter().filter_map(|a| a.to_str()).any(|a| a == flag || a.starts_with(&with_value));
        is_flag || std::env::var_os(variable).is_some()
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
    fn the_error_for_an_invalid_value_names_its_option() {
        for (wrong, named) in [
            ("--shard=x", "--shard"),
            ("--policy=lru", "--policy"),
            ("--threads=0", "--threads"),
            ("--seeds=host", "--seeds"),
            ("--client-limit=maxmemory-clients=much", "--client-limit"),
            ("--client-limit=maxmemory=1", "--client-limit"),
            ("--no-such-option=1", "--no-such-option"),
            ("--tls-certificate-file=tls.crt", "--tls-key-file"),
            ("--tls-client-ca-file=ca.crt", "--tls-certificate-file"),
            ("--tls-client-optional=false", "--tls-client-ca-file"),
        ] {
            let message = read(&[wrong]).unwrap_err().to_string();
            assert!(message.contains(named), "{wrong}: {message}");
        }
    }

    #[test]
    fn one_client_may_use_half_of_the_total_client_memory() {
        let limits = |extra: &[&str]| read(extra).unwrap().client_limits();
        for small in [limits(&["--shard=0", "--memory-max=268435456"]), limits(&[])] {
            assert_eq!((small.memory_bytes_max, small.argument_bytes_max), (64 << 20, 32 << 20));
        }
        assert_eq!(limits(&["--shard=0", "--memory-max=17179869184"]).argument_bytes_max, 512 << 20);
        assert_eq!(limits(&["--shard=0"]), ClientLimits::default());
        let generous = limits(&["--shard=0", "--memory-max=268435456", "--client-memory=134217728"]);
        assert_eq!((generous.memory_bytes_max, generous.argument_bytes_max), (128 << 20, 64 << 20));
        let given = ["--client-limit=proto-max-bulk-len=2mb", "--client-limit=client-output-buffer-limit=pubsub 9 8 7"];
        let explicit = limits(&given);
        assert_eq!((explicit.argument_bytes_max, explicit.messages.soft_s), (2 << 20, 7));
    }

    #[test]
    fn the_config_file_sets_options_that_no_flag_sets() {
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
