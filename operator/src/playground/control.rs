//! The control socket through which `ringmaster playground` subcommands talk to the running playground. There is one
//! socket per user, and each request is one line.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use anyhow::Context as _;
use ringmaster_client::recovery::{Consent, StaleChoice};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::migration::Edit;
use crate::status_json::Format;

/// The timeout for the playground's response, and for reading a client's request line.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long a recovery may take.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
const LINE_BYTES_MAX: u64 = 4_096;
/// How many requests may be queued.
const QUEUE_MAX: usize = 16;
/// The pause after a failed `accept`, which usually means that file descriptors have run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Request {
    Cordon(String),
    Uncordon(String),
    Scale(i32),
    Compress(bool),
    TimeZone(String),
    PowerCut,
    Recover(Consent),
    /// Asks how to reach the members, for a process that is about to take a backup.
    Backup {
        process: i32,
    },
    Status(Format),
    HitRatio,
    /// Asks for the `CacheCluster` with its status, as JSON.
    Resource,
    Edit(Edit),
    Bridge,
}

impl Request {
    fn to_line(&self) -> String {
        match self {
            Self::Cordon(node) => format!("cordon {node}\n"),
            Self::Uncordon(node) => format!("uncordon {node}\n"),
            Self::Scale(shards) => format!("scale {shards}\n"),
            Self::Compress(is_on) => format!("compress {is_on}\n"),
            Self::TimeZone(name) => format!("time-zone {name}\n"),
            Self::Recover(Consent { yes, stale_copies }) => {
                let yes = if *yes { " yes" } else { "" };
                let stale = match stale_copies {
                    Some(StaleChoice::Keep) => " keep",
                    Some(StaleChoice::Drop) => " drop",
                    None => "",
                };
                format!("recover{yes}{stale}\n")
            }
            Self::Backup { process } => format!("backup {process}\n"),
            Self::PowerCut => "power-cut\n".to_owned(),
            Self::Resource => "resource\n".to_owned(),
            Self::Edit(edit) => format!("edit {}\n", serde_json::json!(edit)),
            Self::Bridge => "bridge\n".to_owned(),
            Self::Status(Format::Table) => "status\n".to_owned(),
            Self::Status(Format::Json) => "status json\n".to_owned(),
            Self::HitRatio => "hit-ratio\n".to_owned(),
        }
    }

    fn timeout(&self) -> Duration {
        if matches!(self, Self::Recover(_)) { RECOVERY_TIMEOUT } else { TIMEOUT }
    }

    fn parse(line: &str) -> Option<Self> {
        let mut words = line.split_whitespace();
        if let Some(consent) = line.strip_prefix("recover") {
            let given = |word| consent.split_whitespace().any(|given| given == word);
            let stale_copies =
                given("keep").then_some(StaleChoice::Keep).or(given("drop").then_some(StaleChoice::Drop));
            return Some(Self::Recover(Consent { yes: given("yes"), stale_copies }));
        }
        match (words.next()?, words.next()) {
            ("cordon", Some(node)) => Some(Self::Cordon(node.to_owned())),
            ("uncordon", Some(node)) => Some(Self::Uncordon(node.to_owned())),
            ("scale", Some(shards)) => Some(Self::Scale(shards.parse().ok()?)),
            ("compress", Some(is_on)) => Some(Self::Compress(is_on.parse().ok()?)),
            ("time-zone", Some(name)) => Some(Self::TimeZone(name.to_owned())),
            ("backup", Some(process)) => Some(Self::Backup { process: process.parse().ok()? }),
            ("power-cut", None) => Some(Self::PowerCut),
            ("resource", None) => Some(Self::Resource),
            ("edit", _) => serde_json::from_str(line.strip_prefix("edit")?).ok().map(Self::Edit),
            ("bridge", None) => Some(Self::Bridge),
            ("status", None) => Some(Self::Status(Format::Table)),
            ("status", Some("json")) => Some(Self::Status(Format::Json)),
            ("hit-ratio", None) => Some(Self::HitRatio),
            _ => None,
        }
    }
}

/// The playground's control socket. Dropping it removes the socket file.
pub(super) struct ControlSocket {
    /// Each request is read by its own task, so that waiting for the next one can be cancelled at any time.
    pending: mpsc::Receiver<PendingRequest>,
    accepting: JoinHandle<()>,
    path: PathBuf,
}

impl Drop for ControlSocket {
    fn drop(&mut self) {
        self.accepting.abort();
        drop(std::fs::remove_file(&self.path));
    }
}

/// A request, and the connection for its response.
pub(super) struct PendingRequest {
    request: Request,
    stream: UnixStream,
}

impl PendingRequest {
    pub(super) fn request(&self) -> &Request {
        &self.request
    }

    /// Sends `+` and the result, or `-` and the error. The client may already have disconnected.
    pub(super) async fn answer(mut self, answer: Result<String, String>) {
        let text = answer.map_or_else(|why| format!("-{why}"), |text| format!("+{text}"));
        drop(tokio::time::timeout(TIMEOUT, self.stream.write_all(text.as_bytes())).await);
    }
}

/// The socket path of this user's playground.
fn path() -> PathBuf {
    let folder = std::env::var_os("XDG_RUNTIME_DIR").map_or_else(std::env::temp_dir, PathBuf::from);
    folder.join(format!("ringmaster-playground-{}.sock", rustix::process::getuid().as_raw()))
}

pub(super) fn listen() -> anyhow::Result<ControlSocket> {
    let path = path();
    if std::os::unix::net::UnixStream::connect(&path).is_ok() {
        anyhow::bail!("a playground is already running ({})", path.display());
    }
    // Remove a stale socket that a killed playground left behind.
    match std::fs::remove_file(&path) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error).context(path.display().to_string()),
    }
    let listener = UnixListener::bind(&path).with_context(|| path.display().to_string())?;
    let (sender, pending) = mpsc::channel(QUEUE_MAX);
    let accepting = tokio::spawn(async move {
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let sender = sender.clone();
            tokio::spawn(async move {
                if let Some(pending) = read(stream).await {
                    // Sending fails if the playground is exiting.
                    drop(sender.send(pending).await);
                }
            });
        }
    });
    Ok(ControlSocket { pending, accepting, path })
}

/// Reads one request. `None` if the line is not a valid request.
async fn read(stream: UnixStream) -> Option<PendingRequest> {
    let mut reader = BufReader::new(stream.take(LINE_BYTES_MAX));
    let mut line = String::new();
    tokio::time::timeout(TIMEOUT, reader.read_line(&mut line)).await.ok()?.ok()?;
    Some(PendingRequest { request: Request::parse(&line)?, stream: reader.into_inner().into_inner() })
}

impl ControlSocket {
    /// Waits for the next request that needs a reconciliation. `None` if `pause` elapses first.
    ///
    /// Status requests are answered meanwhile. If they triggered a reconciliation, a polling script would keep the
    /// members busy in the middle of a handover.
    pub(super) async fn next_change(
        &mut self,
        pause: Duration,
        status: impl Fn(Format) -> String,
    ) -> Option<PendingRequest> {
        let mut deadline = pin!(tokio::time::sleep(pause));
        loop {
            let pending = tokio::select! {
                // Status requests never delay the next reconciliation, however many there are.
                biased;
                () = &mut deadline => return None,
                pending = self.pending.recv() => pending?,
            };
            let Request::Status(format) = pending.request else { return Some(pending) };
            pending.answer(Ok(status(format))).await;
        }
    }
}

/// Sends a request to the running playground, and returns its response.
pub(super) async fn send(request: &Request) -> anyhow::Result<String> {
    let mut stream = UnixStream::connect(path())
        .await
        .context("no playground is running: start one with `ringmaster playground`")?;
    let mut answer = String::new();
    let talk = async {
        stream.write_all(request.to_line().as_bytes()).await?;
        stream.read_to_string(&mut answer).await
    };
    tokio::time::timeout(request.timeout(), talk).await.context("the playground does not respond")??;
    match answer.split_at_checked(1) {
        Some(("+", text)) => Ok(text.to_owned()),
        Some((_, why)) => anyhow::bail!("{why}"),
        None => anyhow::bail!("the playground exited"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_status_is_returned_without_ending_the_pause() {
        let (sender, pending) = mpsc::channel(QUEUE_MAX);
        let mut socket = ControlSocket { pending, accepting: tokio::spawn(async {}), path: PathBuf::new() };
        let [mut asking, _scaling] = [Request::Status(Format::Table), Request::Scale(5)].map(|request| {
            let (stream, other_end) = UnixStream::pair().unwrap();
            assert!(sender.try_send(PendingRequest { request, stream }).is_ok());
            other_end
        });
        let status = |_| "whole".to_owned();
        assert_eq!(socket.next_change(Duration::from_secs(600), status).await.unwrap().request, Request::Scale(5));
        let mut answer = String::new();
        asking.read_to_string(&mut answer).await.unwrap();
        assert_eq!(answer, "+whole");
        assert!(socket.next_change(Duration::from_millis(1), status).await.is_none());
    }

    #[test]
    fn requests_round_trip_through_their_line_format() {
        let recover = |yes, stale_copies| Request::Recover(Consent { yes, stale_copies });
        for request in [
            Request::Cordon("node1".to_owned()),
            Request::Uncordon("node2".to_owned()),
            Request::Scale(5),
            Request::Compress(true),
            Request::Backup { process: 7 },
            Request::Status(Format::Table),
            Request::Status(Format::Json),
            Request::HitRatio,
            Request::PowerCut,
            Request::Resource,
            Request::Bridge,
            Request::Edit(Edit::Annotate { key: "a".to_owned(), value: Some("b c".to_owned()) }),
            recover(false, None),
            recover(true, Some(StaleChoice::Keep)),
            recover(true, Some(StaleChoice::Drop)),
        ] {
            assert_eq!(Request::parse(&request.to_line()), Some(request));
        }
        assert_eq!(Request::parse("uncordon"), None);
    }
}
