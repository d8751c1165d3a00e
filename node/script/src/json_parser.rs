//! A JSON parser that is compatible with lua-cjson. It accepts RFC 8259, and also any number that C's `strtod` accepts.
//!
//! The parser pushes values onto Lua's stack, so it owns nothing that needs dropping: see `values`.

use crate::arguments::Failure;
use crate::values::Builder;

type ParseResult<T> = std::result::Result<T, Failure>;

/// Parses JSON text and pushes its value. `unescaped` is a buffer for strings.
pub(super) fn parse(
    out: &mut Builder<'_>,
    unescaped: &mut Vec<u8>,
    bytes: &[u8],
    depth_max: usize,
    invalid_numbers: bool,
) -> ParseResult<()> {
    if bytes.len() >= 2 && bytes.iter().take(2).any(|byte| *byte == 0) {
        return Err(Failure::message("JSON parser does not support UTF-16 or UTF-32"));
    }
    let mut parser = Parser { out, unescaped, bytes, at: 0, depth: 0, depth_max, invalid_numbers };
    let token = parser.token();
    parser.value(token)?;
    match parser.token() {
        Token { kind: Kind::End, .. } => Ok(()),
        token => Err(token.unexpected("the end")),
    }
}

#[derive(Clone, Copy)]
struct Token {
    kind: Kind,
    /// The offset of the token's start, or of the error in an invalid token.
    at: usize,
}

#[derive(Clone, Copy)]
enum Kind {
    ObjectBegin,
    ObjectEnd,
    ArrayBegin,
    ArrayEnd,
    /// A string without escapes, between these offsets.
    Text(usize, usize),
    /// A string with escapes. `Parser::unescaped` holds it until the next token is read.
    EscapedText,
    Number(f64),
    Boolean(bool),
    Null,
    Colon,
    Comma,
    End,
    Invalid(&'static str),
}

impl Token {
    fn unexpected(&self, expected: &str) -> Failure {
        let found = match &self.kind {
            Kind::ObjectBegin => "T_OBJ_BEGIN",
            Kind::ObjectEnd => "T_OBJ_END",
            Kind::ArrayBegin => "T_ARR_BEGIN",
            Kind::ArrayEnd => "T_ARR_END",
            Kind::Text(..) | Kind::EscapedText => "T_STRING",
            Kind::Number(_) => "T_NUMBER",
            Kind::Boolean(_) => "T_BOOLEAN",
            Kind::Null => "T_NULL",
            Kind::Colon => "T_COLON",
            Kind::Comma => "T_COMMA",
            Kind::End => "T_END",
            Kind::Invalid(reason) => reason,
        };
        Failure::message(format!("Expected {expected} but found {found} at character {}", self.at + 1))
    }
}

struct Parser<'a, 'lua> {
    out: &'a mut Builder<'lua>,
    unescaped: &'a mut Vec<u8>,
    bytes: &'a [u8],
    at: usize,
    depth: usize,
    depth_max: usize,
    /// Whether to accept infinity, NaN, hexadecimal numbers, a plus sign and leading zeros.
    invalid_numbers: bool,
}

impl Parser<'_, '_> {
    /// Parses and pushes the value that starts with `token`.
    fn value(&mut self, token: Token) -> ParseResult<()> {
        match token.kind {
            Kind::Text(start, end) => self.out.text(self.bytes.get(start..end).unwrap_or_default()),
            Kind::EscapedText => self.out.text(self.unescaped),
            Kind::Number(number) => self.out.number(number),
            Kind::Boolean(boolean) => self.out.boolean(boolean),
            Kind::Null => self.out.null(),
            Kind::ObjectBegin => self.object(),
            Kind::ArrayBegin => self.array(),
            _ => Err(token.unexpected("value")),
        }
    }

    fn object(&mut self) -> ParseResult<()> {
        self.descend()?;
        self.out.table()?;
        let mut token = self.token();
        if !matches!(token.kind, Kind::ObjectEnd) {
            loop {
                if !matches!(token.kind, Kind::Text(..) | Kind::EscapedText) {
                    return Err(token.unexpected("object key string"));
                }
                self.value(token)?;
                let colon = self.token();
                if !matches!(colon.kind, Kind::Colon) {
                    return Err(colon.unexpected("colon"));
                }
                let value = self.token();
                self.value(value)?;
                self.out.set_field();
                let separator = self.token();
                match separator.kind {
                    Kind::ObjectEnd => break,
                    Kind::Comma => token = self.token(),
                    _ => return Err(separator.unexpected("comma or object end")),
                }
            }
        }
        self.depth -= 1;
        Ok(())
    }

    fn array(&mut self) -> ParseResult<()> {
        self.descend()?;
        self.out.table()?;
        let mut token = self.token();
        if !matches!(token.kind, Kind::ArrayEnd) {
            let mut count = 0;
            loop {
                count += 1;
                self.value(token)?;
                self.out.set_element(count);
                let separator = self.token();
                match separator.kind {
                    Kind::ArrayEnd => break,
                    Kind::Comma => token = self.token(),
                    _ => return Err(separator.unexpected("comma or array end")),
                }
            }
        }
        self.depth -= 1;
        Ok(())
    }

    fn descend(&mut self) -> ParseResult<()> {
        self.depth += 1;
        if self.depth > self.depth_max {
            return Err(Failure::message(format!("Found too many nested data structures ({})", self.depth)));
        }
        Ok(())
    }

    fn token(&mut self) -> Token {
        while matches!(self.peek(), b' ' | b'\t' | b'\n' | b'\r') {
            self.at += 1;
        }
        let at = self.at;
        let kind = match self.peek() {
            0 => return Token { kind: Kind::End, at },
            b'{' => Kind::ObjectBegin,
            b'}' => Kind::ObjectEnd,
            b'[' => Kind::ArrayBegin,
            b']' => Kind::ArrayEnd,
            b':' => Kind::Colon,
            b',' => Kind::Comma,
            b'"' => {
                let kind = self.string();
                // An invalid string is reported at the offset of the error.
                let at = if matches!(kind, Kind::Invalid(_)) { self.at } else { at };
                return Token { kind, at };
            }
            _ => return Token { kind: self.number_or_word(), at },
        };
        self.at += 1;
        Token { kind, at }
    }

    fn number_or_word(&mut self) -> Kind {
        let rest = self.bytes.get(self.at..).unwrap_or_default();
        if matches!(self.peek(), b'-' | b'0'..=b'9') {
            let is_invalid = matches!(
                rest.strip_prefix(b"-").unwrap_or(rest),
                [b'0', b'x' | b'X' | b'0'..=b'9', ..] | [b'i' | b'I' | b'n' | b'N', ..]
            );
            return if is_invalid && !self.invalid_numbers { Kind::Invalid("invalid number") } else { self.number() };
        }
        for (word, kind) in [("true", Kind::Boolean(true)), ("false", Kind::Boolean(false)), ("null", Kind::Null)] {
            if rest.starts_with(word.as_bytes()) {
                self.at += word.len();
                return kind;
            }
        }
        let has_prefix = |word: &str| rest.get(..3).is_some_and(|start| start.eq_ignore_ascii_case(word.as_bytes()));
        if self.invalid_numbers && (self.peek() == b'+' || has_prefix("inf") || has_prefix("nan")) {
            return self.number();
        }
        Kind::Invalid("invalid token")
    }

    fn number(&mut self) -> Kind {
        match strtod(self.bytes.get(self.at..).unwrap_or_default()) {
            Some((number, len)) => {
                self.at += len;
                Kind::Number(number)
            }
            None => Kind::Invalid("invalid number"),
        }
    }

    /// Parses a string, including both quotes.
    fn string(&mut self) -> Kind {
        let start = self.at + 1;
        let rest = self.bytes.get(start..).unwrap_or_default();
        let plain = rest.split(|byte| matches!(byte, 0 | b'"' | b'\\')).next().unwrap_or_default();
        self.at = start + plain.len();
        if self.peek() == b'"' {
            self.at += 1;
            return Kind::Text(start, start + plain.len());
        }
        self.unescaped.clear();
        self.unescaped.extend_from_slice(plain);
        loop {
            match self.peek() {
                0 => return Kind::Invalid("unexpected end of string"),
                b'"' => break,
                b'\\' => {
                    let byte = match self.peek_at(1) {
                        b'u' => match self.unicode_escape() {
                            Some(character) => {
                                self.unescaped.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
                                continue;
                            }
                            None => return Kind::Invalid("invalid unicode escape code"),
                        },
                        byte @ (b'"' | b'\\' | b'/') => byte,
                        b'b' => 8,
                        b'f' => 12,
                        b'n' => b'\n',
                        b'r' => b'\r',
                        b't' => b'\t',
                        _ => return Kind::Invalid("invalid escape code"),
                    };
                    self.unescaped.push(byte);
                    self.at += 2;
                }
                byte => {
                    self.unescaped.push(byte);
                    self.at += 1;
                }
            }
        }
        self.at += 1;
        Kind::EscapedText
    }

    /// Parses `\uXXXX`, or a surrogate pair of two such escapes.
    fn unicode_escape(&mut self) -> Option<char> {
        let first = self.hex4(2)?;
        if first & 0xf800 != 0xd800 {
            self.at += 6;
            return char::from_u32(first);
        }
        if first & 0x400 != 0 || self.peek_at(6) != b'\\' || self.peek_at(7) != b'u' {
            return None;
        }
        let second = self.hex4(8).filter(|second| second & 0xfc00 == 0xdc00)?;
        self.at += 12;
        char::from_u32(((first & 0x3ff) << 10 | second & 0x3ff) + 0x10000)
    }

    fn hex4(&self, offset: usize) -> Option<u32> {
        let begin = self.at + offset;
        let digits = self.bytes.get(begin..begin + 4).filter(|digits| digits.iter().all(u8::is_ascii_hexdigit))?;
        u32::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()
    }

    /// Returns the next byte, or 0 at the end. As in C, a zero byte also ends the input.
    fn peek(&self) -> u8 {
        self.peek_at(0)
    }

    fn peek_at(&self, offset: usize) -> u8 {
        self.bytes.get(self.at + offset).copied().unwrap_or(0)
    }
}

/// Parses the number at the start of `text` like C's `strtod`: decimal, hexadecimal, infinity or NaN. Returns its value
/// and its length.
fn strtod(text: &[u8]) -> Option<(f64, usize)> {
    let sign = usize::from(matches!(text.first(), Some(b'-' | b'+')));
    let negative = text.first() == Some(&b'-');
    let rest = text.get(sign..).unwrap_or_default();
    let has_prefix =
        |word: &str| rest.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word.as_bytes()));
    let (magnitude, len) = if has_prefix("infinity") {
        (f64::INFINITY, 8)
    } else if has_prefix("inf") {
        (f64::INFINITY, 3)
    } else if has_prefix("nan") {
        (f64::NAN, 3)
    } else if let Some(hex) = hexadecimal(rest) {
        hex
    } else {
        decimal(rest)?
    };
    Some((if negative { -magnitude } else { magnitude }, sign + len))
}

fn decimal(text: &[u8]) -> Option<(f64, usize)> {
    let digits = |from: usize| {
        let rest = text.get(from..).unwrap_or_default();
        rest.iter().take_while(|byte| byte.is_ascii_digit()).count()
    };
    let whole = digits(0);
    let mut len = whole;
    let mut fraction = 0;
    if text.get(len) == Some(&b'.') {
        fraction = digits(len + 1);
        if whole + fraction > 0 {
            len += 1 + fraction;
        }
    }
    if whole + fraction == 0 {
        return None;
    }
    if matches!(text.get(len), Some(b'e' | b'E')) {
        let sign = usize::from(matches!(text.get(len + 1), Some(b'-' | b'+')));
        let exponent = digits(len + 1 + sign);
        if exponent > 0 {
            len += 1 + sign + exponent;
        }
    }
    let number = std::str::from_utf8(text.get(..len)?).ok()?.parse().ok()?;
    Some((number, len))
}

/// Parses `0x` and hexadecimal digits, with an optional fraction and binary exponent.
fn hexadecimal(text: &[u8]) -> Option<(f64, usize)> {
    let rest = text.strip_prefix(b"0x").or_else(|| text.strip_prefix(b"0X"))?;
    let mut value = 0.0f64;
    let mut len = 0;
    let mut digits = 0;
    let mut power = 0i32;
    let mut in_fraction = false;
    for byte in rest {
        match char::from(*byte).to_digit(16) {
            Some(digit) => {
                value = value * 16.0 + f64::from(digit);
                digits += 1;
                power -= if in_fraction { 4 } else { 0 };
            }
            None if *byte == b'.' && !in_fraction => in_fraction = true,
            None => break,
        }
        len += 1;
    }
    if digits == 0 {
        return None;
    }
    if matches!(rest.get(len), Some(b'p' | b'P')) {
        let sign = usize::from(matches!(rest.get(len + 1), Some(b'-' | b'+')));
        let tail = rest.get(len + 1 + sign..).unwrap_or_default();
        let count = tail.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let exponent = tail.get(..count).and_then(|digits| std::str::from_utf8(digits).ok()?.parse::<i32>().ok());
        if let Some(exponent) = exponent {
            power = power.saturating_add(if rest.get(len + 1) == Some(&b'-') { -exponent } else { exponent });
            len += 1 + sign + count;
        }
    }
    // Zero stays zero for any exponent. Multiplying it by an infinite power would give NaN.
    let scaled = if value == 0.0 { value } else { value * f64::from(power).exp2() };
    Some((scaled, len + 2))
}
