//! Runs `kubectl port-forward` to one port of a pod, until the `Forward` is dropped.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, bail};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::{Child, Command};

/// How long kubectl may take to reach the pod.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone)]
pub struct Kubectl {
    flags: Vec<String>,
}

#[derive(Debug)]
pub struct Forward {
    /// The port on 127.0.0.1.
    pub port: u16,
    /// Killed when this is dropped.
    process: Child,
}

impl Kubectl {
    pub fn with_flags(flags: Vec<String>) -> Self {
        Self { flags }
    }

    pub async fn forward(&self, namespace: &str, pod: &str, port: u16) -> anyhow::Result<Forward> {
        let mut process = Command::new("kubectl")
            .args(["port-forward", "--namespace", namespace, &format!("pod/{pod}"), &format!(":{port}")])
            .args(&self.flags)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("cannot start kubectl for port forwarding")?;
        let (output, mut errors) = process.stdout.take().zip(process.stderr.take()).context("kubectl has no output")?;
        let mut lines = BufReader::new(output).lines();
        let started = async {
            let Some(line) = lines.next_line().await? else {
                let mut why = String::new();
                errors.read_to_string(&mut why).await?;
                bail!("kubectl cannot forward to {pod}: {}", why.trim());
            };
            local_port(&line).with_context(|| format!("kubectl cannot forward to {pod}: {line}"))
        };
        let started = tokio::time::timeout(CONNECT_TIMEOUT, started).await;
        let port = started.with_context(|| format!("kubectl cannot reach {pod}"))??;
        // kubectl prints lines for each connection, and would exit if its output were closed, or block if it were full.
        tokio::spawn(async move { while let Ok(Some(_)) = lines.next_line().await {} });
        tokio::spawn(async move { tokio::io::copy(&mut errors, &mut tokio::io::sink()).await });
        Ok(Forward { port, process })
    }
}

impl Forward {
    /// kubectl exits when it loses its connection to the pod.
    pub fn is_open(&mut self) -> bool {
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
