//! A value inside a document, and how to step from it to its children.

use std::borrow::Cow;
use std::ops::Range;

use memchr::{memchr, memchr2, memchr3};

use crate::DEPTH_MAX;

#[derive(Clone, Copy, Debug)]
pub struct Node<'a> {
    pub text: &'a [u8],
    /// The quoted name of an object's member. Empty for other values.
    pub quoted_name: &'a [u8],
    /// The offset of `text` in the document.
    pub start: usize,
    /// How many arrays and objects enclose the value.
    pub depth: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Null,
    Boolean,
    Integer,
    /// A number with a fraction or an exponent, or beyond 64 bits.
    Number,
    String,
    Array,
    Object,
}

impl Kind {
    /// The reply of `JSON.TYPE`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Boolean => "boolean",
            Self::Integer => "integer",
            Self::Number => "number",
            Self::String => "string",
            Self::Array => "array",
            Self::Object => "object",
        }
    }
}

impl<'a> Node<'a> {
    #[must_use]
    pub fn root(document: &'a [u8]) -> Self {
        Self { text: document, quoted_name: &[], start: 0, depth: 0 }
    }

    #[must_use]
    pub fn kind(self) -> Kind {
        match self.text.first() {
            Some(b'{') => Kind::Object,
            Some(b'[') => Kind::Array,
            Some(b'"') => Kind::String,
            Some(b't' | b'f') => Kind::Boolean,
            Some(b'n') | None => Kind::Null,
            Some(_) if self.as_i64().is_some() => Kind::Integer,
            Some(_) => Kind::Number,
        }
    }

    /// The value's place in the document.
    #[must_use]
    pub fn range(self) -> Range<usize> {
        self.start..self.start + self.text.len()
    }

    /// The offset of the closing bracket or quote.
    #[must_use]
    pub fn last_offset(self) -> usize {
        self.range().end.saturating_sub(1)
    }

    /// The text between the brackets or quotes.
    #[must_use]
    pub fn inner(self) -> &'a [u8] {
        if let [_, inner @ .., _] = self.text { inner } else { &[] }
    }

    /// The elements of an array, or the members of an object.
    pub fn children(self) -> impl Iterator<Item = Self> {
        let is_object = self.text.starts_with(b"{");
        let has_children = (is_object || self.text.starts_with(b"[")) && self.depth < DEPTH_MAX;
        let mut rest = if has_children { self.inner() } else { &[] };
        std::iter::from_fn(move || {
            rest.first()?;
            let (quoted_name, value) = rest.split_at(if is_object { string_len(rest) } else { 0 });
            let value = value.get(usize::from(is_object)..)?;
            let (text, tail) = value.split_at(value_len(value));
            rest = tail.get(1..).unwrap_or_default();
            Some(Self { text, quoted_name, start: self.last_offset() - value.len(), depth: self.depth + 1 })
        })
    }

    #[must_use]
    pub fn member(self, quoted_name: &[u8]) -> Option<Self> {
        self.text.starts_with(b"{").then(|| self.children().find(|member| member.quoted_name == quoted_name))?
    }

    /// A negative index counts from the end.
    #[must_use]
    pub fn element(self, index: i64) -> Option<Self> {
        let distance = usize::try_from(index.unsigned_abs()).ok().filter(|_| self.text.starts_with(b"["))?;
        self.children().nth(if index < 0 { self.children().count().checked_sub(distance)? } else { distance })
    }

    /// The name of an object's member.
    #[must_use]
    pub fn name(self) -> Option<Cow<'a, [u8]>> {
        Self::root(self.quoted_name).as_string()
    }

    /// The UTF-8 bytes of a string.
    #[must_use]
    pub fn as_string(self) -> Option<Cow<'a, [u8]>> {
        self.text.starts_with(b"\"").then_some(())?;
        match memchr(b'\\', self.text) {
            None => Some(self.inner().into()),
            Some(_) => serde_json::from_slice::<String>(self.text).ok().map(|text| text.into_bytes().into()),
        }
    }

    #[must_use]
    pub fn as_i64(self) -> Option<i64> {
        self.as_number_text()?.parse().ok()
    }

    #[must_use]
    pub fn as_f64(self) -> Option<f64> {
        self.as_number_text()?.parse().ok()
    }

    /// Whether two values are the same, whatever the order of their members. An integer differs from other numbers.
    #[must_use]
    pub fn equals(self, other: Node<'_>) -> bool {
        match (self.kind(), other.kind()) {
            (Kind::Number, Kind::Number) => self.as_f64() == other.as_f64(),
            (Kind::Array, Kind::Array) | (Kind::Object, Kind::Object) => {
                let ours = self.sorted_children();
                // Reading further would make the cost depend on the larger value.
                other.children().take(ours.len() + 1).count() == ours.len()
                    && (ours.iter().zip(other.sorted_children()))
                        .all(|(ours, theirs)| ours.quoted_name == theirs.quoted_name && ours.equals(theirs))
            }
            _ => self.text == other.text,
        }
    }

    fn sorted_children(self) -> Vec<Self> {
        let mut children: Vec<_> = self.children().collect();
        children.sort_by_key(|child| child.quoted_name);
        children
    }

    fn as_number_text(self) -> Option<&'a str> {
        matches!(self.text.first()?, b'-' | b'0'..=b'9').then(|| str::from_utf8(self.text).ok())?
    }
}

/// The length of the value at the start of `text`.
fn value_len(text: &[u8]) -> usize {
    match text.first() {
        Some(b'"') => string_len(text),
        Some(b'[') => container_len(text, b'[', b']'),
        Some(b'{') => container_len(text, b'{', b'}'),
        _ => text.iter().position(|byte| *byte == b',').unwrap_or(text.len()),
    }
}

/// The length of the string at the start of `text`, with its quotes.
pub(crate) fn string_len(text: &[u8]) -> usize {
    let mut at = 1;
    while let Some(distance) = text.get(at..).and_then(|rest| memchr2(b'"', b'\\', rest)) {
        at += distance;
        if text.get(at) == Some(&b'"') {
            return at + 1;
        }
        at += 2;
    }
    text.len()
}

fn container_len(text: &[u8], open: u8, close: u8) -> usize {
    let mut depth = 0_usize;
    let mut rest = text;
    while let Some(found) = memchr3(b'"', open, close, rest).and_then(|at| rest.get(at..)) {
        let mut len = 1;
        match found.first() {
            Some(b'"') => len = string_len(found),
            Some(byte) if *byte == open => depth += 1,
            _ => depth = depth.saturating_sub(1),
        }
        rest = found.split_at(len).1;
        if depth == 0 {
            return text.len() - rest.len();
        }
    }
    text.len()
}
