//! Shows the progress of a pass on standard error: as one updating line on a terminal, otherwise as log lines.

use std::io::{IsTerminal, stderr};
use std::time::{Duration, Instant};

use ringmaster_plan::backups::size;

const TERMINAL_INTERVAL: Duration = Duration::from_millis(200);
const LOG_INTERVAL: Duration = Duration::from_secs(5);
const CLEAR_LINE: &str = "\r\x1b[K";

pub(super) struct Progress {
    pub(super) percent: usize,
    pub(super) keys: u64,
    pub(super) bytes: u64,
    verb: &'static str,
    is_terminal: bool,
    shown_at: Instant,
}

impl Progress {
    pub(super) fn new(verb: &'static str) -> Self {
        Self { percent: 0, keys: 0, bytes: 0, verb, is_terminal: stderr().is_terminal(), shown_at: Instant::now() }
    }

    /// `pending_bytes` is how much of the current part has arrived.
    pub(super) fn show(&mut self, pending_bytes: u64) {
        let (interval, start, end) =
            if self.is_terminal { (TERMINAL_INTERVAL, CLEAR_LINE, "") } else { (LOG_INTERVAL, "", "\n") };
        if self.shown_at.elapsed() >= interval {
            self.shown_at = Instant::now();
            let bytes = self.bytes + pending_bytes;
            let bytes = if bytes == 0 { String::new() } else { format!(", {}", size(bytes)) };
            eprint!("{start}{}: {}% of slots, {} keys{bytes}{end}", self.verb, self.percent, self.keys);
        }
    }

    /// Clears the progress line, so that another message can be printed.
    pub(super) fn clear(&self) {
        if self.is_terminal {
            eprint!("{CLEAR_LINE}");
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.clear();
    }
}
