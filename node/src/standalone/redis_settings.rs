//! Applies the settings of a `redis-server` or `valkey-server` to a standalone server.
//!
//! A setting that this server has is applied. One that clients or safety depend on is otherwise refused, and so is an
//! unknown one, which may be a misspelled `requirepass`. The rest is ignored, and the log names it.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context, anyhow, bail, ensure};
use clap::ValueEnum;
use ringmaster_ring::{DATABASES, DENIED_COMMANDS};
use ringmaster_server::{DebugCommand, setting_has_effect, setting_problem, user_line_problem};

use super::directives::Directive;
use super::import::RedisFiles;
use super::{Standalone, mounts, parse_size};
use crate::options::{Policy, StorageSync};

/// The harmless settings of Redis 6 to 8 that Valkey lacks or hides.
const ONLY_OF_REDIS: &str = "aof-load-corrupt-tail-max-size array-slice-size array-sparse-kmax array-sparse-kmin \
    cluster-compatibility-sample-ratio cluster-slot-migration-handoff-max-lag-bytes \
    cluster-slot-migration-write-pause-timeout dynamic-hz gopher-enabled io-threads-do-reads key-load-delay \
    key-memory-histograms list-max-ziplist-entries list-max-ziplist-value lookahead lua-replicate-commands \
    rdb-key-save-delay replica-full-sync-buffer-limit sanitize-dump-payload slowlog-entry-max-argc \
    slowlog-entry-max-string-len stream-idmp-duration stream-idmp-maxsize use-exit-on-panic \
    vset-force-single-threaded-execution watchdog-period";

/// The ignored settings that take several values.
const WITH_SEVERAL_VALUES: [&str; 5] =
    ["ignore-warnings", "oom-score-adj-values", "replicaof", "shutdown-on-sigint", "shutdown-on-sigterm"];

/// The settings that have no flag of `standalone`.
#[derive(Debug, Default)]
pub(super) struct RedisSettings {
    pub(super) files: RedisFiles,
    /// Names and values for CONFIG SET.
    pub(super) live: Vec<(String, String)>,
    /// The lines of an ACL file.
    pub(super) users: Vec<String>,
    pub(super) acl_file: Option<PathBuf>,
    pub(super) connections_max: Option<usize>,
    pub(super) debug_command: Option<DebugCommand>,
    pub(super) log: Option<&'static str>,
    pub(super) ignored: BTreeSet<String>,
    pub(super) socket_path: Option<PathBuf>,
    pub(super) socket_mode: Option<u32>,
    pub(super) database_count: Option<u8>,
    pub(super) grants_all_channels: bool,
    /// The port that cluster clients are to be told.
    announced_port: Option<u16>,
    /// Whether the last `save` turned snapshots on.
    saves: Option<bool>,
    /// Whether Redis would write an append-only file.
    appends: bool,
    denied_commands: Vec<String>,
    /// The password and its file that variables have set. An empty `requirepass` does not remove them.
    password_before: (Option<String>, Option<PathBuf>),
    syncs_always: bool,
    /// The setting `protected-mode`, if it is given.
    is_protected: Option<bool>,
}

impl RedisSettings {
    /// Changes the flags in `server` that a directive overrides, and returns the other settings.
    pub(super) fn apply(directives: Vec<Directive>, server: &mut Standalone) -> anyhow::Result<Self> {
        let mut settings =
            Self { password_before: (server.password.clone(), server.password_file.clone()), ..Self::default() };
        for Directive { name, values, origin } in directives {
            // What follows the name in a malformed line may be a password.
            let shown =
                name.split(|it: char| !it.is_ascii_alphanumeric() && !"-_".contains(it)).next().unwrap_or_default();
            settings.apply_one(&name, &values, server).with_context(|| format!("{origin}: {shown}"))?;
        }
        let has_only_socket = settings.socket_path.is_some() && !server.cluster_mode;
        ensure!(
            server.client_port > 0 || has_only_socket,
            "port 0 needs `unixsocket`, and cannot be used in cluster mode"
        );
        ensure!(
            !server.cluster_mode || settings.announced_port.is_none_or(|port| port == server.client_port),
            "cluster-announce-port cannot differ from `port`: publish that port under its own number"
        );
        settings.appends = settings.files.is_append_only.unwrap_or(mounts::appends_by_default()?);
        if settings.syncs_always && settings.appends {
            server.sync = StorageSync::Always;
        }
        settings.live.push((DENIED_COMMANDS.to_owned(), settings.denied_commands.join(" ")));
        Ok(settings)
    }

    /// Whether Redis would write no data to disk.
    pub(super) fn is_memory_only(&self) -> bool {
        self.saves == Some(false) && !self.appends
    }

    /// Whether a setting asks for data on disk.
    pub(super) fn asks_for_files(&self) -> bool {
        self.saves == Some(true) || self.files.is_append_only == Some(true)
    }

    /// Whether a server without a password has to keep other machines out. As in Redis, `protected-mode yes` overrides
    /// `bind`.
    pub(super) fn is_protected(&self, server: &Standalone) -> bool {
        self.is_protected.unwrap_or(server.protected_mode && server.bind.is_none())
    }

    fn apply_one(&mut self, name: &str, values: &[String], server: &mut Standalone) -> anyhow::Result<()> {
        let one = || match values {
            [value] => Ok(value.as_str()),
            _ => Err(anyhow!("it takes one value, and has {}", values.len())),
        };
        let is_yes = || match one()?.to_ascii_lowercase().as_str() {
            "yes" => Ok(true),
            "no" => Ok(false),
            _ => Err(anyhow!("it must be yes or no")),
        };
        let all = values.join(" ");
        match name {
            "requirepass" if one()?.is_empty() => {
                (server.password, server.password_file) = self.password_before.clone()
            }
            "requirepass" => (server.password, server.password_file) = (Some(one()?.to_owned()), None),
            "maxmemory" => server.memory_max = parse_size(one()?).map_err(anyhow::Error::msg)?,
            "maxmemory-policy" => server.policy = Some(choice::<Policy>(one()?)?),
            "port" => server.client_port = one()?.parse().context("it must be 0 to 65535")?,
            "unixsocket" => self.socket_path = Some(one()?).filter(|path| !path.is_empty()).map(PathBuf::from),
            "unixsocketperm" => {
                let mode = u32::from_str_radix(one()?, 8).ok().filter(|mode| *mode <= 0o777);
                self.socket_mode = Some(mode.context("it must be 0 to 777")?).filter(|mode| *mode > 0);
            }
            "unixsocketgroup" if !one()?.is_empty() => {
                bail!("the socket gets the server's group: run it with that group")
            }
            "databases" | "cluster-databases" => {
                let count = one()?.parse().ok().filter(|count| (1..=DATABASES).contains(count));
                let count = count.with_context(|| format!("it must be 1 to {DATABASES}"))?;
                self.database_count = if name == "databases" { Some(count) } else { self.database_count };
            }
            "acl-pubsub-default" => {
                self.grants_all_channels = match one()?.to_ascii_lowercase().as_str() {
                    "allchannels" => true,
                    "resetchannels" => false,
                    _ => bail!("it must be allchannels or resetchannels"),
                }
            }
            "bind" => server.bind = Some(self.choose_address(&all)?),
            "protected-mode" => self.is_protected = Some(is_yes()?),
            "dir" => server.dir = Some(one()?.into()),
            "dbfilename" => self.files.snapshot = one()?.into(),
            "appenddirname" => self.files.log_folder = one()?.into(),
            "appendfilename" => self.files.log = one()?.into(),
            "appendonly" => self.files.is_append_only = Some(is_yes()?),
            "appendfsync" => {
                setting_problem(name, one()?).map_or(Ok(()), |problem| Err(anyhow!(problem)))?;
                self.syncs_always = all.eq_ignore_ascii_case("always");
            }
            "save" => {
                let numbers = all.split_ascii_whitespace().map(str::parse).collect::<Result<Vec<u64>, _>>().ok();
                self.saves = Some(!numbers.context("it takes numbers, or \"\"")?.is_empty());
            }
            "cluster-enabled" => server.cluster_mode = is_yes()?,
            "cluster-announce-ip" | "cluster-announce-hostname" | "cluster-announce-client-ipv4"
                if !one()?.is_empty() =>
            {
                server.announce_host = all;
            }
            "cluster-announce-port" | "cluster-announce-client-port" => {
                self.announced_port = Some(one()?.parse().context("it must be 0 to 65535")?).filter(|port| *port > 0);
            }
            "maxclients" => {
                self.connections_max = Some(one()?.parse().ok().filter(|max| *max > 0).context("it must be a number")?)
            }
            "enable-debug-command" => self.debug_command = Some(choice(one()?)?),
            "loglevel" => {
                self.log = match one()?.to_ascii_lowercase().as_str() {
                    "warning" => Some("warn,openraft=error"),
                    "nothing" => Some("error"),
                    _ => None,
                }
            }
            "aclfile" => self.acl_file = Some(one()?).filter(|path| !path.is_empty()).map(PathBuf::from),
            "user" => {
                let is_split = |rule: &String| !rule.starts_with('(') && rule.contains(char::is_whitespace);
                ensure!(!values.iter().any(is_split), "a rule contains a space: give such a password as #SHA256");
                let line = format!("user {all}\n");
                if let Some(problem) = user_line_problem(&line) {
                    bail!(problem);
                }
                self.users.push(line);
            }
            "rename-command" => match values {
                [command, new_name] if new_name.is_empty() => self.deny(command)?,
                _ => bail!("commands cannot be renamed. Deny one to every user with `rename-command NAME \"\"`"),
            },
            DENIED_COMMANDS => self.deny(&all)?,
            "loadmodule" => bail!("modules cannot be loaded. Remove it if the application needs none"),
            "tls-port" if all != "0" => bail!("a standalone server has no TLS. Use a CacheCluster with spec.tls"),
            "rdma-port" if all != "0" => bail!("a standalone server has no RDMA. Use `port`"),
            "import-mode" if is_yes()? => bail!("keys always expire. To bring data, put a dump.rdb into `dir`"),
            "locale-collate" if !["", "C", "POSIX"].contains(&one()?) => {
                bail!("texts are compared byte by byte, as with C")
            }
            "replicaof" if !all.eq_ignore_ascii_case("no one") => {
                bail!("a standalone server cannot be a replica. Use a CacheCluster with `copies` or `follow`")
            }
            "min-replicas-to-write" if all != "0" => {
                bail!("a standalone server has no replicas. Use a CacheCluster with consistency.minInSync")
            }
            "include" => bail!("it takes one file"),
            _ if setting_has_effect(name) == Some(true) => {
                setting_problem(name, &all).map_or(Ok(()), |problem| Err(anyhow!(problem)))?;
                self.live.push((name.to_owned(), all));
            }
            _ => {
                let is_known = setting_has_effect(name).is_some() || ONLY_OF_REDIS.split(' ').any(|it| it == name);
                ensure!(
                    is_known,
                    "neither Redis nor Valkey has this setting. For our own flags, use `standalone --help`"
                );
                // A further value may be a misplaced password or file.
                if !WITH_SEVERAL_VALUES.contains(&name) {
                    one()?;
                }
                self.ignored.insert(name.to_owned());
            }
        }
        Ok(())
    }

    fn deny(&mut self, commands: &str) -> anyhow::Result<()> {
        setting_problem(DENIED_COMMANDS, commands).map_or(Ok(()), |problem| Err(anyhow!(problem)))?;
        self.denied_commands.push(commands.to_owned());
        Ok(())
    }

    /// The server listens at one address, so this picks the one that admits the most clients.
    fn choose_address(&mut self, list: &str) -> anyhow::Result<String> {
        ensure!(!list.contains(".conf"), "a configuration file must precede the flags");
        // A leading dash marks an address as optional.
        let addresses = list.split_ascii_whitespace().map(|address| match address.trim_start_matches('-') {
            "*" => "0.0.0.0",
            "::*" => "::",
            address => address,
        });
        let is_loopback = |address: &str| address.starts_with("127.") || ["::1", "localhost"].contains(&address);
        let rank = |address: &&str| (*address != "0.0.0.0", is_loopback(address), address.contains(':'));
        let chosen = addresses.clone().min_by_key(rank).context("it needs an address")?;
        self.ignored.extend(addresses.filter(|address| *address != chosen).map(|address| format!("bind {address}")));
        Ok(chosen.to_owned())
    }
}

fn choice<T: ValueEnum>(text: &str) -> anyhow::Result<T> {
    let names = T::value_variants().iter().filter_map(|it| Some(it.to_possible_value()?.get_name().to_owned()));
    T::from_str(text, true).map_err(|_| anyhow!("it must be one of {}", names.collect::<Vec<_>>().join(", ")))
}
