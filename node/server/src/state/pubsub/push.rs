//! Reads encoded pushes, and numbers the messages of a sidecar's clients.
//!
//! A *numbered* message has one more element at its end, which tells it from equal ones. It keeps that on its way
//! between members, and loses it when it is written to the client.

use super::Kind;
use crate::state::mail::{Message, encode};

/// The length of the number as an element.
const NUMBER_BYTES: usize = "$8\r\n\r\n".len() + 8;

/// The first word of a push, and the string after it if there is one.
pub(crate) fn push_head(message: &[u8]) -> Option<(&[u8], Option<&[u8]>)> {
    let line_end = |bytes: &[u8]| bytes.windows(2).position(|end| end == b"\r\n");
    let string = |bytes: &[u8]| -> Option<(usize, usize)> {
        let end = line_end(bytes)?;
        let len = std::str::from_utf8(bytes.get(..end)?.strip_prefix(b"$")?).ok()?.parse().ok()?;
        Some((end.saturating_add(2), len))
    };
    let first = message.get(line_end(message)?.saturating_add(2)..)?;
    let (at, len) = string(first)?;
    let word = first.get(at..at.saturating_add(len))?;
    let second = first.get(at.saturating_add(len).saturating_add(2)..)?;
    let name = string(second).and_then(|(at, len)| second.get(at..at.saturating_add(len)));
    Some((word, name))
}

/// The channel or pattern by which a message reaches its subscriber. `None` for any other push.
pub(crate) fn subscription_of(message: &[u8]) -> Option<(Kind, &[u8])> {
    match push_head(message)? {
        (b"message", name) => Some((Kind::Channel, name?)),
        (b"pmessage", name) => Some((Kind::Pattern, name?)),
        (b"smessage", name) => Some((Kind::ShardChannel, name?)),
        _ => None,
    }
}

pub(super) fn message(head: &[&[u8]], body: [&[u8]; 2], number: Option<u64>) -> Message {
    encode(|push| {
        push.push(head.len() + body.len() + usize::from(number.is_some()));
        head.iter().chain(&body).for_each(|part| push.bulk(part));
        number.into_iter().for_each(|number| push.bulk(&number.to_be_bytes()));
    })
}

pub(crate) fn is_numbered(message: &[u8]) -> bool {
    let starts: [&[u8]; 3] = [b">4\r\n$7\r\nmessage\r", b">5\r\n$8\r\npmessage\r", b">4\r\n$8\r\nsmessage\r"];
    starts.iter().any(|start| message.starts_with(start))
}

/// Passes a push to `write` in pieces, as its client gets it: without a number, and starting with the byte `kind`.
pub(crate) fn for_client(message: &[u8], kind: u8, mut write: impl FnMut(&[u8])) {
    match message {
        [_, count, rest @ ..] if is_numbered(message) => {
            write(&[kind, count - 1]);
            write(rest.get(..rest.len().saturating_sub(NUMBER_BYTES)).unwrap_or_default());
        }
        [b'>', rest @ ..] => {
            write(&[kind]);
            write(rest);
        }
        _ => write(message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_gets_a_message_without_its_number() {
        let heads: [&[&[u8]]; 3] = [&[b"message"], &[b"pmessage", b"n*"], &[b"smessage"]];
        for head in heads {
            let [plain, numbered] = [None, Some(7)].map(|number| message(head, [b"news", b"hi"], number));
            assert!(is_numbered(&numbered) && !is_numbered(&plain));
            assert_eq!(subscription_of(&numbered), subscription_of(&plain));
            for sent in [&plain, &numbered] {
                let mut written = Vec::new();
                for_client(sent, b'*', |piece| written.extend_from_slice(piece));
                assert_eq!(written, [b"*", &plain[1..]].concat());
            }
        }
    }
}
