//! Requests, and how to tell from a reply whether its request was executed.

use std::fmt;

use anyhow::bail;
use ringmaster_differential::reply::Reply;
use ringmaster_differential::target::{Command, transaction};

use crate::history::{short_list, short_reply, short_value};

/// The errors that promise that the request had no effect.
const REFUSALS: [&str; 8] =
    ["MOVED", "CLUSTERDOWN", "READONLY", "LOADING", "MASTERDOWN", "UNBLOCKED", "EXECABORT", "OOM"];

#[derive(Clone, Debug)]
pub enum Request {
    Single(Command),
    Transaction(Vec<Command>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The server executed the request. The reply may be an error about its arguments or data.
    Executed(Reply),
    /// The request had no effect.
    Refused,
    /// The request may have taken effect.
    InDoubt,
}

/// A command whose arguments contain no space.
pub fn words(line: &str) -> Command {
    line.split(' ').map(Vec::from).collect()
}

/// A request of one command, formatted like `format!`.
macro_rules! request {
    ($($line:tt)*) => { $crate::request::Request::Single($crate::request::words(&format!($($line)*))) };
}
pub(crate) use request;

/// `EVAL` or `EVAL_RO` with a script that runs one command, and declares these keys.
pub fn in_script(eval: &str, keys: &[&[u8]], command: &Command) -> Command {
    let head = [eval.into(), "return redis.pcall(unpack(ARGV))".into(), keys.len().to_string().into()];
    head.into_iter().chain(keys.iter().map(|key| key.to_vec())).chain(command.iter().cloned()).collect()
}

impl Request {
    pub fn commands(&self) -> &[Command] {
        match self {
            Self::Single(command) => std::slice::from_ref(command),
            Self::Transaction(commands) => commands,
        }
    }

    /// The commands as they are sent. Each gets one reply.
    pub fn framed(&self) -> Vec<Command> {
        match self {
            Self::Single(command) => vec![command.clone()],
            Self::Transaction(commands) => transaction(commands),
        }
    }

    /// Interprets the last of the request's replies.
    pub fn outcome(&self, reply: Reply) -> Outcome {
        let is_aborted = matches!(self, Self::Transaction(_)) && reply.is_null();
        if reply.is_error("TRYAGAIN") {
            if reply.text().ends_with(b"was not executed") { Outcome::Refused } else { Outcome::InDoubt }
        } else if is_aborted || REFUSALS.iter().any(|code| reply.is_error(code)) {
            Outcome::Refused
        } else {
            Outcome::Executed(reply)
        }
    }
}

impl Outcome {
    /// The reply to a well-formed request, if the server executed it. An error reply is a finding.
    pub fn reply(&self) -> anyhow::Result<Option<&Reply>> {
        match self {
            Self::Executed(Reply::Error(error)) => bail!("unexpected error: {error}"),
            Self::Executed(reply) => Ok(Some(reply)),
            Self::Refused | Self::InDoubt => Ok(None),
        }
    }

    pub fn is_acknowledged(&self) -> anyhow::Result<bool> {
        Ok(self.reply()?.is_some())
    }
}

/// The number at the beginning of a value. `None` for a missing key.
pub fn number(reply: &Reply) -> anyhow::Result<Option<usize>> {
    let digits: String = reply.text().iter().copied().map(char::from).take_while(char::is_ascii_digit).collect();
    match digits.parse() {
        Ok(number) => Ok(Some(number)),
        Err(_) if reply.is_null() => Ok(None),
        Err(_) => bail!("no client wrote {}", short_reply(reply)),
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = short_list(self.commands(), "; ", |command| short_list(command, " ", |word| short_value(word)));
        match self {
            Self::Single(_) => f.write_str(&text),
            Self::Transaction(_) => write!(f, "MULTI; {text}; EXEC"),
        }
    }
}
