//! A connection of the sweep, and the bystanders that use one.

use std::io::BufReader;
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use ringmaster_differential::reply::Reply;

use crate::cluster::HANG_TIMEOUT;
use crate::session::write;

/// Requests are sent in pipelines of at most this many bytes, so that their replies never fill the socket.
const PIPELINE_BYTES: usize = 64 << 10;
const BYSTANDER_PAUSE: Duration = Duration::from_millis(2);

pub struct Client {
    stream: BufReader<TcpStream>,
    elements: usize,
    pub dump: Vec<u8>,
}

impl Client {
    pub fn connect(port: u16, elements: usize) -> anyhow::Result<Self> {
        let socket = TcpStream::connect(("127.0.0.1", port))?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(HANG_TIMEOUT))?;
        Ok(Self { stream: BufReader::new(socket), elements, dump: Vec::new() })
    }

    pub fn ask(&mut self, request: &str) -> anyhow::Result<Reply> {
        let command = self.command(request);
        write(&mut self.stream, &[command])?;
        Reply::read(&mut self.stream)
    }

    /// Sends requests, of which none may get an error other than OOM or BUSY. Returns whether one got those.
    pub fn send_all(&mut self, requests: &[impl AsRef<str>]) -> anyhow::Result<bool> {
        let longest = requests.iter().map(|request| request.as_ref().len()).max().unwrap_or(1);
        let mut was_refused = false;
        for pipeline in requests.chunks(PIPELINE_BYTES.div_ceil(longest)) {
            let commands: Vec<_> = pipeline.iter().map(|request| self.command(request.as_ref())).collect();
            write(&mut self.stream, &commands)?;
            for request in pipeline {
                let reply = Reply::read(&mut self.stream)?;
                // The reply of EXEC has the errors of its commands.
                for part in std::iter::once(&reply).chain(reply.elements()) {
                    let is_refusal = part.is_error("OOM") || part.is_error("BUSY");
                    ensure!(is_refusal || !matches!(part, Reply::Error(_)), "{:.60}: {part}", request.as_ref());
                    was_refused |= is_refusal;
                }
            }
        }
        Ok(was_refused)
    }

    /// Sends a request whose reply is not RESP, and reads all that arrives until the server pauses.
    pub fn drain(&mut self, request: &str) -> anyhow::Result<()> {
        let command = self.command(request);
        write(&mut self.stream, &[command])?;
        self.stream.get_ref().set_read_timeout(Some(Duration::from_millis(500)))?;
        drop(std::io::copy(&mut self.stream, &mut std::io::sink()));
        Ok(())
    }

    fn command(&self, request: &str) -> Vec<Vec<u8>> {
        // The bystanders' key shares a lane with $k and $full, and $d is in another slot.
        let variables = [("$k", "{k}value"), ("$full", "{k}full"), ("$d", "destination"), ("~", " "), ("\\n", "\n")];
        let argument = |word: &str| match word {
            "$dump" => self.dump.clone(),
            _ if !word.contains(['$', '~']) => word.into(),
            _ => {
                let word = word.replace("$n", &self.elements.to_string());
                variables.iter().fold(word, |word, (name, value)| word.replace(name, value)).into()
            }
        };
        request.split(' ').map(argument).collect()
    }
}

/// Runs `work` while a client at each of the ports writes and reads. Fails if one of them is disconnected or gets an
/// error.
pub fn with_bystanders(ports: &[u16], work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let is_over = AtomicBool::new(false);
    let stand_by = |mut client: Client| -> anyhow::Result<()> {
        loop {
            let is_last = is_over.load(Ordering::Relaxed);
            client.send_all(&["INCR {k}bystander"])?;
            client.send_all(&["GET {k}bystander"])?;
            if is_last {
                return Ok(());
            }
            thread::sleep(BYSTANDER_PAUSE);
        }
    };
    let clients = ports.iter().map(|port| Client::connect(*port, 0)).collect::<anyhow::Result<Vec<_>>>()?;
    thread::scope(|scope| {
        let bystanders: Vec<_> = clients.into_iter().map(|client| scope.spawn(|| stand_by(client))).collect();
        let outcome = work();
        is_over.store(true, Ordering::Relaxed);
        let join = |bystander: thread::ScopedJoinHandle<'_, _>| {
            bystander.join().unwrap_or_else(|_| Err(anyhow!("it panicked")))
        };
        bystanders.into_iter().try_for_each(join).context("a bystander").and(outcome)
    })
}
