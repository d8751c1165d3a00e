//! The value of `--for`: which RDB version a server loads.

use std::str::FromStr;

use ringmaster_engine::export::RdbVersion;

#[derive(Clone, Copy, Debug)]
pub(super) struct Dialect {
    pub(super) version: RdbVersion,
    pub(super) is_redis: bool,
    pub(super) pads_lengths: bool,
}

impl FromStr for Dialect {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "expected redis-VERSION or valkey-VERSION, 7.0 or later, such as redis-7.2 or valkey-9";
        let text = text.to_ascii_lowercase();
        let (server, release) = text.split_once('-').ok_or(EXPECTED)?;
        let release: Vec<u32> = release.split('.').map(str::parse).collect::<Result<_, _>>().map_err(|_| EXPECTED)?;
        let version = match (server, release.as_slice()) {
            ("redis", [(8..), ..] | [7, (4..), ..]) => RdbVersion::Redis12,
            ("redis", [7, (2..), ..]) | ("valkey", [7 | 8, ..]) => RdbVersion::Redis11,
            ("redis", [7, ..]) => RdbVersion::Redis10,
            ("valkey", [(9..), ..]) => RdbVersion::Valkey80,
            _ => return Err(EXPECTED),
        };
        let pads_lengths = matches!(
            (server, release.as_slice()),
            ("redis", [7, ..] | [8, 0..8, ..]) | ("valkey", [7 | 8, ..] | [9, 0, ..])
        );
        Ok(Self { version, pads_lengths, is_redis: server == "redis" })
    }
}
