//! The URL of a source: the server from which a cluster migrates its data.

use std::net::Ipv6Addr;
use std::str::FromStr;

/// `SCHEME://HOST[:PORT][,HOST[:PORT]…][/NAME]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceUrl {
    pub kind: SourceKind,
    pub has_tls: bool,
    /// Each as `host:port`.
    pub hosts: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SourceKind {
    /// A Redis or Valkey server, or some servers of a cluster.
    Redis,
    /// Sentinels, and the name under which they know the primary.
    Sentinel(String),
    Memcached,
}

/// Why a source URL is invalid. No message quotes the URL, since it may contain a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadSourceUrl {
    #[error("the URL must begin with redis://, rediss://, redis+sentinel://, rediss+sentinel:// or memcached://")]
    Scheme,
    #[error(
        "the URL must not contain a user, a password or options: put credentials into the Secret that follow.secretName or restoreFrom.secretName names"
    )]
    Credentials,
    #[error("the URL needs HOST or HOST:PORT, with an IPv6 address in brackets")]
    Host,
    #[error("a Sentinel URL ends with the name of the primary, as in redis+sentinel://old:26379/mymaster")]
    Name,
    #[error("the URL must not name a database: all databases are copied")]
    Database,
}

impl FromStr for SourceUrl {
    type Err = BadSourceUrl;

    fn from_str(url: &str) -> Result<Self, BadSourceUrl> {
        let (scheme, rest) = url.trim().split_once("://").ok_or(BadSourceUrl::Scheme)?;
        let (hosts, path) = rest.split_once('/').unwrap_or((rest, ""));
        let path = path.trim_end_matches('/');
        let scheme = scheme.to_ascii_lowercase().replace("valkey", "redis").replace('-', "+");
        let (kind, port) = match scheme.as_str() {
            "redis" | "rediss" => (SourceKind::Redis, 6379),
            "redis+sentinel" | "rediss+sentinel" => (SourceKind::Sentinel(path.to_owned()), 26379),
            "memcached" => (SourceKind::Memcached, 11211),
            _ => return Err(BadSourceUrl::Scheme),
        };
        match kind {
            _ if rest.contains(['@', '?']) => return Err(BadSourceUrl::Credentials),
            SourceKind::Sentinel(_) if path.is_empty() || path.contains('/') => return Err(BadSourceUrl::Name),
            SourceKind::Redis | SourceKind::Memcached if !matches!(path, "" | "0") => {
                return Err(BadSourceUrl::Database);
            }
            _ => {}
        }
        let hosts = hosts.split(',').map(|host| with_port(host.trim(), port)).collect::<Option<_>>();
        Ok(Self { kind, has_tls: scheme.starts_with("rediss"), hosts: hosts.ok_or(BadSourceUrl::Host)? })
    }
}

fn with_port(address: &str, default: u16) -> Option<String> {
    let (host, port) = match address.rsplit_once(':').filter(|_| !address.ends_with(']')) {
        Some((host, port)) => (host, port.parse().ok().filter(|port| *port != 0)?),
        None => (address, default),
    };
    let is_valid = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(ip) => ip.parse::<Ipv6Addr>().is_ok(),
        None => !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c)),
    };
    is_valid.then(|| format!("{host}:{port}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_usual_spellings_are_accepted() {
        let parse = |url: &str| url.parse::<SourceUrl>().unwrap();
        for url in ["redis://old", " Valkey://old:6379/\n", "redis://old/0"] {
            assert_eq!(
                parse(url),
                SourceUrl { kind: SourceKind::Redis, has_tls: false, hosts: vec!["old:6379".into()] }
            );
        }
        let url = parse("rediss-sentinel://a, [::1],[::2]:5/mymaster");
        assert_eq!((url.kind, url.has_tls), (SourceKind::Sentinel("mymaster".into()), true));
        assert_eq!(url.hosts, ["a:26379", "[::1]:26379", "[::2]:5"]);
    }

    #[test]
    fn a_wrong_url_is_refused_with_its_cause() {
        for (url, cause) in [
            ("old:6379", BadSourceUrl::Scheme),
            ("redis://:se/cret@old", BadSourceUrl::Credentials),
            ("redis://::1", BadSourceUrl::Host),
            ("redis://old:99999", BadSourceUrl::Host),
            ("redis://old/3", BadSourceUrl::Database),
            ("redis+sentinel://old", BadSourceUrl::Name),
        ] {
            assert_eq!(url.parse::<SourceUrl>(), Err(cause), "{url}");
        }
    }
}
