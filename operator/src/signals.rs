//! Waits for a request to stop. Each function installs its handlers before it returns, so no later signal is missed.

use std::io;

#[cfg(unix)]
use tokio::signal::unix::{SignalKind, signal};

/// Resolves on Ctrl-C or SIGTERM.
#[cfg(unix)]
pub(crate) fn termination() -> io::Result<impl Future<Output = ()>> {
    any_of(vec![SignalKind::interrupt(), SignalKind::terminate()])
}

/// Like [`termination`], but also resolves when the terminal closes.
#[cfg(unix)]
pub(crate) fn interruption() -> io::Result<impl Future<Output = ()>> {
    any_of(vec![SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()])
}

#[cfg(unix)]
fn any_of(kinds: Vec<SignalKind>) -> io::Result<impl Future<Output = ()>> {
    let mut signals = kinds.into_iter().map(signal).collect::<Result<Vec<_>, _>>()?;
    Ok(async move { drop(futures::future::select_all(signals.iter_mut().map(|it| Box::pin(it.recv()))).await) })
}

/// Resolves on Ctrl-C, or when the console closes.
#[cfg(windows)]
pub(crate) fn termination() -> io::Result<impl Future<Output = ()>> {
    let (mut interrupt, mut close) = (tokio::signal::windows::ctrl_c()?, tokio::signal::windows::ctrl_close()?);
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = close.recv() => {}
        }
    })
}

#[cfg(windows)]
pub(crate) use termination as interruption;
