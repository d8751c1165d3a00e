//! `ringmaster-node health`: a health check for images that have no shell and no other client.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Parser;

const TIMEOUT: Duration = Duration::from_secs(5);

/// Exits with status 0 if the server on this host is ready for clients, and otherwise with 1.
#[derive(Debug, Parser)]
#[command(name = "ringmaster-node health", bin_name = "ringmaster-node health")]
pub(crate) struct Health {
    /// The server's port for health checks.
    #[arg(long, env = "RINGMASTER_HTTP_PORT", default_value_t = crate::options::HTTP_PORT)]
    http_port: u16,
}

impl Health {
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        let response = self.get().with_context(|| format!("no server answers at --http-port {}", self.http_port))?;
        let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
        ensure!(head.split(' ').nth(1) == Some("200"), "{}", body.lines().next().unwrap_or("not ready"));
        Ok(())
    }

    fn get(&self) -> std::io::Result<String> {
        let mut stream = TcpStream::connect_timeout(&(Ipv4Addr::LOCALHOST, self.http_port).into(), TIMEOUT)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(b"GET /readyz HTTP/1.0\r\n\r\n")?;
        std::io::read_to_string(stream.take(4 << 10))
    }
}
