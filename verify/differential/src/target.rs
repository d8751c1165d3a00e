//! Test steps, the [`Target`] trait that performs them, and its implementation for a single server.

use std::collections::BTreeSet;
use std::io::{BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context;
use ringmaster_engine::Protocol;

use crate::reply::Reply;

/// A server that sends nothing for this long has failed.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a blocking command may take to show up as blocked or finished.
const BLOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// A command's arguments, its name first.
pub type Command = Vec<Vec<u8>>;

/// One unit of a test sequence.
#[derive(Clone, Debug)]
pub enum Step {
    One(Command),
    /// Commands between MULTI and EXEC.
    Transaction(Vec<Command>),
    /// A transaction after WATCH. A second connection may send `concurrent` between the two.
    Watched {
        keys: Vec<Vec<u8>>,
        concurrent: Option<Command>,
        commands: Vec<Command>,
    },
    /// A blocking command, and the command that a second connection sends to wake it.
    Blocking {
        command: Command,
        waker: Command,
    },
    /// One connection subscribes, a second one sends the `concurrent` commands, and the first unsubscribes from
    /// everything.
    PubSub {
        subscriptions: Vec<Command>,
        concurrent: Vec<Command>,
    },
}

impl Step {
    pub fn commands(&self) -> Vec<&Command> {
        match self {
            Self::One(command) => vec![command],
            Self::Transaction(commands) => commands.iter().collect(),
            Self::Watched { concurrent, commands, .. } => concurrent.iter().chain(commands).collect(),
            Self::Blocking { command, waker } => vec![command, waker],
            Self::PubSub { subscriptions, concurrent } => subscriptions.iter().chain(concurrent).collect(),
        }
    }
}

/// The replies to a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StepResult {
    One(Reply),
    /// The replies other than OK and QUEUED before EXEC, and EXEC's reply.
    Transaction {
        refused: Vec<Reply>,
        exec: Reply,
    },
    Watched {
        concurrent: Option<Reply>,
        exec: Reply,
    },
    Blocking {
        command: Reply,
        waker: Reply,
    },
    /// The replies to the subscriptions and to the concurrent commands, the messages, and the replies to unsubscribing.
    PubSub {
        subscribed: Vec<Reply>,
        concurrent: Vec<Reply>,
        messages: Vec<Reply>,
        unsubscribed: Vec<Reply>,
    },
}

pub trait Target {
    /// Runs the steps, and returns their results in order.
    fn perform(&mut self, steps: &[Step]) -> anyhow::Result<Vec<StepResult>>;

    /// Runs single commands, and returns one reply for each.
    fn call_all(&mut self, commands: &[Command]) -> anyhow::Result<Vec<Reply>> {
        let steps: Vec<Step> = commands.iter().cloned().map(Step::One).collect();
        let replies = self.perform(&steps)?.into_iter().map(|result| match result {
            StepResult::One(reply) => Ok(reply),
            other => anyhow::bail!("a command became {other:?}"),
        });
        replies.collect()
    }
}

/// Where a server listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Endpoint {
    Unix(PathBuf),
    Tcp(String),
}

pub struct Connection {
    stream: Box<dyn Write>,
    replies: BufReader<Box<dyn Read>>,
    /// The connection's `CLIENT ID`.
    id: Vec<u8>,
}

impl Connection {
    pub fn open(endpoint: &Endpoint, protocol: Protocol) -> anyhow::Result<Self> {
        let (stream, replies): (Box<dyn Write>, Box<dyn Read>) = match endpoint {
            Endpoint::Unix(path) => {
                let stream = UnixStream::connect(path).with_context(|| format!("no server at {}", path.display()))?;
                stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
                (Box::new(stream.try_clone()?), Box::new(stream))
            }
            Endpoint::Tcp(address) => {
                let stream = TcpStream::connect(address).with_context(|| format!("no server at {address}"))?;
                stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
                stream.set_nodelay(true)?;
                (Box::new(stream.try_clone()?), Box::new(stream))
            }
        };
        let mut connection = Self { stream, replies: BufReader::new(replies), id: Vec::new() };
        let version: &[u8] = if protocol == Protocol::Resp3 { b"3" } else { b"2" };
        // Take the id from HELLO, because CLIENT ID would pin a connection to a replica.
        let hello = connection.call(&command(&[b"HELLO", version]))?;
        let (pairs, _) = hello.elements().as_chunks();
        let id = pairs.iter().find(|[name, _]| name.text() == b"id").and_then(|[_, id]| id.integer());
        connection.id = id.context("HELLO reports no id")?.to_string().into();
        Ok(connection)
    }

    pub fn send(&mut self, commands: &[Command]) -> anyhow::Result<()> {
        let mut wire = Vec::new();
        commands.iter().for_each(|command| encode(command, &mut wire));
        Ok(self.stream.write_all(&wire)?)
    }

    pub fn read_reply(&mut self) -> anyhow::Result<Reply> {
        Reply::read(&mut self.replies)
    }

    pub fn call(&mut self, command: &Command) -> anyhow::Result<Reply> {
        self.send(std::slice::from_ref(command))?;
        self.read_reply()
    }

    /// Sends MULTI, the commands and EXEC. Returns the replies other than OK and QUEUED before EXEC, and EXEC's reply.
    pub fn transaction(&mut self, commands: &[Command]) -> anyhow::Result<(Vec<Reply>, Reply)> {
        self.send(&transaction(commands))?;
        self.end_transaction(commands.len())
    }

    fn end_transaction(&mut self, commands: usize) -> anyhow::Result<(Vec<Reply>, Reply)> {
        let mut refused = Vec::new();
        for at in 0..=commands {
            let reply = self.read_reply()?;
            let expected = if at == 0 { "OK" } else { "QUEUED" };
            if reply != Reply::Simple(expected.to_owned()) {
                refused.push(reply);
            }
        }
        Ok((refused, self.read_reply()?))
    }

    /// Sends a command, and returns once it has blocked or finished. Polls `CLIENT LIST` on `observer` to find out.
    pub fn start_blocking(&mut self, command: &Command, observer: &mut Self) -> anyhow::Result<()> {
        // Reset the connection's last command, so that `cmd=` shows when the new one has started.
        self.call(&vec![b"PING".to_vec()])?;
        self.send(std::slice::from_ref(command))?;
        let list = crate::target::command(&[b"CLIENT", b"LIST", b"ID", &self.id]);
        let started = Instant::now();
        loop {
            let reply = observer.call(&list)?;
            let line = String::from_utf8_lossy(reply.text()).into_owned();
            let word = |name: &str| line.split_whitespace().find_map(|word| word.strip_prefix(name).map(str::to_owned));
            // Return if the command is blocked or has already finished.
            let is_blocked = word("flags=").is_some_and(|flags| flags.contains('b'));
            let name = String::from_utf8_lossy(&command[0]).to_ascii_lowercase();
            if is_blocked || word("cmd=").is_some_and(|last| last.starts_with(&name)) || line.is_empty() {
                return Ok(());
            }
            anyhow::ensure!(started.elapsed() < BLOCK_TIMEOUT, "{name} neither waits nor ends: {line}");
        }
    }
}

pub fn command(words: &[&[u8]]) -> Command {
    words.iter().map(|word| word.to_vec()).collect()
}

/// The commands between MULTI and EXEC.
pub fn transaction(commands: &[Command]) -> Vec<Command> {
    let word = |word: &[u8]| vec![vec![word.to_vec()]];
    [word(b"MULTI"), commands.to_vec(), word(b"EXEC")].concat()
}

pub fn encode(command: &[Vec<u8>], wire: &mut Vec<u8>) {
    wire.extend_from_slice(format!("*{}\r\n", command.len()).as_bytes());
    for arg in command {
        wire.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
        wire.extend_from_slice(arg);
        wire.extend_from_slice(b"\r\n");
    }
}

/// A server with two connections to it. Consecutive single commands and transactions are pipelined.
pub struct Server {
    first: Connection,
    second: Connection,
}

impl Server {
    pub fn connect(endpoint: &Endpoint, protocol: Protocol) -> anyhow::Result<Self> {
        Ok(Self { first: Connection::open(endpoint, protocol)?, second: Connection::open(endpoint, protocol)? })
    }

    fn pipeline(&mut self, steps: &[Step], output: &mut Vec<StepResult>) -> anyhow::Result<()> {
        let mut commands = Vec::new();
        for step in steps {
            match step {
                Step::One(command) => commands.push(command.clone()),
                Step::Transaction(queued) => commands.extend(transaction(queued)),
                Step::Watched { .. } | Step::Blocking { .. } | Step::PubSub { .. } => {}
            }
        }
        self.first.send(&commands)?;
        for step in steps {
            let result = match step {
                Step::Transaction(commands) => {
                    let result = self.first.end_transaction(commands.len());
                    result.map(|(refused, exec)| StepResult::Transaction { refused, exec })
                }
                _ => self.first.read_reply().map(StepResult::One),
            };
            output.push(result.with_context(|| format!("no reply to {}", show(step)))?);
        }
        Ok(())
    }

    fn run_pubsub(&mut self, subscriptions: &[Command], concurrent: &[Command]) -> anyhow::Result<StepResult> {
        let Self { first, second } = self;
        let mut subscribed = Vec::new();
        for command in subscriptions {
            second.send(std::slice::from_ref(command))?;
            for _ in 1..command.len() {
                subscribed.push(second.read_reply()?);
            }
        }
        let concurrent = concurrent.iter().map(|command| Ok((command, first.call(command)?)));
        let concurrent: Vec<(&Command, Reply)> = concurrent.collect::<anyhow::Result<_>>()?;
        let receivers = concurrent.iter().filter(|(command, _)| command[0].ends_with(b"PUBLISH"));
        let receivers: i64 = receivers.filter_map(|(_, reply)| reply.integer()).sum();
        let messages = (0..receivers).map(|_| second.read_reply()).collect::<anyhow::Result<_>>()?;
        let mut unsubscribed = Vec::new();
        for name in ["UNSUBSCRIBE", "PUNSUBSCRIBE", "SUNSUBSCRIBE"] {
            let kind = name.replacen("UN", "", 1);
            let channels = subscriptions.iter().filter(|command| command[0] == kind.as_bytes());
            let channels: BTreeSet<&Vec<u8>> = channels.flat_map(|command| &command[1..]).collect();
            second.send(&[vec![name.into()]])?;
            // Without a subscription of this kind, the server still sends one reply.
            for _ in 0..channels.len().max(1) {
                unsubscribed.push(second.read_reply()?);
            }
        }
        let concurrent = concurrent.into_iter().map(|(_, reply)| reply).collect();
        Ok(StepResult::PubSub { subscribed, concurrent, messages, unsubscribed })
    }
}

impl Target for Server {
    fn perform(&mut self, steps: &[Step]) -> anyhow::Result<Vec<StepResult>> {
        let mut output = Vec::with_capacity(steps.len());
        let needs_two_connections = |step: &Step| !matches!(step, Step::One(_) | Step::Transaction(_));
        let mut rest = steps;
        while !rest.is_empty() {
            let end = rest.iter().position(needs_two_connections).unwrap_or(rest.len());
            let (batch, tail) = rest.split_at(end);
            self.pipeline(batch, &mut output)?;
            rest = tail;
            let Some((step, tail)) = rest.split_first() else { break };
            rest = tail;
            output.push(self.run_unpipelined(step).with_context(|| format!("no reply to {}", show(step)))?);
        }
        Ok(output)
    }
}

impl Server {
    fn run_unpipelined(&mut self, step: &Step) -> anyhow::Result<StepResult> {
        Ok(match step {
            Step::Watched { keys, concurrent, commands } => {
                watch(&mut self.first, keys)?;
                let concurrent = concurrent.as_ref().map(|command| self.second.call(command)).transpose()?;
                let (_, exec) = self.first.transaction(commands)?;
                StepResult::Watched { concurrent, exec }
            }
            Step::Blocking { command, waker } => {
                self.first.start_blocking(command, &mut self.second)?;
                let waker = self.second.call(waker)?;
                StepResult::Blocking { command: self.first.read_reply()?, waker }
            }
            Step::PubSub { subscriptions, concurrent } => self.run_pubsub(subscriptions, concurrent)?,
            Step::One(_) | Step::Transaction(_) => anyhow::bail!("it goes with others"),
        })
    }
}

pub fn watch(connection: &mut Connection, keys: &[Vec<u8>]) -> anyhow::Result<Reply> {
    connection.call(&[vec![b"WATCH".to_vec()], keys.to_vec()].concat())
}

/// Formats a step as it would be typed into `valkey-cli`.
pub fn show(step: &Step) -> String {
    let one = |command: &Command| {
        let words = command.iter().map(|word| match word.as_slice() {
            plain if !plain.is_empty() && plain.iter().all(|b| b.is_ascii_graphic() && *b != b'"') => {
                String::from_utf8_lossy(plain).into_owned()
            }
            other => format!("\"{}\"", other.escape_ascii()),
        });
        words.collect::<Vec<_>>().join(" ")
    };
    let all = |commands: &[Command]| commands.iter().map(one).collect::<Vec<_>>().join("; ");
    match step {
        Step::One(command) => one(command),
        Step::Transaction(commands) => format!("MULTI; {}; EXEC", all(commands)),
        Step::Watched { keys, concurrent, commands } => {
            let concurrent = concurrent.as_ref().map(|command| format!("meanwhile {}; ", one(command)));
            format!("WATCH {}; {}MULTI; {}; EXEC", one(keys), concurrent.unwrap_or_default(), all(commands))
        }
        Step::PubSub { subscriptions, concurrent } => format!("{}; meanwhile {}", all(subscriptions), all(concurrent)),
        Step::Blocking { command, waker } => format!("{}; meanwhile {}", one(command), one(waker)),
    }
}
