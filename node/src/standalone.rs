//! `ringmaster-node standalone`: one server without an operator, for development and tests (docs/internals/adr/0044).
//!
//! It is an ordinary member, which forms a ring of its own.

mod start;

use std::ffi::OsString;
use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use clap::builder::BoolishValueParser;
use clap::{Arg, ArgAction, Parser, ValueEnum};
use ringmaster_ring::{ClusterUuid, MemberId, OnDataLoss, Settings, ShardId};
use rustix::fs::{MemfdFlags, memfd_create};
pub(crate) use start::start;
use tempfile::TempDir;

use crate::options::{LOOPBACK, Options, Policy, StorageSync};

/// Every standalone server has the same identity, which its files record. No other process can join its ring.
const CLUSTER: ClusterUuid = ClusterUuid(1);
const MEMBER: MemberId = MemberId(0);
const SHARD: ShardId = ShardId(0);
/// Any of these means that the process belongs to a cluster.
const MEMBER_VARIABLES: [&str; 4] =
    ["RINGMASTER_MEMBER", "RINGMASTER_CLUSTER", "RINGMASTER_CONFIG", "RINGMASTER_SEEDS"];

/// Runs one server without Kubernetes and without replicas, for development and tests.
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
    /// The eviction policy: which keys are evicted when memory is full.
    #[arg(long, env = "RINGMASTER_POLICY", value_enum, default_value_t = Policy::AllkeysLru)]
    policy: Policy,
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
    /// The address at which clients connect. Default: all IPv4 addresses.
    #[arg(long, env = "RINGMASTER_BIND")]
    bind: Option<String>,
    /// The port for Redis clients.
    #[arg(long, env = "RINGMASTER_CLIENT_PORT", default_value_t = 6379)]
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

/// The files that a standalone server needs only while it runs.
#[derive(Debug, Default)]
pub(crate) struct TemporaryFiles {
    secrets: Vec<File>,
    ring: Option<TempDir>,
}

impl TemporaryFiles {
    /// Returns the path of a file with this text, which no disk holds.
    fn add_secret(&mut self, text: &str) -> anyhow::Result<PathBuf> {
        let mut file = File::from(memfd_create("secret", MemfdFlags::CLOEXEC)?);
        file.write_all(text.as_bytes())?;
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        self.secrets.push(file);
        Ok(path.into())
    }
}

/// Whether a variable shows that the process is a member of a cluster.
pub(crate) fn is_member() -> bool {
    MEMBER_VARIABLES.into_iter().any(|name| std::env::var_os(name).is_some())
}

fn refuse_variables_of_members() -> anyhow::Result<()> {
    for name in std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        let advice = if MEMBER_VARIABLES.contains(&name.as_str()) {
            "cannot be used with `standalone`"
        } else if name.starts_with("RINGMASTER_STORAGE_") || name == "RINGMASTER_DATA_DIR" {
            "`standalone` has RINGMASTER_DIR and RINGMASTER_SYNC instead"
        } else {
            continue;
        };
        bail!("{name} is for a member of a cluster, and {advice}");
    }
    Ok(())
}

impl Standalone {
    /// The options of the member. Its other variables, such as `RINGMASTER_THREADS`, apply too.
    pub(crate) fn into_options(self, files: &mut TemporaryFiles) -> anyhow::Result<Options> {
        refuse_variables_of_members()?;
        let dir = self.dir.filter(|dir| !dir.is_empty()).map(|dir| open_folder(dir.as_ref())).transpose()?;
        ensure!(dir.is_some() || self.sync != StorageSync::Always, "--sync always needs --dir");
        let ring_dir = match &dir {
            Some(dir) => dir.join("ring"),
            None => {
                let created = TempDir::with_prefix("ringmaster-").context("without --dir, TMPDIR must be writable")?;
                files.ring.insert(created).path().to_owned()
            }
        };
        let password_file = match self.password.filter(|password| !password.is_empty()) {
            Some(password) => {
                ensure!(self.password_file.is_none(), "--password cannot be used with --password-file");
                ensure!(!password.contains(['\n', '\r']), "--password contains a line break");
                Some(files.add_secret(&password)?)
            }
            None => self.password_file,
        };
        let policy = self.policy.to_possible_value().context("--policy")?;
        // These options are required, or their variables may have a form that only `standalone` accepts. Flags take
        // precedence over variables. The other options are set as fields.
        let flags = [
            "ringmaster-node".to_owned(),
            format!("--member={MEMBER}"),
            format!("--shard={SHARD}"),
            format!("--cluster={CLUSTER}"),
            format!("--token-file={}", files.add_secret(&rand::random::<u128>().to_string())?.display()),
            format!("--data-dir={}", ring_dir.display()),
            format!("--memory-max={}", self.memory_max),
            format!("--policy={}", policy.get_name()),
            format!("--cluster-mode={}", self.cluster_mode),
        ];
        Ok(Options {
            standalone: Some(Settings {
                copies: 1,
                on_data_loss: OnDataLoss::Wait,
                compresses: self.compression,
                ..Settings::default()
            }),
            password_file,
            // The flag cannot carry a path that is not UTF-8.
            data_dir: ring_dir,
            storage_lasts: dir.is_some(),
            storage_dir: dir.map(|dir| dir.join("shard")),
            storage_sync: self.sync,
            announce_host: if self.cluster_mode { self.announce_host } else { LOOPBACK.to_owned() },
            bind: self.bind,
            client_port: self.client_port,
            outside_port: Some(0),
            memcached_port: Some(self.memcached_port),
            http_api_port: Some(self.http_api_port),
            http_port: self.http_port,
            peer_port: self.peer_port,
            ..Options::try_parse_from(flags)?
        })
    }
}

/// Creates the server's own folder inside `--dir`, so that it never touches the files of a cluster's member.
fn open_folder(dir: &Path) -> anyhow::Result<PathBuf> {
    let (folder, user) = (dir.join("standalone"), rustix::process::geteuid().as_raw());
    std::fs::create_dir_all(&folder)
        .and_then(|()| Ok(rustix::fs::access(&folder, rustix::fs::Access::WRITE_OK)?))
        .with_context(|| format!("--dir {} must be writable by user {user}", dir.display()))?;
    Ok(folder)
}

/// Lets a switch also take a value, such as `true` or `no`.
fn with_optional_value(option: Arg) -> Arg {
    if !matches!(option.get_action(), ArgAction::SetTrue) {
        return option;
    }
    let switch = option.action(ArgAction::Set).num_args(0..=1).value_parser(BoolishValueParser::new());
    switch.required(false).default_value("false").default_missing_value("true").value_name("BOOL")
}

/// Accepts the units of Redis and of Kubernetes.
fn parse_size(text: &str) -> Result<usize, &'static str> {
    let text = text.trim().to_ascii_lowercase().replace("ib", "b").replace('i', "b");
    ringmaster_server::parse_bytes(&text).ok_or("expected a whole number with an optional unit, such as 256Mi")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_the_units_of_redis_or_kubernetes() {
        for text in ["268435456", "256Mi", "256MiB", "256mb", "256MB", "262144Ki", " 256Mi "] {
            assert_eq!(parse_size(text), Ok(256 << 20), "{text}");
        }
        assert_eq!(parse_size("1G"), Ok(1_000_000_000));
        assert!(["", "much", "-1", "1.5Gi", "99999999999999Gi"].into_iter().all(|text| parse_size(text).is_err()));
    }
}
