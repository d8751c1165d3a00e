//! The threads of a member that have a runtime of their own, and end together.

pub mod idle;

use std::future::Future;
use std::io;
use std::thread::JoinHandle;

use tokio::runtime::Runtime;
use tokio::sync::watch;

#[derive(Debug)]
pub struct Threads {
    /// They end when it is dropped.
    running: watch::Sender<()>,
    handles: Vec<JoinHandle<()>>,
}

impl Default for Threads {
    fn default() -> Self {
        Self { running: watch::Sender::new(()), handles: Vec::new() }
    }
}

impl Threads {
    /// Runs what `begin` returns on a new thread, with every task that comes of it.
    ///
    /// # Errors
    /// The system gives no thread.
    pub fn run<F: Future<Output = ()>>(
        &mut self,
        name: &str,
        runtime: Runtime,
        begin: impl FnOnce() -> F + Send + 'static,
    ) -> io::Result<()> {
        let mut running = self.running.subscribe();
        let handle = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    biased;
                    _ = running.changed() => {}
                    () = async { begin().await } => {}
                }
            });
        })?;
        self.handles.push(handle);
        Ok(())
    }

    /// Ends them. Work that was given to a thread for blocking work is done first.
    pub fn end(self) {
        let Self { running, handles } = self;
        drop(running);
        for handle in handles {
            if handle.join().is_err() {
                tracing::error!("a thread panicked");
            }
        }
    }
}
