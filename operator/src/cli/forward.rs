//! Runs `kubectl port-forward` to one port of a pod, until the `Forward` is dropped.

use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

/// How long kubectl may take to reach the pod.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub(super) struct Forward {
    /// The port on 127.0.0.1.
    pub(super) port: u16,
    /// Killed when this is dropped.
    process: Child,
}

impl Forward {
    pub(super) async fn to(namespace: &str, pod: &str, port: u16) -> anyhow::Result<Self> {
        let mut process = Command::new("kubectl")
            .args(["port-forward", "--namespace", namespace, &format!("pod/{pod}"), &format!(":{port}")])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("cannot start kubectl for port forwarding")?;
        let output = process.stdout.take().context("kubectl has no output")?;
        let mut lines = BufReader::new(output).lines();
        let first = tokio::time::timeout(CONNECT_TIMEOUT, lines.next_line()).await;
        let first = first.with_context(|| format!("kubectl cannot reach {pod}"))??;
        let port = first.as_deref().and_then(local_port).with_context(|| format!("kubectl cannot forward to {pod}"))?;
        // kubectl prints a line per connection, and would exit if its output were closed, or block if it were full.
        tokio::spawn(async move { while let Ok(Some(_)) = lines.next_line().await {} });
        Ok(Self { port, process })
    }

    /// kubectl exits when it loses its connection to the pod.
    pub(super) fn is_open(&mut self) -> bool {
        matches!(self.process.try_wait(), Ok(None))
    }
}

/// Parses a line such as `Forwarding from 127.0.0.1:41031 -> 6379`.
fn local_port(line: &str) -> Option<u16> {
    line.strip_prefix("Forwarding from ")?.split(" -> ").next()?.rsplit(':').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_is_parsed_from_the_output_of_kubectl() {
        assert_eq!(local_port("Forwarding from 127.0.0.1:41031 -> 6379"), Some(41_031));
        assert_eq!(local_port("Forwarding from [::1]:41031 -> 6379"), Some(41_031));
        assert_eq!(local_port("error: unable to forward port because pod is not running"), None);
    }
}
