//! A backtracking matcher for the patterns of Lua 5.1 (reference manual, section 5.4.1) that polls while it works.
//!
//! A poll may raise a Lua error, which jumps over these frames, so no value in this file may need dropping.

use std::ffi::CStr;

const CAPTURES_MAX: usize = 32;
/// About how many bytes are examined between two polls.
const STEPS_PER_POLL: usize = 20_000;

/// The error is Lua's message. As in Lua, a malformed part of a pattern is an error only once matching reaches it.
pub(super) type MatchResult<T> = Result<T, &'static CStr>;

#[derive(Clone, Copy)]
pub(super) enum Capture<'a> {
    /// A capture that starts at this offset, and whose closing parenthesis has not been reached.
    Open(usize),
    Text(&'a [u8]),
    /// `()` at this offset.
    Position(usize),
}

pub(super) struct Matcher<'a, P> {
    pub(super) subject: &'a [u8],
    captures: [Capture<'a>; CAPTURES_MAX],
    count: usize,
    steps: usize,
    poll: P,
}

impl<'a, P: Fn() + Copy> Matcher<'a, P> {
    pub(super) fn new(subject: &'a [u8], poll: P) -> Self {
        Self { subject, captures: [Capture::Open(0); CAPTURES_MAX], count: 0, steps: 0, poll }
    }

    /// Returns the start and end of the first match at or after `from`. An anchored pattern matches only at `from`.
    pub(super) fn find(
        &mut self,
        pattern: &[u8],
        from: usize,
        is_anchored: bool,
    ) -> MatchResult<Option<(usize, usize)>> {
        let first_class = required_class(pattern).filter(|_| !is_anchored);
        let mut start = from;
        while start <= if is_anchored { from } else { self.subject.len() } {
            if let Some(class) = first_class {
                start += self.span(class, false, self.rest(start));
                if start == self.subject.len() {
                    break;
                }
            }
            self.count = 0;
            if let Some(end) = self.run(pattern, start)? {
                return Ok(Some((start, end)));
            }
            start += 1;
        }
        Ok(None)
    }

    /// Like `find`, but searches for literal text.
    pub(super) fn find_plain(&mut self, text: &[u8], from: usize) -> Option<(usize, usize)> {
        let Some(first) = text.first() else { return Some((from, from)) };
        let offset = self.rest(from).windows(text.len()).position(|window| {
            window.first() == Some(first) && {
                self.count_steps(text.len());
                window == text
            }
        })?;
        Some((from + offset, from + offset + text.len()))
    }

    /// The captures of the last match.
    pub(super) fn captures(&self) -> &[Capture<'a>] {
        self.captures.get(..self.count).unwrap_or_default()
    }

    pub(super) fn slice(&self, start: usize, end: usize) -> &'a [u8] {
        self.subject.get(start..end).unwrap_or_default()
    }

    pub(super) fn rest(&self, at: usize) -> &'a [u8] {
        self.subject.get(at..).unwrap_or_default()
    }

    pub(super) fn count_steps(&mut self, steps: usize) {
        self.steps += steps;
        if self.steps >= STEPS_PER_POLL {
            self.steps = 0;
            (self.poll)();
        }
    }

    /// Matches `pattern` at `at`, and returns where the match ends. Recurses once for each repetition and parenthesis.
    fn run(&mut self, mut pattern: &[u8], mut at: usize) -> MatchResult<Option<usize>> {
        loop {
            self.count_steps(1);
            let (matched, rest) = match pattern {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok((at == self.subject.len()).then_some(at)),
                [b'(', b')', rest @ ..] => return self.open(Capture::Position(at), rest, at),
                [b'(', rest @ ..] => return self.open(Capture::Open(at), rest, at),
                [b')', rest @ ..] => return self.close(rest, at),
                [b'%', b'b', open, close, rest @ ..] => (self.balanced(*open, *close, at), rest),
                [b'%', b'b', ..] => return Err(c"unbalanced pattern"),
                [b'%', b'f', rest @ ..] if rest.starts_with(b"[") => {
                    let (set, rest) = split_class(rest)?;
                    self.count_steps(set.len());
                    let has = |at: usize| class_has(set, self.subject.get(at).copied().unwrap_or(0));
                    ((has(at) && !has(at.wrapping_sub(1))).then_some(0), rest)
                }
                [b'%', b'f', ..] => return Err(c"missing '[' after '%f' in pattern"),
                [b'%', digit @ b'0'..=b'9', rest @ ..] => (self.back_reference(*digit, at)?, rest),
                _ => match split_class(pattern)? {
                    (class, [b'?', rest @ ..]) => return self.greedy(class, (0, 1), rest, at),
                    (class, [b'*', rest @ ..]) => return self.greedy(class, (0, usize::MAX), rest, at),
                    (class, [b'+', rest @ ..]) => return self.greedy(class, (1, usize::MAX), rest, at),
                    (class, [b'-', rest @ ..]) => return self.lazy(class, rest, at),
                    (class, rest) => (self.accepts(class, at).then_some(1), rest),
                },
            };
            let Some(len) = matched else { return Ok(None) };
            (pattern, at) = (rest, at + len);
        }
    }

    fn accepts(&mut self, class: &[u8], at: usize) -> bool {
        self.count_steps(class.len());
        self.subject.get(at).is_some_and(|byte| class_has(class, *byte))
    }

    /// Counts the leading bytes of `text` that are in `class`, or that are outside of it if `is_member` is false.
    #[inline]
    fn span(&mut self, class: &[u8], is_member: bool, text: &[u8]) -> usize {
        // Each test against a long set is counted. Other classes are counted once for each part.
        const SHORT_BYTES: usize = 32;
        let part_len = if class.len() > SHORT_BYTES { 1 } else { STEPS_PER_POLL / SHORT_BYTES };
        // The caller has scanned the class, even if the text is empty.
        self.count_steps(class.len());
        let mut len = 0;
        for part in text.chunks(part_len) {
            let end = match *class {
                [b'%', name] => part.iter().position(|byte| escape_has(name, *byte) != is_member),
                [literal] if literal != b'.' => part.iter().position(|byte| (*byte == literal) != is_member),
                _ => part.iter().position(|byte| class_has(class, *byte) != is_member),
            };
            self.count_steps(end.unwrap_or(part.len()) * class.len());
            if let Some(end) = end {
                return len + end;
            }
            len += part.len();
        }
        len
    }

    fn greedy(
        &mut self,
        class: &[u8],
        (min, max): (usize, usize),
        rest: &[u8],
        at: usize,
    ) -> MatchResult<Option<usize>> {
        let text = self.rest(at);
        let longest = self.span(class, true, text.get(..max).unwrap_or(text));
        for len in (min..longest + 1).rev() {
            if let Some(end) = self.run(rest, at + len)? {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }

    fn lazy(&mut self, class: &[u8], rest: &[u8], mut at: usize) -> MatchResult<Option<usize>> {
        loop {
            let end = self.run(rest, at)?;
            if end.is_some() || !self.accepts(class, at) {
                return Ok(end);
            }
            at += 1;
        }
    }

    fn open(&mut self, capture: Capture<'a>, rest: &[u8], at: usize) -> MatchResult<Option<usize>> {
        self.set(self.count, capture)?;
        self.count += 1;
        let end = self.run(rest, at)?;
        self.count -= usize::from(end.is_none());
        Ok(end)
    }

    fn close(&mut self, rest: &[u8], at: usize) -> MatchResult<Option<usize>> {
        let innermost = self.captures().iter().enumerate().rfind(|(_, capture)| matches!(capture, Capture::Open(_)));
        let Some((index, &Capture::Open(start))) = innermost else { return Err(c"invalid pattern capture") };
        self.set(index, Capture::Text(self.slice(start, at)))?;
        let end = self.run(rest, at)?;
        if end.is_none() {
            self.set(index, Capture::Open(start))?;
        }
        Ok(end)
    }

    fn set(&mut self, index: usize, capture: Capture<'a>) -> MatchResult<()> {
        *self.captures.get_mut(index).ok_or(c"too many captures")? = capture;
        Ok(())
    }

    /// Matches `%b`, and returns the length of the match.
    fn balanced(&mut self, open: u8, close: u8, at: usize) -> Option<usize> {
        let mut depth = 1_usize;
        let inner = self.rest(at).strip_prefix(&[open])?.iter().position(|&byte| {
            self.count_steps(1);
            depth = if byte == close { depth - 1 } else { depth + usize::from(byte == open) };
            depth == 0
        })?;
        Some(inner + 2)
    }

    /// Matches a back reference (`%1` to `%9`), and returns the length of the match.
    fn back_reference(&mut self, digit: u8, at: usize) -> MatchResult<Option<usize>> {
        match self.captures().get(usize::from(digit.wrapping_sub(b'1'))) {
            None | Some(Capture::Open(_)) => Err(c"invalid capture index"),
            Some(Capture::Position(_)) => Ok(None),
            Some(&Capture::Text(text)) => {
                self.count_steps(text.len());
                Ok(self.rest(at).starts_with(text).then_some(text.len()))
            }
        }
    }
}

/// Returns the class of the first byte of every match, if the start of the pattern requires one.
fn required_class(pattern: &[u8]) -> Option<&[u8]> {
    match pattern.strip_prefix(b"(").unwrap_or(pattern) {
        [] | [b'$'] | [b'(' | b')', ..] | [b'%', b'b' | b'f' | b'0'..=b'9', ..] => None,
        pattern => match split_class(pattern).ok()? {
            (_, [b'?' | b'*' | b'-', ..]) => None,
            (class, _) => Some(class),
        },
    }
}

/// Splits a character class off the front of a pattern: `x`, `.`, `%x` or `[set]`.
#[inline]
fn split_class(pattern: &[u8]) -> MatchResult<(&[u8], &[u8])> {
    let len = match pattern {
        [b'%', ..] => 2,
        [b'[', b'^', members @ ..] | [b'[', members @ ..] => {
            // The first member may be a closing bracket.
            let mut members = members;
            loop {
                let ([b'%', _, rest @ ..] | [_, rest @ ..]) = members else {
                    return Err(c"malformed pattern (missing ']')");
                };
                if rest.starts_with(b"]") {
                    break pattern.len() - rest.len() + 1;
                }
                members = rest;
            }
        }
        _ => 1,
    };
    pattern.split_at_checked(len).ok_or(c"malformed pattern (ends with '%')")
}

fn class_has(class: &[u8], byte: u8) -> bool {
    match class {
        [b'.'] => true,
        [b'%', name] => escape_has(*name, byte),
        [b'[', b'^', members @ ..] => !set_has(members, byte),
        [b'[', members @ ..] => set_has(members, byte),
        literal => literal.first() == Some(&byte),
    }
}

/// `members` ends with the closing bracket.
fn set_has(mut members: &[u8], byte: u8) -> bool {
    loop {
        let (has, rest) = match members {
            [] | [_] => return false,
            [b'%', name, rest @ ..] => (escape_has(*name, byte), rest),
            [low, b'-', high, rest @ ..] if !rest.is_empty() => ((*low..=*high).contains(&byte), rest),
            [member, rest @ ..] => (*member == byte, rest),
        };
        if has {
            return true;
        }
        members = rest;
    }
}

/// Returns whether the class `%name` contains `byte`.
#[inline]
fn escape_has(name: u8, byte: u8) -> bool {
    /// For each byte, bit `n` tells whether the class with the name `b'A' + n` contains it.
    #[allow(clippy::indexing_slicing, reason = "the compiler evaluates this")]
    static CLASSES: [u64; 256] = {
        let mut classes = [0; 256];
        let mut at = 0;
        while at < 256 * 64 {
            let byte = at / 64;
            let bit = at % 64;
            classes[byte] |= (named_class_has(b'A' + bit as u8, byte as u8) as u64) << bit;
            at += 1;
        }
        classes
    };
    match name.wrapping_sub(b'A') {
        bit @ 0..64 => CLASSES.get(usize::from(byte)).is_some_and(|classes| classes >> bit & 1 == 1),
        _ => name == byte,
    }
}

const fn named_class_has(name: u8, byte: u8) -> bool {
    let has = match name.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b'\t'..=b'\r' | b' '),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return name == byte,
    };
    has == name.is_ascii_lowercase()
}
