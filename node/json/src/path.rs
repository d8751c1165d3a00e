//! Paths, in both of Redis's syntaxes: JSONPath, which begins with `$`, and the legacy syntax, such as `.a[0]`.
//!
//! `jsonpath-rust` parses what stands in brackets, by RFC 9535. Redis is looser outside them, so this file splits a path
//! into its segments. `select` follows them through a document.

mod filter;
mod select;

use std::sync::LazyLock;

use jsonpath_rust::parser::model::{Segment, Selector};
use jsonpath_rust::parser::parse_json_path;
use regex::{Captures, Regex};

pub use self::select::Budget;
use self::select::Selection;
use crate::{Error, Node};

const PATH_BYTES_MAX: usize = 64 << 10;
/// How deeply brackets and parentheses may be nested.
const NESTING_MAX: usize = 16;
/// The parser's time grows exponentially with the nesting of function calls. So each level also quarters the length that
/// a pair of brackets may have.
const CALLS_MAX: usize = 3;

/// A string literal, which stays as it is, or Redis's `value =~ pattern`.
static REGEX_OPERATOR: LazyLock<Option<Regex>> = LazyLock::new(|| {
    let string = r#"(?:"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*')"#;
    let query = format!(r"[@$](?:\.[^ .\[\]()=!<>&|]+|\[(?:{string}|-?[0-9]+)\])*");
    Regex::new(&format!("({query}) *=~ *({string}|{query})|{string}")).ok()
});

#[derive(Clone, Debug, PartialEq)]
pub struct Path {
    segments: Vec<Segment>,
    /// A command replies to a legacy path with one value, and to a JSONPath with all.
    pub is_legacy: bool,
}

impl Path {
    pub fn parse(text: &[u8]) -> Result<Self, Error> {
        if text.len() > PATH_BYTES_MAX {
            return Err(Error::Path(format!("it is longer than {PATH_BYTES_MAX} bytes")));
        }
        let text = str::from_utf8(text).map_err(|error| Error::Path(error.to_string()))?;
        let after_root = text.strip_prefix('$').filter(|rest| rest.is_empty() || rest.starts_with(['.', '[']));
        let mut rest = after_root.unwrap_or(if text == "." { "" } else { text });
        let mut segments = Vec::new();
        while !rest.is_empty() {
            let is_descendant = rest.starts_with("..");
            let dotted = rest.strip_prefix(if is_descendant { ".." } else { "." });
            if dotted.is_none() && !segments.is_empty() && !rest.starts_with('[') {
                return Err(Error::Path(format!("a dot or a bracket must come before {rest:?}")));
            }
            rest = dotted.unwrap_or(rest);
            let segment = take_segment(&mut rest)?;
            segments.push(if is_descendant { Segment::Descendant(Box::new(segment)) } else { segment });
        }
        Ok(Self { segments, is_legacy: after_root.is_none() })
    }

    #[must_use]
    pub fn is_root(&self) -> bool {
        self.segments.is_empty()
    }

    /// Whether the path has only names and indexes, and so selects at most one value.
    #[must_use]
    pub fn is_singular(&self) -> bool {
        self.segments.iter().all(|segment| matches!(segment, Segment::Selector(Selector::Name(_) | Selector::Index(_))))
    }

    /// The path without its last segment, and that segment's name, if it is one.
    #[must_use]
    pub fn split_name(&self) -> Option<(Self, &str)> {
        let [parent @ .., Segment::Selector(Selector::Name(name))] = &self.segments[..] else { return None };
        Some((Self { segments: parent.to_vec(), ..*self }, name))
    }

    /// The values that the path selects. A value comes before those inside it.
    pub fn select<'a>(&self, document: &'a [u8], budget: &mut Budget) -> Result<Vec<Node<'a>>, Error> {
        let root = Node::root(document);
        Selection::new(root, budget).follow(root, &self.segments)
    }
}

/// Takes a name, a wildcard or a pair of brackets from the start of `rest`.
fn take_segment(rest: &mut &str) -> Result<Segment, Error> {
    let len = if rest.starts_with('[') { brackets_len(rest)? } else { rest.find(['.', '[']).unwrap_or(rest.len()) };
    let (text, tail) = rest.split_at(len);
    *rest = tail;
    match text {
        "" => Err(Error::Path("a name must follow a dot".into())),
        "*" | "[*]" => Ok(Segment::Selector(Selector::Wildcard)),
        _ if text.starts_with('[') => parse_brackets(text),
        name => Ok(Segment::Selector(Selector::Name(name.into()))),
    }
}

fn parse_brackets(text: &str) -> Result<Segment, Error> {
    let as_search = |found: &Captures<'_>| match found.get(1).zip(found.get(2)) {
        Some((value, pattern)) => format!("search({},{})", value.as_str(), pattern.as_str()),
        None => found.get_match().as_str().to_owned(),
    };
    let operator = text.contains("=~").then(|| REGEX_OPERATOR.as_ref()).flatten();
    let standard = operator.map_or(text.into(), |operator| operator.replace_all(text, as_search));
    let segment = parse_json_path(&format!("${standard}")).ok().and_then(|mut query| query.segments.pop());
    segment.ok_or_else(|| Error::Path(format!("{text} is no list of names, indexes, slices or filters")))
}

/// The length of the brackets at the start of `text`, with all that they enclose.
fn brackets_len(text: &str) -> Result<usize, Error> {
    // For each open bracket or parenthesis, whether it belongs to a function call.
    let mut open = Vec::new();
    let mut quote = None;
    let mut follows_name = false;
    let mut calls = 0;
    let mut bytes = text.bytes().enumerate();
    while let Some((at, byte)) = bytes.next() {
        match (quote, byte) {
            (Some(_), b'\\') => drop(bytes.next()),
            (Some(_), _) => quote = quote.filter(|quote| *quote != byte),
            (None, b'"' | b'\'') => quote = Some(byte),
            (None, b'[' | b'(') => open.push(byte == b'(' && follows_name),
            (None, b']' | b')') => drop(open.pop()),
            (None, _) => {}
        }
        follows_name = byte.is_ascii_alphabetic() || follows_name && byte.is_ascii_whitespace();
        if open.is_empty() {
            return Ok(at + 1);
        }
        calls = open.iter().filter(|is_call| **is_call).count().max(calls);
        if open.len() > NESTING_MAX || calls > CALLS_MAX || at > PATH_BYTES_MAX >> (2 * calls) {
            return Err(Error::Path("it is nested too deeply for its length".into()));
        }
    }
    Err(Error::Path("a bracket is not closed".into()))
}
