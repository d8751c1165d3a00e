//! Repeats ring proposals until the ring shows that they are no longer needed.
//!
//! A proposal may be lost, and a timeout is not an outcome (rule 5). So each one is repeated with exponential backoff
//! while it is needed. Proposals are conditional on versions, so a duplicate has no effect.

use std::time::Duration;

use ringmaster_ring::Command;

use crate::Mono;

/// The first backoff before a command is proposed again. Longer than a commit usually takes.
const BACKOFF_FIRST: Duration = Duration::from_millis(25);
const BACKOFF_MAX: Duration = Duration::from_millis(200);

#[derive(Debug)]
struct Proposal {
    command: Command,
    retry_at: Mono,
    backoff: Duration,
}

/// The commands that were proposed and are still needed.
#[derive(Debug, Default)]
pub(crate) struct Proposals {
    pending: Vec<Proposal>,
}

impl Proposals {
    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Replaces the set of needed commands, and calls `propose` for each one that is new or due for a retry.
    pub(crate) fn update(&mut self, commands: Vec<Command>, now: Mono, mut propose: impl FnMut(Command)) {
        self.pending.retain(|pending| commands.contains(&pending.command));
        for command in commands {
            match self.pending.iter_mut().find(|pending| pending.command == command) {
                Some(pending) if now < pending.retry_at => {}
                Some(pending) => {
                    pending.backoff = (pending.backoff * 2).min(BACKOFF_MAX);
                    pending.retry_at = now.plus(pending.backoff);
                    propose(command);
                }
                None => {
                    self.pending.push(Proposal {
                        command: command.clone(),
                        retry_at: now.plus(BACKOFF_FIRST),
                        backoff: BACKOFF_FIRST,
                    });
                    propose(command);
                }
            }
        }
    }
}
