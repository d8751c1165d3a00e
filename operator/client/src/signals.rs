//! Waits for a request to stop. Each function installs its handlers before it returns, so no later signal is missed.

use std::io;

#[cfg(unix)]
use tokio::signal::unix::{SignalKind, signal};

/// Resolves on Ctrl-C or SIGTERM.
#[cfg(unix)]
pub fn termination() -> io::Result<impl Future<Output = ()>> {
    any_of(vec![SignalKind::interrupt(), SignalKind::terminate()])
}

/// Like [`termination`], but also resolves when the terminal closes.
#[cfg(unix)]
pub fn interruption() -> io::Result<impl Future<Output = ()>> {
    any_of(vec![SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()])
}

#[cfg(unix)]
fn any_of(kinds: Vec<SignalKind>) -> io::Result<impl Future<Output = ()>> {
    let mut signals = kinds.into_iter().map(signal).collect::<Result<Vec<_>, _>>()?;
    Ok(async move { drop(futures::future::select_all(signals.iter_mut().map(|it| Box::pin(it.recv()))).await) })
}

/// Resolves on Ctrl-C, or when the console closes.
#[cfg(windows)]
pub fn termination() -> io::Result<impl Future<Output = ()>> {
    let mut interrupt = tokio::signal::windows::ctrl_c()?;
    let mut close = tokio::signal::windows::ctrl_close()?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = close.recv() => {}
        }
    })
}

#[cfg(windows)]
pub use termination as interruption;

/// Arranges for this process to be killed when its parent exits. Returns false if the parent has already exited.
#[cfg(target_os = "linux")]
pub fn bind_to_parent() -> bool {
    use rustix::process::{Signal, getppid, set_parent_process_death_signal};
    let bound = set_parent_process_death_signal(Some(Signal::KILL));
    let is_orphan = getppid().is_none_or(|parent| parent.is_init());
    bound.is_ok() && (!is_orphan || std::process::id() == 1)
}
