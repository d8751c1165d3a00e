//! A log of one client's requests and replies, or of a round's events, with timestamps like those in the members' logs.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use ringmaster_differential::reply::Reply;
use ringmaster_plan::Timestamp;

const TAIL_LINES: usize = 30;
/// Longer values and aggregates are truncated.
const VALUE_BYTES_MAX: usize = 48;
const ELEMENTS_MAX: usize = 16;

pub struct History {
    path: PathBuf,
    file: File,
}

impl History {
    pub fn create(directory: &Path, name: &str) -> io::Result<Self> {
        let path = directory.join(format!("{name}.history"));
        Ok(Self { file: File::create(&path)?, path })
    }

    pub fn record(&self, text: impl Display) {
        // The checks do not depend on the file.
        let _ = (&self.file).write_all(format!("{:.6} {text}\n", Timestamp::now()).as_bytes());
    }

    pub fn tail(&self) -> String {
        let text = std::fs::read_to_string(&self.path).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
    }
}

pub fn short_value(bytes: &[u8]) -> String {
    match bytes.split_at_checked(VALUE_BYTES_MAX) {
        Some((head, [_, ..])) => format!("{}…({} bytes)", head.escape_ascii(), bytes.len()),
        _ => bytes.escape_ascii().to_string(),
    }
}

pub fn short_list<T>(items: &[T], separator: &str, show: impl Fn(&T) -> String) -> String {
    let rest = (items.len() > ELEMENTS_MAX).then(|| format!("…({} in all)", items.len()));
    items.iter().take(ELEMENTS_MAX).map(show).chain(rest).collect::<Vec<_>>().join(separator)
}

pub fn short_reply(reply: &Reply) -> String {
    match (reply.bulk(), reply.elements()) {
        (Some(bytes), _) => format!("\"{}\"", short_value(bytes)),
        (None, []) => reply.to_string(),
        (None, elements) => format!("[{}]", short_list(elements, " ", short_reply)),
    }
}
