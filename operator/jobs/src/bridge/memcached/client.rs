//! A client for the part of memcached's text protocol that lists and reads items, without affecting their LRU position.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use ringmaster_source::SourceError;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

const TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for a busy LRU crawler, and how often to retry.
const BUSY_TIMEOUT: Duration = Duration::from_secs(300);
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(250);
const LINE_BYTES_MAX: u64 = 4 << 10;
/// memcached's own limits. The key limit also applies to a key's base64 form.
const KEY_BYTES_MAX: usize = 250;
const VALUE_BYTES_MAX: usize = 1 << 30;
const EXCERPT_BYTES: usize = 80;

pub(super) struct Client {
    stream: BufReader<TcpStream>,
    address: String,
    pub(super) peer: SocketAddr,
    /// How many items the server had when we connected.
    pub(super) items: u64,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Item {
    pub(super) value: Vec<u8>,
    pub(super) flags: u32,
    pub(super) ttl_s: Option<u32>,
    /// The item is marked as stale, or a client is recomputing its value.
    is_outdated: bool,
}

impl Client {
    /// `login` is a user and a password, for a server that was started with `-Y`.
    pub(super) async fn connect(address: &str, login: Option<&[Vec<u8>]>) -> Result<Self, SourceError> {
        let open = async {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            Ok((stream.peer_addr()?, BufReader::new(stream)))
        };
        let (peer, stream) = with_timeout(address, open).await?;
        let mut client = Self { stream, address: address.to_owned(), peer, items: 0 };
        // Probe first: a login is sent as a `set`, which a server without authentication would store as an item.
        let mut reply = client.call(b"mn\r\n").await?;
        if let Some(login) = login.filter(|_| reply.starts_with(b"CLIENT_ERROR")).map(|login| login.join(&b' ')) {
            reply = client
                .call(&[format!("set login 0 0 {}\r\n", login.len()).as_bytes(), &login, b"\r\n"].concat())
                .await?;
        }
        match &reply[..] {
            b"MN" | b"STORED" => client.count_items().await?,
            denied if denied.starts_with(b"CLIENT_ERROR") => {
                return Err(SourceError::Denied { address: client.address, why: excerpt(denied), key: "password" });
            }
            other => return Err(client.unexpected(other)),
        }
        Ok(client)
    }

    async fn count_items(&mut self) -> Result<(), SourceError> {
        let mut line = self.call(b"stats\r\n").await?;
        while line.starts_with(b"STAT ") {
            if let Some(count) = line.strip_prefix(b"STAT curr_items ") {
                self.items = String::from_utf8_lossy(count).parse().unwrap_or(0);
            }
            line = self.read_line().await?;
        }
        Ok(())
    }

    /// Starts listing the server's keys. Returns the first one, percent-encoded.
    pub(super) async fn begin_listing(&mut self) -> Result<Option<Vec<u8>>, SourceError> {
        let started = Instant::now();
        let mut scope = "hash";
        loop {
            match self.call(format!("lru_crawler metadump {scope}\r\n").as_bytes()).await? {
                // Older servers can only scan their LRU lists, and so miss items that move during the scan.
                line if line.starts_with(b"BADCLASS") && scope == "hash" => scope = "all",
                line if is_busy(&line) && started.elapsed() < BUSY_TIMEOUT => {
                    tokio::time::sleep(BUSY_RETRY_DELAY).await
                }
                line => return self.parse_key(&line),
            }
        }
    }

    pub(super) async fn next_key(&mut self) -> Result<Option<Vec<u8>>, SourceError> {
        let line = self.read_line().await?;
        self.parse_key(&line)
    }

    fn parse_key(&self, line: &[u8]) -> Result<Option<Vec<u8>>, SourceError> {
        match line.strip_prefix(b"key=") {
            Some(rest) => Ok(rest.split(|byte| *byte == b' ').next().map(<[u8]>::to_vec)),
            None if line == b"END" => Ok(None),
            None => Err(SourceError::Unsuitable {
                address: self.address.clone(),
                why: format!("does not list its keys ({}): it must allow `lru_crawler metadump`", excerpt(line)),
            }),
        }
    }

    /// Returns the subset of `keys` that the server has.
    pub(super) async fn existing_keys(&mut self, keys: &[Vec<u8>]) -> Result<Vec<Vec<u8>>, SourceError> {
        self.request(keys, "u").await?;
        let mut present = Vec::new();
        for key in keys {
            match &self.read_line().await?[..] {
                b"EN" => {}
                [b'H', b'D', ..] | [b'O', b'K', ..] => present.push(key.clone()),
                other => return Err(self.unexpected(other)),
            }
        }
        Ok(present)
    }

    /// Requests the items. The caller must then call [`next_item`](Self::next_item) once per key.
    pub(super) async fn request_items(&mut self, keys: &[Vec<u8>]) -> Result<(), SourceError> {
        self.request(keys, "v f t u").await
    }

    /// `None` if the item is gone or outdated.
    pub(super) async fn next_item(&mut self) -> Result<Option<Item>, SourceError> {
        let line = self.read_line().await?;
        if line == b"EN" {
            return Ok(None);
        }
        let (length, mut item) = parse_header(&line).ok_or_else(|| self.unexpected(&line))?;
        item.value = vec![0; length];
        with_timeout(&self.address, self.stream.read_exact(&mut item.value)).await?;
        match self.read_line().await?.is_empty() {
            true => Ok(Some(item).filter(|item| !item.is_outdated)),
            false => Err(self.unexpected(&line)),
        }
    }

    async fn request(&mut self, keys: &[Vec<u8>], flags: &str) -> Result<(), SourceError> {
        let mut requests = Vec::new();
        for key in keys {
            let name = if is_plain(key) { key.clone() } else { (BASE64_STANDARD.encode(key) + " b").into_bytes() };
            requests.extend([b"mg ", &name[..], b" ", flags.as_bytes(), b"\r\n"].concat());
        }
        with_timeout(&self.address, self.stream.write_all(&requests)).await
    }

    async fn call(&mut self, request: &[u8]) -> Result<Vec<u8>, SourceError> {
        with_timeout(&self.address, self.stream.write_all(request)).await?;
        self.read_line().await
    }

    async fn read_line(&mut self) -> Result<Vec<u8>, SourceError> {
        let mut line = Vec::new();
        with_timeout(&self.address, (&mut self.stream).take(LINE_BYTES_MAX).read_until(b'\n', &mut line)).await?;
        match line.last() {
            Some(b'\n') => Ok(line.trim_ascii_end().to_vec()),
            Some(_) => Err(self.unexpected(&line)),
            None => Err(unreachable(&self.address, &"it closed the connection (TLS and SASL are not supported)")),
        }
    }

    fn unexpected(&self, line: &[u8]) -> SourceError {
        let why = format!("does not answer like memcached 1.6 or newer: {}", excerpt(line));
        SourceError::Unsuitable { address: self.address.clone(), why }
    }
}

pub(super) fn can_request(key: &[u8]) -> bool {
    is_plain(key) || key.len().div_ceil(3) * 4 <= KEY_BYTES_MAX
}

fn is_plain(key: &[u8]) -> bool {
    key.iter().all(|byte| *byte > b' ')
}

fn is_busy(line: &[u8]) -> bool {
    line.starts_with(b"BUSY") || line.starts_with(b"ERROR locked")
}

/// Reads `VA LENGTH fFLAGS tSECONDS`. Returns the length, and the item without its value.
fn parse_header(line: &[u8]) -> Option<(usize, Item)> {
    let mut words = str::from_utf8(line).ok()?.strip_prefix("VA ")?.split_ascii_whitespace();
    let length = words.next()?.parse().ok().filter(|length| *length <= VALUE_BYTES_MAX)?;
    let mut item = Item::default();
    for word in words {
        match word.split_at_checked(1)? {
            ("f", flags) => item.flags = flags.parse().ok()?,
            ("t", seconds) if seconds != "-1" => item.ttl_s = Some(seconds.parse().ok()?),
            ("X" | "Z", _) => item.is_outdated = true,
            _ => {}
        }
    }
    Some((length, item))
}

async fn with_timeout<T>(address: &str, work: impl Future<Output = io::Result<T>>) -> Result<T, SourceError> {
    let done = tokio::time::timeout(TIMEOUT, work).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    done.map_err(|error| unreachable(address, &error))
}

fn unreachable(address: &str, why: &impl ToString) -> SourceError {
    SourceError::Unreachable { address: address.to_owned(), why: why.to_string() }
}

fn excerpt(line: &[u8]) -> String {
    line.get(..EXCERPT_BYTES).unwrap_or(line).escape_ascii().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bridge::server::garbled;

    #[test]
    fn a_garbled_header_is_refused_or_has_a_bounded_length() {
        let header = b"VA 1073741824 f4294967295 t7 W X";
        let item = Item { value: Vec::new(), flags: u32::MAX, ttl_s: Some(7), is_outdated: true };
        assert_eq!(parse_header(header), Some((VALUE_BYTES_MAX, item)));
        assert_eq!(parse_header(b"VA 0 f0 t-1"), Some((0, Item::default())));
        assert_eq!(parse_header(b"VA 1073741825"), None);
        assert!(garbled(header).filter_map(|line| parse_header(&line)).all(|(length, _)| length <= VALUE_BYTES_MAX));
    }
}
