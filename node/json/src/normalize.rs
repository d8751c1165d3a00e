//! Turns valid JSON into a document: text without white space, with one spelling for each string, and with no name twice
//! in an object. Members keep their order, and numbers stay as they were written.

use std::collections::BTreeMap;
use std::ops::Range;

use memchr::memchr;
use serde::de::IgnoredAny;

use crate::node::string_len;
use crate::{DEPTH_MAX, Error};

/// A shorter number without an exponent is within the range of a double.
const PLAIN_DIGITS_MAX: usize = 300;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Normalized {
    pub text: Vec<u8>,
    /// How deeply its arrays and objects are nested.
    pub depth: usize,
}

impl Normalized {
    /// Checks that the value may be put inside `depth` arrays and objects.
    pub fn check_depth(&self, depth: usize) -> Result<(), Error> {
        if self.depth + depth > DEPTH_MAX { Err(Error::TooDeep) } else { Ok(()) }
    }
}

/// Validates and normalizes a client's text.
pub fn normalize(input: &[u8]) -> Result<Normalized, Error> {
    let input = str::from_utf8(input).map_err(|error| Error::Json(error.to_string()))?;
    serde_json::from_str::<IgnoredAny>(input)?;
    let mut out = Vec::with_capacity(input.len());
    // The names of the members of all open objects, and for each open array or object the index of its first name.
    let mut names: Vec<Range<usize>> = Vec::new();
    let mut open: Vec<usize> = Vec::new();
    let mut last_string = 0..0;
    let mut depth = 0;
    let mut rest = input.as_bytes();
    while let Some(&byte) = rest.first() {
        let len = match byte {
            b'"' => string_len(rest),
            b'-' | b'0'..=b'9' => number_len(rest)?,
            _ => 1,
        };
        let (token, tail) = rest.split_at(len);
        rest = tail;
        match byte {
            b' ' | b'\t' | b'\n' | b'\r' => continue,
            b'"' => {
                last_string.start = out.len();
                push_string(token, &mut out)?;
                last_string.end = out.len();
                continue;
            }
            b':' => names.push(last_string.clone()),
            b'[' | b'{' if open.len() == DEPTH_MAX => return Err(Error::TooDeep),
            b'[' | b'{' => {
                open.push(names.len());
                depth = depth.max(open.len());
            }
            b']' | b'}' => {
                let first = open.pop().unwrap_or_default();
                drop_repeated_members(names.get_mut(first..).unwrap_or_default(), &mut out);
                names.truncate(first);
            }
            _ => {}
        }
        out.extend_from_slice(token);
    }
    Ok(Normalized { text: out, depth })
}

/// A number that is not an integer, as a document spells it. `None` if it is not finite.
#[must_use]
pub fn number_text(number: f64) -> Option<String> {
    serde_json::Number::from_f64(number).map(|number| number.to_string())
}

/// A string as a document spells it.
#[must_use]
pub fn quoted(text: &str) -> Vec<u8> {
    serde_json::to_vec(text).unwrap_or_default()
}

fn push_string(token: &[u8], out: &mut Vec<u8>) -> Result<(), Error> {
    match memchr(b'\\', token) {
        None => out.extend_from_slice(token),
        Some(_) => serde_json::to_writer(out, &serde_json::from_slice::<String>(token)?)?,
    }
    Ok(())
}

/// The length of the number at the start of `text`, if a double can hold it.
fn number_len(text: &[u8]) -> Result<usize, Error> {
    let digits = text.iter().take_while(|byte| matches!(byte, b'0'..=b'9' | b'-' | b'.')).count();
    let exponent = text.iter().skip(digits).take_while(|byte| matches!(byte, b'0'..=b'9' | b'-' | b'+' | b'e' | b'E'));
    let len = digits + exponent.count();
    if len > digits || digits > PLAIN_DIGITS_MAX {
        serde_json::from_slice::<f64>(text.split_at(len).0)?;
    }
    Ok(len)
}

/// Rewrites the object at the end of `out`, which lacks its closing brace, if it has a name twice. As in JavaScript,
/// the last value takes the place of the first.
fn drop_repeated_members(names: &mut [Range<usize>], out: &mut Vec<u8>) {
    let text = |range: &Range<usize>| out.get(range.clone()).unwrap_or_default();
    names.sort_unstable_by_key(|name| (name.len(), text(name)));
    if !names.array_windows().any(|[first, second]| text(first) == text(second)) {
        return;
    }
    names.sort_unstable_by_key(|name| name.start);
    let ends = names.iter().skip(1).map(|next| next.start - 1).chain([out.len()]);
    let mut last: BTreeMap<_, _> = names.iter().zip(ends).map(|(name, end)| (text(name), name.start..end)).collect();
    let members: Vec<_> = names.iter().filter_map(|name| Some(text(&last.remove(text(name))?))).collect();
    let members = members.join(&b',');
    out.truncate(names.first().map_or(0, |first| first.start));
    out.extend(members);
}
