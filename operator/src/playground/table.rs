//! The playground's output: a live table on a terminal, plain lines otherwise.

use std::collections::VecDeque;
use std::io::Write as _;
use std::time::{Duration, Instant};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use ringmaster_plan::crd::{CacheClusterStatus, MemberReport};
use ringmaster_plan::{PERSISTENT, SETTLED, Timestamp};

use super::world::World;
use crate::view::Note;

/// How many recent messages are shown below the table.
const NOTES_MAX: usize = 12;
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
const CLEAR: &str = "\x1b[H\x1b[2J";

pub(super) struct Display {
    is_terminal: bool,
    /// The line with the live page's URL.
    page: String,
    notes: VecDeque<Note>,
    drawn_at: Option<Instant>,
    announced: bool,
}

impl Display {
    pub(super) fn new(is_terminal: bool, page: String) -> Self {
        Self { is_terminal, page, notes: VecDeque::new(), drawn_at: None, announced: false }
    }

    pub(super) fn log(&mut self, text: &str) {
        // A step may be retried ten times a second, so a repeated message is shown only once.
        if self.notes.back().is_some_and(|last| last.text == text) {
            return;
        }
        if !self.is_terminal {
            print(&format!("{text}\n"));
        }
        self.notes.push_back(Note { at: Timestamp::now(), text: text.to_owned() });
        if self.notes.len() > NOTES_MAX {
            self.notes.pop_front();
        }
    }

    pub(super) fn draw(&mut self, world: &World) {
        let status = world.status();
        let is_ready =
            status.conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True");
        let client_port = world.client_port().filter(|_| is_ready);
        let proxy_port = world.proxy_port().filter(|_| is_ready);
        let others = world.protocol_ports().filter(|_| is_ready);
        let sentinel = world.sentinel().filter(|_| is_ready);
        let logs = format!("members' logs: {}/*/log", world.folder().display());
        if !self.is_terminal {
            if let Some(port) = client_port.filter(|_| !self.announced) {
                let proxy_line =
                    proxy_port.map(|port| format!("Without cluster support: 127.0.0.1:{port}\n")).unwrap_or_default();
                let others = others
                    .map(|(memcached, http)| format!("memcached: 127.0.0.1:{memcached}\nHTTP API: 127.0.0.1:{http}\n"));
                let sentinel = sentinel.map(|port| format!("Sentinel: 127.0.0.1:{port}\n"));
                let others: String = others.into_iter().chain(sentinel).collect();
                print(&format!("Ready: 127.0.0.1:{port}\n{proxy_line}{}\n{others}{logs}\n", self.page));
                self.announced = true;
            }
            return;
        }
        if self.drawn_at.is_some_and(|drawn_at| drawn_at.elapsed() < REDRAW_INTERVAL) {
            return;
        }
        self.drawn_at = Some(Instant::now());
        let mut text = CLEAR.to_owned();
        match client_port {
            Some(port) => {
                let password = if world.requires_password() { " --askpass" } else { "" };
                // The suggested command skips certificate verification, which is safe on loopback.
                let tls = world.tls_options();
                let client = format!("redis-cli{tls}{password} -c -p {port}");
                line(&mut text, &format!("127.0.0.1:{port}   try: {client} set hello world"));
            }
            None => line(&mut text, "starting"),
        }
        if let Some(port) = proxy_port {
            line(&mut text, &format!("127.0.0.1:{port}   for clients without cluster support"));
        }
        if let Some((memcached, http)) = others {
            line(&mut text, &format!("127.0.0.1:{memcached}   for memcached clients"));
            line(&mut text, &format!("127.0.0.1:{http}   for the HTTP API"));
        }
        if let Some(port) = sentinel {
            line(&mut text, &format!("127.0.0.1:{port}   for Sentinel clients"));
        }
        line(&mut text, &self.page);
        line(&mut text, &logs);
        text.push('\n');
        text.push_str(&table(world, &status));
        text.push('\n');
        for note in &self.notes {
            line(&mut text, &note.text);
        }
        line(
            &mut text,
            "\nTo replace a node's members, run `ringmaster playground cordon node1` in another terminal. Press Ctrl-C to stop.",
        );
        print(&text);
    }

    pub(super) fn notes(&self) -> impl Iterator<Item = Note> {
        self.notes.iter().cloned()
    }

    pub(super) fn end(&self) {
        if self.is_terminal {
            print("\n");
        }
    }
}

/// For `ringmaster playground status`.
pub(super) fn status(world: &World) -> Result<String, String> {
    Ok(table(world, &world.status()))
}

fn table(world: &World, status: &CacheClusterStatus) -> String {
    let mut text = String::new();
    line(
        &mut text,
        &row(["MEMBER", "SHARD", "ROLE", "STATE", "RING", "PORT", "PID", "KEYS", "ZONE", "NODE"].map(str::to_owned)),
    );
    for member in &status.members {
        line(&mut text, &row(cells(world, member)));
    }
    let names = status.members.iter().map(|member| member.name.as_str());
    let silent: Vec<&str> = names.filter(|name| world.member_status(name).is_none()).collect();
    if !silent.is_empty() {
        let quorum = if world.lacks_quorum() { " The ring has no quorum." } else { "" };
        line(&mut text, &format!("Not responding: {}.{quorum}", silent.join(", ")));
    }
    for replacing in &status.replacing {
        line(
            &mut text,
            &format!("replacing {} ({}), waiting for {}", replacing.member, replacing.reason, replacing.waiting_for),
        );
    }
    for moved in &status.moves {
        line(&mut text, &format!("moving {moved}"));
    }
    text.push_str(&crate::migration::describe(world.cluster()));
    let is_unsettled = |condition: &&Condition| condition.type_ == "Progressing" && condition.reason != SETTLED;
    if let Some(progressing) = status.conditions.iter().find(is_unsettled) {
        line(&mut text, &format!("{}: {}", progressing.reason, progressing.message));
    }
    if let Some(Condition { reason, message, .. }) = status.conditions.iter().find(|it| it.type_ == "CopiesDiffer") {
        line(&mut text, &format!("CopiesDiffer=True ({reason}): {message}"));
    }
    if status.conditions.iter().any(|condition| condition.type_ == PERSISTENT) {
        let is_about_disks = |condition: &&Condition| [PERSISTENT, "DataLost"].contains(&condition.type_.as_str());
        for Condition { type_, status, message, .. } in status.conditions.iter().filter(is_about_disks) {
            line(&mut text, &format!("{type_}={status}: {message}"));
        }
    }
    text
}

fn cells(world: &World, member: &MemberReport) -> [String; 10] {
    let process = world.process(&member.name);
    let (pid, port) = process.map_or_else(Default::default, |(pid, port)| (pid.to_string(), port.to_string()));
    let keys = world.member_status(&member.name).map(|status| status.keys.to_string()).unwrap_or_default();
    let cordoned = if world.is_cordoned(&member.node) { " (cordoned)" } else { "" };
    [
        member.name.clone(),
        member.shard.map(|shard| shard.to_string()).unwrap_or_default(),
        format!("{:?}", member.role),
        format!("{:?}", member.state),
        world.raft_role(&member.name).to_owned(),
        port,
        pid,
        keys,
        member.zone.clone(),
        format!("{}{cordoned}", member.node),
    ]
}

fn row(cells: [String; 10]) -> String {
    let [name, shard, role, state, ring, port, pid, keys, zone, node] = cells;
    format!("{name:<16} {shard:<6} {role:<8} {state:<10} {ring:<6} {port:<6} {pid:<8} {keys:<9} {zone:<8} {node}")
}

fn line(text: &mut String, line: &str) {
    text.push_str(line);
    text.push('\n');
}

/// Prints text and ignores errors: a closed standard output is no reason to exit.
fn print(text: &str) {
    let mut out = std::io::stdout().lock();
    drop(out.write_all(text.as_bytes()).and_then(|()| out.flush()));
}
