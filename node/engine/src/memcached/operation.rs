//! A memcached command's operation on one key. A classic command is represented as the equivalent meta command, and
//! differs only in the wording of its reply.

use super::Words;
use crate::time::UnixMs;

/// An exptime above this is an absolute Unix time rather than a number of seconds from now.
const RELATIVE_S_MAX: u64 = 30 * 24 * 60 * 60;
/// Later times are clamped to this, so that they fit in a Redis expiry.
const UNIX_S_MAX: u64 = 1 << 36;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    Get,
    Store,
    Delete,
    Count,
    Touch,
    Debug,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoreMode {
    Set,
    Add,
    Replace,
    Append,
    Prepend,
    Increment,
    Decrement,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation<'a> {
    pub verb: Verb,
    /// The key as written in the line, which is base64 if the `b` flag is set. Empty for the classic multi-key
    /// commands.
    pub key: &'a [u8],
    /// The flags of a meta command as they were written. `None` for a classic command.
    pub(crate) meta: Option<&'a [u8]>,
    /// A bit for each flag, by its letter.
    pub(super) letters: u64,
    pub(crate) mode: StoreMode,
    /// `T`.
    pub(crate) exptime: Option<i64>,
    /// `N`: the exptime of an item that is created on a miss.
    pub(crate) vivify: Option<i64>,
    /// `R`: an item that expires before this exptime should be refilled.
    pub(crate) recache: Option<i64>,
    /// `F`.
    pub(crate) client_flags: u32,
    /// `C`.
    pub(crate) compare: Option<u64>,
    /// `E`.
    pub(crate) new_cas: Option<u64>,
    /// `J`.
    pub(crate) initial: u64,
    /// The amount to increment or decrement by (meta flag `D`).
    pub(crate) delta: u64,
}

impl<'a> Operation<'a> {
    pub(super) fn new(verb: Verb, key: &'a [u8]) -> Self {
        Self {
            verb,
            key,
            meta: None,
            letters: 0,
            mode: if verb == Verb::Count { StoreMode::Increment } else { StoreMode::Set },
            exptime: None,
            vivify: None,
            recache: None,
            client_flags: 0,
            compare: None,
            new_cas: None,
            initial: 0,
            delta: 1,
        }
    }

    /// The name of the command that executes this operation. ACL permissions apply to these names.
    #[must_use]
    pub fn command(&self) -> &'static str {
        match self.verb {
            Verb::Get if self.exptime.or(self.vivify).or(self.recache).is_some() => "mc.touch",
            Verb::Get | Verb::Debug => "mc.get",
            Verb::Touch => "mc.touch",
            Verb::Store => "mc.set",
            Verb::Count => "mc.incr",
            Verb::Delete => "mc.del",
        }
    }

    /// Whether the request has the flag of this letter.
    #[must_use]
    pub fn has(&self, letter: u8) -> bool {
        self.letters & bit(letter) != 0
    }

    pub(super) fn add(&mut self, letter: u8) {
        self.letters |= bit(letter);
    }

    pub(crate) fn without(&self, letter: u8) -> Self {
        Self { letters: self.letters & !bit(letter), ..self.clone() }
    }

    /// Whether the operation stores its value unconditionally.
    #[must_use]
    pub fn is_plain_set(&self) -> bool {
        self.verb == Verb::Store && self.mode == StoreMode::Set && self.compare.is_none()
    }

    /// The reply line of an `mg` or `me` that found nothing. `None` where a miss has no reply.
    #[must_use]
    pub fn miss(&self) -> Option<Vec<u8>> {
        (self.meta.is_some() && !self.has(b'q')).then(|| self.reply_line(b"EN", |_, _| {}))
    }

    /// Builds a reply line from a code and the flags that the request asked for, in its order. `describe` writes the
    /// flags that describe the item.
    pub(crate) fn reply_line(&self, code: &[u8], mut describe: impl FnMut(u8, &mut Vec<u8>)) -> Vec<u8> {
        let mut line = Vec::with_capacity(64);
        line.extend_from_slice(code);
        for flag in self.flags() {
            match flag {
                [b'O', ..] => line.extend([b" ", flag].into_iter().flatten()),
                [b'k', ..] => {
                    let encoding: &[u8] = if self.has(b'b') { b" b" } else { b"" };
                    line.extend([b" k", self.key, encoding].into_iter().flatten());
                }
                [letter, ..] => describe(*letter, &mut line),
                [] => {}
            }
        }
        line
    }

    /// Whether a flag comes before `T`, and so refers to the item's expiry before the update.
    pub(crate) fn precedes_touch(&self, letter: u8) -> bool {
        let mut letters = self.flags().filter_map(|flag| flag.first().copied());
        letters.find(|found| *found == letter || *found == b'T') == Some(letter)
    }

    fn flags(&self) -> Words<'a> {
        Words(self.meta.unwrap_or_default())
    }
}

fn bit(letter: u8) -> u64 {
    if letter.is_ascii_alphabetic() { 1 << (letter - b'A') } else { 0 }
}

/// When an item with this exptime expires: never for 0, and immediately for a negative one.
pub(crate) fn instant_of(exptime: i64, now: UnixMs) -> Option<UnixMs> {
    match u64::try_from(exptime) {
        Ok(0) => None,
        Ok(seconds @ ..=RELATIVE_S_MAX) => Some(UnixMs(now.0.saturating_add(seconds * 1_000))),
        Ok(unix_s) => Some(UnixMs(unix_s.min(UNIX_S_MAX) * 1_000)),
        Err(_) => Some(UnixMs(0)),
    }
}
