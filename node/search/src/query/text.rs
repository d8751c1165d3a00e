//! Reads the tokens of a query. As in Redis, punctuation that has no meaning separates tokens like a space.

use crate::Error;
use crate::arguments::shown;
use crate::words::{is_letter, take_escaped};

/// The punctuation that begins a token.
const SYNTAX: &[u8] = b"()[]{}|@$-~*%:;\"\\";
const OPERATORS: [&[u8]; 6] = [b"=>", b"==", b"!=", b">", b"<", b"'"];

#[derive(Clone, Copy)]
pub(super) struct Text<'a> {
    whole: &'a [u8],
    rest: &'a [u8],
}

impl<'a> Text<'a> {
    pub(super) fn new(whole: &'a [u8]) -> Self {
        Self { whole, rest: whole }
    }

    pub(super) fn offset(&self) -> usize {
        self.whole.len() - self.rest.len()
    }

    pub(super) fn error(&self) -> Error {
        let near = self.rest.trim_ascii_start().split(u8::is_ascii_whitespace).next().unwrap_or_default();
        Error::Refused(format!("Syntax error at offset {} near {}", self.offset(), shown(near)))
    }

    /// Skips to the next token, and returns its first byte.
    pub(super) fn peek(&mut self) -> Option<u8> {
        loop {
            let (&byte, tail) = self.rest.split_first()?;
            let is_operator = OPERATORS.iter().any(|operator| self.rest.starts_with(operator));
            // An apostrophe, as in "it's", opens no phrase.
            let is_apostrophe = byte == b'\'' && (self.follows_letter() || !tail.contains(&byte));
            if is_letter(byte) || SYNTAX.contains(&byte) || is_operator && !is_apostrophe {
                return Some(byte);
            }
            self.rest = tail;
        }
    }

    pub(super) fn is_at(&mut self, token: &str) -> bool {
        self.peek().is_some() && self.rest.starts_with(token.as_bytes())
    }

    pub(super) fn is_at_word(&mut self) -> bool {
        self.peek().is_some_and(|byte| is_letter(byte) || byte == b'\\') && !self.is_at("ismissing(")
    }

    /// Takes the token if it is next.
    pub(super) fn take(&mut self, token: &str) -> bool {
        let mut ahead = *self;
        let rest = ahead.peek().and_then(|_| ahead.rest.strip_prefix(token.as_bytes()));
        rest.inspect(|rest| self.rest = rest).is_some()
    }

    /// Takes the byte if it follows without a space.
    pub(super) fn take_adjacent(&mut self, byte: u8) -> bool {
        self.rest.strip_prefix(&[byte]).inspect(|rest| self.rest = rest).is_some()
    }

    /// Takes a star that does not begin a pattern.
    pub(super) fn take_lone_star(&mut self) -> bool {
        !self.rest.get(1).is_some_and(|next| is_letter(*next) || b"\\$".contains(next)) && self.take_adjacent(b'*')
    }

    pub(super) fn expect(&mut self, token: &str) -> Result<(), Error> {
        self.take(token).then_some(()).ok_or_else(|| self.error())
    }

    pub(super) fn expect_keyword(&mut self, keyword: &str) -> Result<(), Error> {
        let before = *self;
        self.word()?.eq_ignore_ascii_case(keyword.as_bytes()).then_some(()).ok_or_else(|| before.error())
    }

    pub(super) fn word(&mut self) -> Result<Vec<u8>, Error> {
        self.peek();
        self.token(is_letter)
    }

    /// A number or a name, which may have punctuation.
    pub(super) fn value(&mut self) -> Result<Vec<u8>, Error> {
        self.rest = self.rest.trim_ascii_start();
        self.token(|byte| is_letter(byte) || b"+-.".contains(&byte))
    }

    /// The text between quotes, with its escapes, if a quote is next.
    pub(super) fn quoted(&mut self) -> Option<Vec<u8>> {
        let (&quote, inner) = self.rest.split_first().filter(|(first, _)| b"\"'".contains(first))?;
        let mut rest = inner;
        take_escaped(&mut rest, |byte| byte != quote);
        self.rest = rest.strip_prefix(&[quote])?;
        Some(inner.split_at(inner.len() - rest.len()).0.to_vec())
    }

    /// Like [`is_at`](Self::is_at) between braces, where punctuation belongs to a tag.
    pub(super) fn is_at_in_tag(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_ascii_start();
        self.rest.starts_with(token.as_bytes())
    }

    pub(super) fn take_in_tag(&mut self, byte: u8) -> bool {
        self.rest = self.rest.trim_ascii_start();
        self.take_adjacent(byte)
    }

    /// One tag between braces, without its quotes and escapes.
    pub(super) fn tag(&mut self) -> Result<Vec<u8>, Error> {
        if let Some(quoted) = self.quoted() {
            return Ok(take_escaped(&mut &quoted[..], |_| true));
        }
        self.token(|byte| !b"{}|*".contains(&byte)).map(|tag| tag.trim_ascii().to_vec())
    }

    fn token(&mut self, belongs: impl Fn(u8) -> bool) -> Result<Vec<u8>, Error> {
        Some(take_escaped(&mut self.rest, belongs)).filter(|token| !token.is_empty()).ok_or_else(|| self.error())
    }

    fn follows_letter(&self) -> bool {
        self.whole.split_at(self.offset()).0.last().is_some_and(|last| is_letter(*last))
    }
}
