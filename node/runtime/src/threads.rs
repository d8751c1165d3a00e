//! A group of threads that each have their own tokio runtime and are stopped together.

pub mod idle;

use std::future::Future;
use std::io;
use std::thread::JoinHandle;

use tokio::runtime::Runtime;
use tokio::sync::watch;

#[derive(Debug)]
pub struct Threads {
    /// The threads exit when this is dropped.
    running: watch::Sender<()>,
    handles: Vec<JoinHandle<()>>,
}

impl Default for Threads {
    fn default() -> Self {
        Self { running: watch::Sender::new(()), handles: Vec::new() }
    }
}

impl Threads {
    /// Runs the future that `begin` returns on a new thread, along with every task that it spawns.
    ///
    /// # Errors
    /// The thread cannot be spawned.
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

    /// Stops and joins the threads. Work already passed to `spawn_blocking` finishes first.
    pub fn stop(self) {
        let Self { running, handles } = self;
        drop(running);
        for handle in handles {
            if handle.join().is_err() {
                tracing::error!("a thread panicked");
            }
        }
    }
}
