//! The playground's output: a live table on a terminal, plain lines otherwise.

use std::collections::VecDeque;
use std::io::Write as _;
use std::time::{Duration, Instant};

use ringmaster_plan::Timestamp;

use super::status;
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
        text.push_str(&status::table(world, false));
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

pub(super) fn line(text: &mut String, line: &str) {
    text.push_str(line);
    text.push('\n');
}

/// Prints text and ignores errors: a closed standard output is no reason to exit.
fn print(text: &str) {
    let mut out = std::io::stdout().lock();
    drop(out.write_all(text.as_bytes()).and_then(|()| out.flush()));
}
