//! The thread that keeps the search indexes up to date, and runs long searches.

use std::sync::{Arc, Weak};
use std::task::{Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use ringmaster_cluster::control::Control;
use ringmaster_engine::{NextStep, UnixMs};
use ringmaster_runtime::env::{RealEnv, wall_now_ms};

/// While clients write, the thread takes their keys in batches, so that no write has to wake it.
const INTERVAL: Duration = Duration::from_millis(1);

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

pub(crate) fn start(control: &Arc<Control<RealEnv>>) -> std::io::Result<()> {
    let weak = Arc::downgrade(control);
    let thread = thread::Builder::new().name("indexer".into()).spawn(move || run(&weak))?;
    control.driver().engine().indexes.set_waker(Waker::from(Arc::new(Unpark(thread.thread().clone()))));
    Ok(())
}

fn run(control: &Weak<Control<RealEnv>>) {
    while let Some(next) = control.upgrade().map(|it| it.driver().engine().index_step(UnixMs(wall_now_ms()))) {
        match next {
            NextStep::Now => {}
            NextStep::Soon => thread::park_timeout(INTERVAL),
            NextStep::WhenWoken => thread::park(),
        }
    }
}
