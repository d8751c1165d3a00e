//! Connections to the memcached port, for the workloads that use it.

use std::io::{self, BufRead, Write};

use super::Client;
use crate::cluster::Connection;

/// Takes the cached connection, or logs in at any copy. `None` if no copy accepts the client now.
pub fn reuse_or_connect(client: &Client<'_>, cached: &mut Option<Connection>) -> anyhow::Result<Option<Connection>> {
    if cached.is_some() {
        return Ok(cached.take());
    }
    let topology = client.cluster.topology();
    let Some(process) = topology.any_copy() else { return Ok(None) };
    let port = client.cluster.sidecars.as_ref().map_or(process.memcached_port, |sidecars| sidecars.memcached.port);
    let mut connection = client.cluster.connect(port)?;
    let reply = exchange_line(&mut connection, &set("login", &format!("{0} {0}", client.tenant.name)))?;
    Ok((reply == "STORED").then_some(connection))
}

pub fn set(key: &str, value: &str) -> String {
    format!("set {key} 0 0 {}\r\n{value}\r\n", value.len())
}

pub fn exchange_line(connection: &mut Connection, request: &str) -> io::Result<String> {
    connection.stream.get_mut().write_all(request.as_bytes())?;
    let mut line = String::new();
    connection.stream.read_line(&mut line)?;
    line.strip_suffix("\r\n").map(str::to_owned).ok_or(io::ErrorKind::UnexpectedEof.into())
}
