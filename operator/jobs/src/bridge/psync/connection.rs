//! The connection on which a source replicates to us: the handshake, the RDB file's two framings, and acknowledgements.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use bytes::BytesMut;
use ringmaster_source::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout, timeout_at};

use super::spool::{CHUNK_BYTES, Spool};
use crate::backup::Failure;

pub(super) const FORBIDDEN: &str = "PsyncForbidden";
const LINE_BYTES_MAX: usize = 4 << 10;
const MARK_BYTES: usize = 40;
/// After a diskless transfer, the source sends commands only once it receives an ACK after its child process has
/// exited.
const ACK_INTERVAL: Duration = Duration::from_millis(250);
/// By default a source pings every 10 seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Errors that contain one of these words are transient. Any other error means that we are not allowed to replicate.
const TRANSIENT_ERRORS: [&str; 7] =
    ["-LOADING", "-BUSY", "-NOMASTERLINK", "-MASTERDOWN", "-TRYAGAIN", "BGSAVE", "failing over"];

pub(super) struct PsyncConnection {
    address: String,
    socket: Stream,
    buffer: BytesMut,
    /// Whether we announced version 9.0.0 and can lower it again after the RDB transfer.
    lowers_version: bool,
}

/// The source's answer to `PSYNC`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PsyncReply {
    pub(super) replication_id: String,
    /// The offset of the RDB file that follows. `None` if the stream continues.
    pub(super) full_copy_at: Option<u64>,
}

enum Framing {
    Length(usize),
    Mark(String),
}

impl PsyncConnection {
    pub(super) fn new(address: &str, socket: Stream) -> Self {
        Self { address: address.to_owned(), socket, buffer: BytesMut::new(), lowers_version: false }
    }

    /// Requests the stream that follows a replication ID and offset, or a full copy if `after` is `None`.
    pub(super) async fn start(&mut self, after: Option<(&str, u64)>) -> Result<PsyncReply, Failure> {
        self.call_ok(&["REPLCONF", "capa", "eof", "capa", "psync2"]).await?;
        // Without this, Valkey 9 aborts a transfer at the first hash field with a TTL. Redis does not know the option.
        self.lowers_version = self.call(&["REPLCONF", "version", "9.0.0"]).await? == "+OK"
            && self.call(&["CLIENT", "REPLY", "ON"]).await? == "+OK";
        // Sentinels permanently adopt every replica in the primary's INFO, unless its port is out of range.
        self.call(&["REPLCONF", "listening-port", "65536"]).await?;
        let (requested_id, next) = after.map_or(("?", "-1".to_owned()), |(id, offset)| (id, (offset + 1).to_string()));
        let reply = self.call_ok(&["PSYNC", requested_id, &next]).await?;
        let (replication_id, full_copy_at) = match reply.split(' ').collect::<Vec<_>>()[..] {
            ["+FULLRESYNC", id, offset] => (id, Some(offset.parse().map_err(|_| self.unexpected(&reply))?)),
            ["+CONTINUE", id] if after.is_some() => (id, None),
            _ => return Err(self.unexpected(&reply)),
        };
        Ok(PsyncReply { replication_id: replication_id.to_owned(), full_copy_at })
    }

    /// Waits for the header of the RDB file, and returns how the file is framed.
    async fn read_framing(&mut self) -> Result<Framing, Failure> {
        let line = self.read_line().await?;
        let framing = match line.strip_prefix("$EOF:") {
            Some(mark) => (mark.len() == MARK_BYTES).then(|| Framing::Mark(mark.to_owned())),
            None => line.strip_prefix('$').and_then(|length| length.parse().ok()).map(Framing::Length),
        };
        framing.ok_or_else(|| self.unexpected(&line))
    }

    pub(super) async fn receive_file(&mut self, spool: &Spool) -> Result<(), Failure> {
        let mut framing = self.read_framing().await?;
        loop {
            let (count, is_last) = match &mut framing {
                Framing::Length(left) => {
                    let count = self.buffer.len().min(*left);
                    *left -= count;
                    (count, *left == 0)
                }
                // The source sends nothing after the EOF mark until we acknowledge.
                Framing::Mark(mark) => {
                    (self.buffer.len().saturating_sub(MARK_BYTES), self.buffer.ends_with(mark.as_bytes()))
                }
            };
            spool.write(self.buffer.split_to(count).freeze()).await?;
            if is_last {
                break;
            }
            self.fill().await?;
        }
        if matches!(framing, Framing::Mark(_)) {
            self.buffer.clear();
        }
        spool.close();
        Ok(())
    }

    /// Spools commands until the connection breaks.
    pub(super) async fn receive_commands(mut self, spool: &Spool) -> Result<Infallible, Failure> {
        if self.lowers_version {
            // Valkey's CLUSTER SETSLOT waits for the offset of every replica newer than 7.2, so we would block
            // resharding. The reply is skipped, because Valkey disconnects a replica that causes one.
            self.send(&[&["CLIENT", "REPLY", "SKIP"], &["REPLCONF", "version", "7.2.0"]]).await?;
        }
        let mut received_at = Instant::now();
        let mut ack_at = Instant::now();
        while received_at.elapsed() < IDLE_TIMEOUT {
            if !self.buffer.is_empty() {
                spool.write(self.buffer.split().freeze()).await?;
                received_at = Instant::now();
            }
            if Instant::now() >= ack_at {
                // With a real offset, the source's WAIT would count us as a replica that can take over.
                self.send(&[&["REPLCONF", "ACK", "0"]]).await?;
                ack_at = Instant::now() + ACK_INTERVAL;
            }
            timeout_at(ack_at, self.fill()).await.unwrap_or(Ok(()))?;
        }
        Err(self.broken(&io::ErrorKind::TimedOut))
    }

    async fn call_ok(&mut self, command: &[&str]) -> Result<String, Failure> {
        let reply = self.call(command).await?;
        let Some(error) = reply.strip_prefix('-') else { return Ok(reply) };
        let reason =
            if TRANSIENT_ERRORS.iter().any(|word| reply.contains(word)) { "SourceUnreachable" } else { FORBIDDEN };
        Err(Failure::new(reason, format!("the source at {} refuses to replicate: {error}", self.address)))
    }

    async fn call(&mut self, command: &[&str]) -> Result<String, Failure> {
        self.send(&[command]).await?;
        self.read_line().await
    }

    async fn send(&mut self, commands: &[&[&str]]) -> Result<(), Failure> {
        let request: Vec<u8> =
            commands.iter().flat_map(|words| redis::Cmd::new().arg(*words).get_packed_command()).collect();
        self.socket.write_all(&request).await.map_err(|error| self.broken(&error))?;
        self.socket.flush().await.map_err(|error| self.broken(&error))
    }

    /// Reads a line, skipping the empty keepalive lines that a source sends while it prepares the file.
    async fn read_line(&mut self) -> Result<String, Failure> {
        loop {
            match self.buffer.iter().take(LINE_BYTES_MAX).position(|byte| *byte == b'\n') {
                Some(end) => match self.buffer.split_to(end + 1).trim_ascii() {
                    [] => {}
                    line => return Ok(String::from_utf8_lossy(line).into_owned()),
                },
                None if self.buffer.len() >= LINE_BYTES_MAX => return Err(self.unexpected("an endless line")),
                None => self.fill().await?,
            }
        }
    }

    async fn fill(&mut self) -> Result<(), Failure> {
        self.buffer.reserve(CHUNK_BYTES);
        match timeout(IDLE_TIMEOUT, self.socket.read_buf(&mut self.buffer))
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
        {
            Ok(0) => {
                Err(self.broken(&"the source closed it. If this repeats, see its log and client-output-buffer-limit"))
            }
            Ok(_) => Ok(()),
            Err(error) => Err(self.broken(&error)),
        }
    }

    fn broken(&self, why: &dyn std::fmt::Display) -> Failure {
        Failure::new("SourceUnreachable", format!("the replication link to {} broke: {why}", self.address))
    }

    fn unexpected(&self, line: &str) -> Failure {
        let line: String = line.escape_default().take(100).collect();
        Failure::new("SourceUnsuitable", format!("the source at {} answered PSYNC with {line}", self.address))
    }
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;

    use super::*;

    /// Returns the file and the commands that a connection spools, if the source's bytes arrive `step` at a time.
    async fn receive(sent: Vec<u8>, step: usize) -> Result<[Vec<u8>; 2], Failure> {
        let (reader, mut writer) = tokio::io::duplex(step);
        tokio::spawn(async move { writer.write_all(&sent).await });
        let mut connection = PsyncConnection::new("source", Box::new(tokio::io::join(reader, tokio::io::sink())));
        let [file, commands] = [37, 5].map(|capacity| Spool::new(&std::env::temp_dir(), capacity).unwrap());
        let received = async {
            connection.start(None).await?;
            connection.receive_file(&file).await?;
            connection.receive_commands(&commands).await.unwrap_err();
            commands.close();
            Ok(())
        };
        let drain = async |spool: &Spool| {
            let mut all = Vec::new();
            while let Some(bytes) = spool.read().await? {
                all.extend(bytes);
            }
            Ok::<_, Failure>(all)
        };
        tokio::try_join!(received, drain(&file), drain(&commands)).map(|((), file, commands)| [file, commands])
    }

    #[tokio::test]
    async fn both_framings_arrive_whole_through_a_small_spool_and_garbage_does_not_panic() {
        let mut rng = StdRng::seed_from_u64(1);
        let mark = "m".repeat(MARK_BYTES);
        for _ in 0..40 {
            let file: Vec<u8> = (0..rng.gen_range(1..200)).map(|_| rng.gen_range(0..b'm')).collect();
            let by_length = (format!("${}\r\n", file.len()), "", "*1\r\n$4\r\nPING\r\n");
            for (head, tail, commands) in [by_length, (format!("$EOF:{mark}\r\n"), &mark, "")] {
                let head = format!("+OK\r\n-ERR unknown\r\n+OK\r\n\n+FULLRESYNC id 7\r\n\n\n{head}");
                let mut sent = [head.as_bytes(), &file, tail.as_bytes()].concat();
                let step = rng.gen_range(1..99);
                assert!(receive(sent[..rng.gen_range(0..sent.len())].to_vec(), step).await.is_err());
                sent.extend(commands.bytes());
                assert_eq!(receive(sent.clone(), step).await.unwrap(), [file.clone(), commands.into()]);
                let at = rng.gen_range(0..head.len());
                rng.fill_bytes(&mut sent[at..=at + 1]);
                drop(receive(sent, step).await);
            }
        }
    }

    #[tokio::test]
    async fn only_a_permanent_error_means_that_psync_is_forbidden() {
        for (reply, reason) in
            [("-NOPERM no", FORBIDDEN), ("-ERR unknown", FORBIDDEN), ("-LOADING", "SourceUnreachable")]
        {
            assert_eq!(
                receive(format!("+OK\r\n-ERR\r\n+OK\r\n{reply}\r\n").into(), 9).await.unwrap_err().reason,
                reason
            );
        }
    }
}
