//! The server's startup configuration.

use super::limits::ClientLimits;

/// How clients are served.
#[derive(Clone, Debug)]
pub struct ServeConfig {
    /// The address to listen on.
    pub bind: String,
    /// 0 lets the system choose: see [`ServeHandle::port`].
    pub client_port: u16,
    /// The proxy port, at which the whole cluster looks like one server, whether or not the client port uses cluster
    /// mode.
    pub proxy_port: ProxyPort,
    /// The port for clients that connected through a stable address that is assigned to no member: see `redirect_loop`.
    pub guest_port: Option<u16>,
    /// The ports for memcached and HTTP clients.
    pub memcached_port: ProtocolPort,
    pub http_api_port: ProtocolPort,
    /// How long memcached and HTTP requests wait for a reply before they get an error. memcached clients usually time
    /// out after a second, and then avoid the server for a long time.
    pub memcached_timeout_ms: u64,
    pub http_timeout_ms: u64,
    pub sentinel: Option<SentinelConfig>,
    pub threads: usize,
    /// Whether clients see Redis Cluster.
    pub cluster_mode: bool,
    /// The initial client limits. CONFIG SET can change them.
    pub limits: ClientLimits,
    /// A client's requests are paused while this many bytes of its replies are unsent.
    pub reply_backlog_bytes_max: usize,
    /// How long a script may run before waiting requests get `BUSY` and SCRIPT KILL can stop it. 0 means never.
    pub busy_reply_threshold_ms: u64,
    /// The memory limit for one script.
    pub script_memory_bytes_max: usize,
    /// A client that reads none of its pending output for this long is closed.
    pub write_stall_ms_max: u64,
    /// Who may use DEBUG.
    pub debug_command: DebugCommand,
    /// Names and values as for CONFIG SET, which apply from the start.
    pub settings: Vec<(String, String)>,
    /// Whether this is a standalone server, whose clients may change what a cluster's resource decides.
    pub is_standalone: bool,
    /// With it, a `client_port` of 0 means that no port is open.
    pub unix_socket: Option<UnixSocket>,
    /// For tests: each connection that has a sidecar is moved after this many requests, and whenever it is idle.
    pub moves_after_requests: Option<u64>,
}

/// A Unix socket for RESP clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnixSocket {
    pub path: std::path::PathBuf,
    /// Its permissions. Without them, the umask decides.
    pub mode: Option<u32>,
}

impl Default for ServeConfig {
    fn default() -> Self {
        Self {
            bind: "127.0.0.1".into(),
            client_port: 6379,
            proxy_port: ProxyPort::None,
            guest_port: None,
            memcached_port: ProtocolPort::None,
            http_api_port: ProtocolPort::None,
            memcached_timeout_ms: 800,
            http_timeout_ms: 3_000,
            sentinel: None,
            threads: 1,
            cluster_mode: true,
            limits: ClientLimits::default(),
            reply_backlog_bytes_max: 1 << 20,
            busy_reply_threshold_ms: 5_000,
            script_memory_bytes_max: 256 << 20,
            write_stall_ms_max: 60_000,
            debug_command: DebugCommand::No,
            settings: Vec::new(),
            is_standalone: false,
            unix_socket: None,
            moves_after_requests: None,
        }
    }
}

/// The settings that are advertised to Sentinel clients.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
#[group(requires_all = ["sentinel-name", "sentinel-announce"])]
pub struct SentinelConfig {
    /// Answer Sentinel clients that ask for the primary with this name.
    #[arg(
        long = "sentinel-name",
        id = "sentinel-name",
        env = "RINGMASTER_SENTINEL_NAME",
        value_name = "NAME",
        required = false
    )]
    pub name: String,
    /// The port for Sentinel clients. It needs no password, and gives no access to data.
    #[arg(
        long = "sentinel-port",
        id = "sentinel-port",
        env = "RINGMASTER_SENTINEL_PORT",
        value_name = "PORT",
        default_value_t = 26_379
    )]
    pub port: u16,
    /// The address that Sentinel clients are sent to. In cluster mode it must lead to the proxy port.
    #[arg(
        long = "sentinel-announce",
        id = "sentinel-announce",
        env = "RINGMASTER_SENTINEL_ANNOUNCE",
        value_name = "HOST:PORT"
    )]
    #[arg(required = false, value_parser = parse_address)]
    pub announce: (String, u16),
}

/// Sentinel reports an IPv6 address without brackets.
fn parse_address(text: &str) -> Result<(String, u16), &'static str> {
    let parts =
        text.rsplit_once(':').and_then(|(host, port)| Some((host.trim_matches(['[', ']']), port.parse().ok()?)));
    let (host, port) = parts.filter(|(host, port)| !host.is_empty() && *port != 0).ok_or("expected HOST:PORT")?;
    Ok((host.to_owned(), port))
}

/// Whether the proxy port is open, and its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProxyPort {
    None,
    /// The default, which was not explicitly requested: skipped if the port is already in use.
    IfFree(u16),
    /// 0 lets the system choose: see [`ServeHandle::proxy_port`].
    At(u16),
}

/// Whether the port for memcached or HTTP is open, and its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProtocolPort {
    None,
    /// Open only while the ring has a bucket.
    ForBuckets(u16),
    /// Always open. 0 lets the system choose.
    At(u16),
}

/// Who may use DEBUG.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum DebugCommand {
    No,
    /// Clients that connect from this machine.
    Local,
    Yes,
}

impl DebugCommand {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::No => "no",
            Self::Local => "local",
            Self::Yes => "yes",
        }
    }
}
