//! Opens one connection: TCP, TLS, and the login.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use redis::{AsyncConnectionConfig, Cmd, RedisConnectionInfo, cmd};
use rustls::pki_types::ServerName;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::{Source, SourceError};

/// The name of our connections in the source's `CLIENT LIST`, which distinguishes them from applications.
pub const CLIENT_NAME: &str = "ringmaster-follow";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);
const KEEPALIVE: Duration = Duration::from_secs(3);
const LINE_BYTES_MAX: u64 = 4 << 10;
const TOO_MANY_CLIENTS: &str = "max number of clients";

pub trait Socket: AsyncRead + AsyncWrite + Send + Sync + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Socket for T {}

/// A connection that has logged in, for callers that speak RESP themselves. It needs a flush after writes.
pub type Stream = Box<dyn Socket>;
/// A RESP2 connection that has logged in. It does not reconnect.
pub type Connection = redis::aio::MultiplexedConnection;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Peer {
    Server,
    Sentinel,
}

impl Source {
    /// Connects to the server at `host:port`.
    pub async fn open(&self, address: &str) -> Result<Stream, SourceError> {
        self.open_to(Peer::Server, address).await
    }

    /// Connects to the server at `host:port`.
    pub async fn connect(&self, address: &str) -> Result<Connection, SourceError> {
        self.connect_to(Peer::Server, address).await
    }

    pub(crate) async fn connect_to(&self, peer: Peer, address: &str) -> Result<Connection, SourceError> {
        let stream = self.open_to(peer, address).await?;
        let config = AsyncConnectionConfig::new().set_response_timeout(Some(REPLY_TIMEOUT));
        let opened =
            Connection::new_with_config(&RedisConnectionInfo::default().set_skip_set_lib_name(), stream, config).await;
        let (connection, driver) = opened.map_err(|error| SourceError::unreachable(address, error))?;
        tokio::spawn(driver);
        Ok(connection)
    }

    async fn open_to(&self, peer: Peer, address: &str) -> Result<Stream, SourceError> {
        let opened = async {
            let tls = self.url.has_tls.then(|| self.secret.tls()).transpose()?;
            let mut stream = self.dial(address, tls).await.map_err(|error| SourceError::unreachable(address, error))?;
            self.log_in(&mut stream, peer, address).await?;
            Ok(stream)
        };
        let hint = if self.url.has_tls { ". If it does not use TLS, write redis://" } else { "" };
        let late = |_| SourceError::unreachable(address, format!("no answer within {CONNECT_TIMEOUT:?}{hint}"));
        tokio::time::timeout(CONNECT_TIMEOUT, opened).await.map_err(late)?
    }

    async fn dial(&self, address: &str, tls: Option<rustls::ClientConfig>) -> io::Result<Stream> {
        let Some(tls) = tls else { return Ok(Box::new(tcp(address).await?)) };
        let connector = TlsConnector::from(Arc::new(tls));
        let error = match connector.connect(server_name(address)?, tcp(address).await?).await {
            Ok(stream) => return Ok(Box::new(stream)),
            Err(error) => error,
        };
        // Clusters and Sentinels announce IP addresses, while their certificates have the name that is in the URL.
        match self.url.hosts.first().filter(|host| *host != address && error.kind() == io::ErrorKind::InvalidData) {
            Some(host) => Ok(Box::new(connector.connect(server_name(host)?, tcp(address).await?).await?)),
            None => Err(error),
        }
    }

    async fn log_in(&self, stream: &mut Stream, peer: Peer, address: &str) -> Result<(), SourceError> {
        let hint = if self.url.has_tls { "" } else { ". If it uses TLS, write rediss://" };
        let broken = |error| SourceError::unreachable(address, format!("{error}{hint}"));
        let key = if peer == Peer::Sentinel { "sentinel-password" } else { "password" };
        let denied = |reply: &str| {
            let why = reply.trim_matches(['-', '.']).to_owned();
            match why.contains(TOO_MANY_CLIENTS) {
                true => SourceError::unreachable(address, format!("{why}. Raise its maxclients")),
                false => SourceError::Denied { address: address.to_owned(), why, key },
            }
        };
        let login = match peer {
            Peer::Server => self.secret.login()?,
            Peer::Sentinel => match self.secret.sentinel_login()? {
                // Sentinels often use their servers' password, and just as often have none.
                None if ask(stream, &cmd("PING")).await.map_err(broken)? != "+PONG" => self.secret.login()?,
                own => own,
            },
        };
        if let Some(login) = login {
            let reply = ask(stream, cmd("AUTH").arg(login)).await.map_err(broken)?;
            if reply != "+OK" {
                return Err(denied(&reply));
            }
        }
        // Managed services may forbid CLIENT.
        match ask(stream, cmd("CLIENT").arg("SETNAME").arg(CLIENT_NAME)).await.map_err(broken)? {
            reply if ["-NOAUTH", "-DENIED", TOO_MANY_CLIENTS].iter().any(|words| reply.contains(words)) => {
                Err(denied(&reply))
            }
            reply if reply.starts_with(['+', '-']) => Ok(()),
            _ => Err(SourceError::unsuitable(address, format!("does not answer like Redis or Valkey{hint}"))),
        }
    }
}

async fn tcp(address: &str) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE))?;
    Ok(stream)
}

fn server_name(address: &str) -> io::Result<ServerName<'static>> {
    ServerName::try_from(host_of(address).to_owned()).map_err(io::Error::other)
}

pub(crate) fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

/// Sends a command whose reply is one line.
async fn ask(stream: &mut Stream, command: &Cmd) -> io::Result<String> {
    stream.write_all(&command.get_packed_command()).await?;
    stream.flush().await?;
    let mut line = Vec::new();
    if BufReader::new(stream.take(LINE_BYTES_MAX)).read_until(b'\n', &mut line).await? == 0 {
        return Err(io::Error::other("it closed the connection"));
    }
    Ok(String::from_utf8_lossy(line.trim_ascii_end()).into_owned())
}
