//! Repeats ring proposals until the ring shows that they are no longer needed.
//!
//! A proposal may be lost, and a timeout is not an outcome (rule 5). So each one is repeated with exponential backoff
//! while it is needed. Proposals are conditional on versions, so a duplicate has no effect.

use std::time::Duration;

use ringmaster_ring::Command;

use crate::Mono;

/// The first backoff before a command is proposed again. Longer than a commit usually takes.
const PAUSE_FIRST: Duration = Duration::from_millis(25);
const PAUSE_MAX: Duration = Duration::from_millis(200);

#[derive(Debug)]
struct Wanted {
    command: Command,
    again_at: Mono,
    pause: Duration,
}

/// The commands that were proposed and are still needed.
#[derive(Debug, Default)]
pub(crate) struct Proposals {
    wanted: Vec<Wanted>,
}

impl Proposals {
    pub(crate) fn is_empty(&self) -> bool {
        self.wanted.is_empty()
    }

    /// Replaces the set of needed commands, and calls `propose` for each one that is new or due for a retry.
    pub(crate) fn want(&mut self, commands: Vec<Command>, now: Mono, mut propose: impl FnMut(Command)) {
        self.wanted.retain(|wanted| commands.contains(&wanted.command));
        for command in commands {
            match self.wanted.iter_mut().find(|wanted| wanted.command == command) {
                Some(wanted) if now < wanted.again_at => {}
                Some(wanted) => {
                    wanted.pause = (wanted.pause * 2).min(PAUSE_MAX);
                    wanted.again_at = now.plus(wanted.pause);
                    propose(command);
                }
                None => {
                    self.wanted.push(Wanted {
                        command: command.clone(),
                        again_at: now.plus(PAUSE_FIRST),
                        pause: PAUSE_FIRST,
                    });
                    propose(command);
                }
            }
        }
    }
}
