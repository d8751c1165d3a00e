//! What the recorder of a release's files and their tests share. `releases/README.md` describes the files.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use redis::{Connection, RedisResult, Value};
use ringmaster_testkit::ports::free_port;
use ringmaster_testkit::process::KillOnDrop;
use ringmaster_testkit::wait::Wait;

use super::playground::TIMEOUT;

/// The password of every user and bucket.
const PASSWORD: &str = "secret";

pub fn folder_of(commit: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/releases").join(commit)
}

pub fn copy_folder(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-R").args([from, to]).status().unwrap().success());
}

pub fn connect(port: u16, user: &str, db: &str) -> RedisResult<Connection> {
    redis::Client::open(format!("redis://{user}:{PASSWORD}@127.0.0.1:{port}/{db}"))?
        .get_connection_with_timeout(TIMEOUT)
}

/// Sends a request of the form `USER DATABASE COMMAND ARGUMENT...`, in which `\s` stands for a space and `\n` for a line
/// break. Returns the reply on one line.
pub fn ask(port: u16, request: &str) -> RedisResult<String> {
    let words: Vec<String> = request.split(' ').map(|word| word.replace("\\s", " ").replace("\\n", "\n")).collect();
    let [user, db, command @ ..] = &words[..] else { panic!("{request}") };
    redis::Cmd::new().arg(command).query(&mut connect(port, user, db)?).map(|reply| text_of(&reply))
}

fn text_of(reply: &Value) -> String {
    match reply {
        Value::BulkString(bytes) => bytes.escape_ascii().to_string(),
        Value::Int(number) => number.to_string(),
        Value::Array(items) => format!("[{}]", items.iter().map(text_of).collect::<Vec<_>>().join(" ")),
        other => format!("{other:?}"),
    }
}

/// Starts a standalone server on `folder`. `node` runs the data node. Returns the server's port once it serves.
pub fn start_standalone(mut node: Command, folder: &Path) -> (KillOnDrop, u16) {
    let port = free_port();
    node.args(["standalone", "--bind=127.0.0.1", "--sync=always", "--password", PASSWORD, "--dir"]).arg(folder);
    node.arg(format!("--client-port={port}"));
    node.args(["memcached", "http-api", "http", "peer"].map(|name| format!("--{name}-port={}", free_port())));
    let server = KillOnDrop(node.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    Wait::up_to(TIMEOUT).every_ms(50).until("the standalone server", || ask(port, "default 0 GET any"));
    (server, port)
}
