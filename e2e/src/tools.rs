//! Runs command-line tools (kubectl, helm, the scripts of `e2e/cluster`), and polls for their effects.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use tokio::process::Command;
use tokio::time::timeout;

/// The timeout of every command. The slowest is a client that writes during a whole rolling update, which has a shorter
/// timeout of its own.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(900);

/// The path of `kubectl ringmaster`.
pub fn plugin() -> Result<String> {
    Ok(format!("{}/ringmaster", std::env::var("E2E_PROGRAMS").context("E2E_PROGRAMS")?))
}

/// Runs a command and returns its standard output. If it fails, the error contains all its output.
pub async fn run(program: impl AsRef<std::ffi::OsStr>, arguments: &[&str]) -> Result<String> {
    run_with_input(program, arguments, "").await
}

/// Like [`run`], with `input` on the command's standard input.
pub async fn run_with_input(program: impl AsRef<std::ffi::OsStr>, arguments: &[&str], input: &str) -> Result<String> {
    let (code, out, err) = try_run(&program, arguments, input).await?;
    if code != 0 {
        bail!("{} {} ended with {code}:\n{err}{out}", program.as_ref().to_string_lossy(), arguments.join(" "));
    }
    Ok(out)
}

/// Runs a command that may fail. Returns its exit code, standard output and standard error.
pub async fn try_run(
    program: impl AsRef<std::ffi::OsStr>,
    arguments: &[&str],
    input: &str,
) -> Result<(i32, String, String)> {
    use std::process::Stdio;
    use tokio::io::AsyncWriteExt;
    let name = program.as_ref().to_string_lossy().into_owned();
    let mut child = Command::new(program.as_ref())
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .with_context(|| format!("{name} cannot be started"))?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(input.as_bytes()).await.ok();
    }
    let exited = timeout(COMMAND_TIMEOUT, child.wait_with_output()).await;
    let output = exited.with_context(|| format!("{name} {} does not end", arguments.join(" ")))??;
    Ok((
        output.status.code().unwrap_or(-1),
        String::from_utf8_lossy(&output.stdout).into_owned(),
        String::from_utf8_lossy(&output.stderr).into_owned(),
    ))
}

pub async fn kubectl(arguments: &[&str]) -> Result<String> {
    run("kubectl", arguments).await
}

/// Runs `e2e/cluster/node`, which acts on whole nodes. Works only on clusters that `e2e/cluster` created.
pub async fn node_tool(root: &Path, arguments: &[&str]) -> Result<String> {
    run(root.join("e2e/cluster/node"), arguments).await
}

/// Polls until `poll` returns a value. `Ok(Err(reason))` means "not yet", and the timeout error contains the last
/// reason.
pub async fn wait_for<T, F>(what: &str, timeout: Duration, mut poll: impl FnMut() -> F) -> Result<T>
where
    F: Future<Output = Result<std::result::Result<T, String>>>,
{
    let started = Instant::now();
    let mut last_printed = Instant::now();
    loop {
        let reason = match poll().await {
            Ok(Ok(found)) => return Ok(found),
            Ok(Err(reason)) => reason,
            // The API server may be briefly unavailable, so errors are retried too.
            Err(error) => format!("{error:#}"),
        };
        if started.elapsed() > timeout {
            bail!("waited {} s for {what}, but: {reason}", timeout.as_secs());
        }
        if last_printed.elapsed() > Duration::from_secs(15) {
            last_printed = Instant::now();
            eprintln!("    waiting for {what} since {} s: {reason}", started.elapsed().as_secs());
        }
        tokio::time::sleep(Duration::from_millis(400)).await;
    }
}
