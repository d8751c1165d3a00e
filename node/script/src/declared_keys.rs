//! A static analysis of whether a script uses only its declared keys.
//!
//! A script locks the data that it uses for its whole run. Most scripts refer to each key as `KEYS[1]`, or through a
//! local variable that is only an alias for it, and need to lock nothing else. A script that computes key names may
//! need any key. The analysis is conservative: it returns `true` only if the script cannot reach another key, whatever
//! its arguments are.

use std::collections::BTreeSet;

use ringmaster_engine::{CommandSpec, Flags, Handler, Keys, lookup};

#[derive(Clone, Debug, PartialEq, Eq)]
enum Token<'a> {
    Name(&'a [u8]),
    /// A literal. Holds the contents of a string without escapes, and `None` for a number or a string with escapes.
    Literal(Option<&'a [u8]>),
    /// One character, or an operator of several: `==`, `..` and the like.
    Symbol(&'a [u8]),
}

/// Names through which a script could reach its globals and redefine `KEYS` or `redis`, or run code that is not
/// analyzed here.
const FORBIDDEN_NAMES: [&[u8]; 9] =
    [b"_G", b"getfenv", b"setfenv", b"load", b"loadstring", b"rawset", b"setmetatable", b"getmetatable", b"debug"];

/// A variable counts as assigned if the list that it is in goes on for more tokens.
const LIST_TOKENS_MAX: usize = 1_000;

/// Returns whether the script uses only keys from its `KEYS` table.
pub(crate) fn uses_declared_keys_alone(source: &[u8]) -> bool {
    let Some(tokens) = tokenize(source) else { return false };
    let aliases = (0..tokens.len()).filter_map(|at| declared_alias(&tokens, at)).collect();
    let script = Analyzer { aliases, tokens: &tokens };
    (0..tokens.len()).all(|at| script.is_harmless(at))
}

struct Analyzer<'a> {
    tokens: &'a [Token<'a>],
    /// Local variables that are aliases of declared keys.
    aliases: BTreeSet<&'a [u8]>,
}

impl<'a> Analyzer<'a> {
    fn is_symbol(&self, at: usize, symbol: &[u8]) -> bool {
        matches!(self.tokens.get(at), Some(Token::Symbol(found)) if *found == symbol)
    }

    /// Returns whether the token at `at` cannot help the script reach an undeclared key.
    fn is_harmless(&self, at: usize) -> bool {
        let Some(Token::Name(name)) = self.tokens.get(at) else { return true };
        if FORBIDDEN_NAMES.contains(name) {
            return false;
        }
        // A field of a table may have any name.
        if at.checked_sub(1).is_some_and(|before| self.is_symbol(before, b".")) {
            return true;
        }
        match *name {
            b"redis" | b"server" => self.is_harmless_use_of_redis(at),
            b"KEYS" if at.checked_sub(1).is_some_and(|before| self.is_symbol(before, b"#")) => true,
            // Only reading an element is allowed. Any other use of the table could change it.
            b"KEYS" => self.end_of_key(at).is_some_and(|end| !self.may_be_assigned(end)),
            b"function" => !self.parameters(at).any(|name| self.is_reserved(name)),
            name if self.aliases.contains(name) => {
                declared_alias(self.tokens, at).is_some() || !self.may_be_assigned(at.saturating_add(1))
            }
            _ => true,
        }
    }

    fn is_reserved(&self, name: &[u8]) -> bool {
        matches!(name, b"redis" | b"server" | b"KEYS") || self.aliases.contains(name)
    }

    fn parameters(&self, function: usize) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let tail = self.tokens.get(function..).unwrap_or_default();
        tail.iter().take_while(|token| **token != Token::Symbol(b")")).filter_map(|token| match token {
            Token::Name(name) => Some(*name),
            _ => None,
        })
    }

    /// Returns whether the variable that ends before token `end` may be the target of an assignment: `a = …`,
    /// `a, b.c = …` or `for a, b in …`.
    fn may_be_assigned(&self, end: usize) -> bool {
        let mut depth = 0_usize;
        let mut expects_name = false;
        for (count, token) in self.tokens.get(end..).unwrap_or_default().iter().enumerate() {
            match token {
                _ if count == LIST_TOKENS_MAX => return true,
                Token::Symbol(b"(" | b"[" | b"{") => depth = depth.saturating_add(1),
                Token::Symbol(b")" | b"]" | b"}") if depth == 0 => return false,
                Token::Symbol(b")" | b"]" | b"}") => (depth, expects_name) = (depth.saturating_sub(1), false),
                _ if depth > 0 => {}
                Token::Symbol(b"=") | Token::Name(b"in") => return true,
                Token::Symbol(b"," | b"." | b":") => expects_name = true,
                Token::Name(_) if expects_name => expects_name = false,
                // A call such as `f"x"` may be part of a later target.
                Token::Literal(_) if !expects_name => {}
                // Another statement starts here, or the variable is part of an expression.
                _ => return false,
            }
        }
        false
    }

    /// Accepts `redis.call(…)` and `redis.pcall(…)` of a command whose keys are all declared, and the other members of
    /// `redis`.
    fn is_harmless_use_of_redis(&self, at: usize) -> bool {
        let [dot, function, open] = [1, 2, 3].map(|step| at.saturating_add(step));
        let Some(Token::Name(function)) = self.tokens.get(function).filter(|_| self.is_symbol(dot, b".")) else {
            return false;
        };
        if !matches!(*function, b"call" | b"pcall") {
            // The other functions cannot reach data, unless the script replaces them.
            return !self.is_symbol(open, b"=");
        }
        let Some(arguments) = self.arguments(open) else { return false };
        let Some(Token::Literal(Some(name))) = arguments.first().and_then(|range| match range {
            (start, end) if end.saturating_sub(*start) == 1 => self.tokens.get(*start),
            _ => None,
        }) else {
            return false;
        };
        lookup(name).is_some_and(|spec| self.has_only_declared_keys(spec, &arguments))
    }

    fn has_only_declared_keys(&self, spec: &CommandSpec, arguments: &[(usize, usize)]) -> bool {
        let is_key = |(start, end): &(usize, usize)| match self.tokens.get(*start) {
            Some(Token::Name(name)) if self.aliases.contains(name) => end.saturating_sub(*start) == 1,
            _ => self.end_of_key(*start) == Some(*end),
        };
        match spec.keys {
            Keys::None => {
                let accesses_data = [Flags::READONLY, Flags::WRITE].into_iter().any(|flag| spec.flags.has(flag));
                matches!(spec.handler, Handler::Session(_)) || !accesses_data
            }
            Keys::Range { first, last, step } if last >= 0 => {
                let last = usize::try_from(last).unwrap_or(usize::MAX);
                (first..=last).step_by(step).all(|index| arguments.get(index).is_some_and(is_key))
            }
            // All remaining arguments are keys, as in `DEL`. The last argument must be among them: `unpack` could
            // expand it into more arguments.
            Keys::Range { first, last: -1, step: 1 } => {
                arguments.len() > first && arguments.iter().skip(first).all(is_key)
            }
            _ => false,
        }
    }

    /// Returns the arguments of the call whose opening parenthesis is at `open`, as ranges of tokens.
    fn arguments(&self, open: usize) -> Option<Vec<(usize, usize)>> {
        if !self.is_symbol(open, b"(") {
            return None;
        }
        let mut arguments = Vec::new();
        let mut start = open.saturating_add(1);
        let mut depth = 0_usize;
        for (at, token) in self.tokens.iter().enumerate().skip(start) {
            match token {
                Token::Symbol(b")") if depth == 0 => {
                    arguments.push((start, at));
                    return Some(arguments);
                }
                Token::Symbol(b",") if depth == 0 => {
                    arguments.push((start, at));
                    start = at.saturating_add(1);
                }
                Token::Symbol(b"(" | b"[" | b"{") => depth = depth.saturating_add(1),
                Token::Symbol(b")" | b"]" | b"}") => depth = depth.checked_sub(1)?,
                _ => {}
            }
        }
        None
    }

    /// If `KEYS[…]` starts at token `at`, returns the index of the token after it.
    fn end_of_key(&self, at: usize) -> Option<usize> {
        end_of_key(self.tokens, at)
    }
}

fn end_of_key(tokens: &[Token<'_>], at: usize) -> Option<usize> {
    let [Token::Name(b"KEYS"), Token::Symbol(b"["), rest @ ..] = tokens.get(at..)? else { return None };
    let mut depth = 1_usize;
    for (step, token) in rest.iter().enumerate() {
        match token {
            Token::Symbol(b"[") => depth = depth.saturating_add(1),
            Token::Symbol(b"]") => depth = depth.saturating_sub(1),
            _ => {}
        }
        if depth == 0 {
            return Some(at.saturating_add(step).saturating_add(3));
        }
    }
    None
}

/// Returns the name at `at`, if it is being declared by exactly `local name = KEYS[…]`, with nothing more in the
/// expression.
fn declared_alias<'a>(tokens: &[Token<'a>], at: usize) -> Option<&'a [u8]> {
    let [Token::Name(b"local"), Token::Name(name), Token::Symbol(b"="), ..] = tokens.get(at.checked_sub(1)?..)? else {
        return None;
    };
    // The next statement must start with a name. An opening parenthesis would continue this one as a call.
    let is_complete = match tokens.get(end_of_key(tokens, at.saturating_add(2))?) {
        None | Some(Token::Symbol(b";")) => true,
        Some(Token::Name(word)) => !matches!(*word, b"and" | b"or"),
        _ => false,
    };
    // In another scope, these two names can hold a string that no assignment gave them.
    (is_complete && !matches!(*name, b"self" | b"_VERSION")).then_some(*name)
}

/// Splits a script into tokens. Returns `None` if it is malformed.
fn tokenize(source: &[u8]) -> Option<Vec<Token<'_>>> {
    let mut tokens = Vec::new();
    let mut rest = source;
    while let Some((&first, tail)) = rest.split_first() {
        let is_name_byte = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
        let len = match first {
            byte if byte.is_ascii_whitespace() => 1,
            b'-' if tail.first() == Some(&b'-') => comment_len(rest)?,
            b'[' if long_bracket(rest).is_some() => {
                let (text, len) = long_bracket(rest)??;
                tokens.push(Token::Literal(Some(text)));
                len
            }
            b'"' | b'\'' => {
                let (text, len) = parse_quoted(first, tail)?;
                tokens.push(Token::Literal(text));
                len.saturating_add(1)
            }
            byte if byte.is_ascii_digit() => {
                tokens.push(Token::Literal(None));
                // Dots belong to the number until its first letter: `1..2` is malformed, but `1e1..2` is not.
                let digits = rest.iter().take_while(|byte| byte.is_ascii_digit() || **byte == b'.').count();
                let has_sign = matches!(rest.get(digits..), Some([b'e' | b'E', b'+' | b'-', ..]));
                let len = digits.saturating_add(if has_sign { 2 } else { 0 });
                len.saturating_add(rest.iter().skip(len).take_while(|byte| is_name_byte(byte)).count())
            }
            byte if is_name_byte(&byte) => {
                let len = rest.iter().take_while(|byte| is_name_byte(byte)).count();
                tokens.push(Token::Name(rest.get(..len)?));
                len
            }
            byte if byte.is_ascii_punctuation() => {
                let long =
                    [&b"..."[..], b"..", b"==", b"~=", b"<=", b">="].into_iter().find(|long| rest.starts_with(long));
                let len = long.map_or(1, <[u8]>::len);
                tokens.push(Token::Symbol(rest.get(..len)?));
                len
            }
            _ => return None,
        };
        rest = rest.get(len..)?;
    }
    Some(tokens)
}

/// Returns the length of the comment at the start of `rest`.
fn comment_len(rest: &[u8]) -> Option<usize> {
    let body = rest.get(2..)?;
    match long_bracket(body) {
        Some(long) => Some(long?.1.saturating_add(2)),
        None => Some(rest.iter().position(|byte| matches!(byte, b'\n' | b'\r')).unwrap_or(rest.len())),
    }
}

/// Returns the contents and the total length of `[[…]]` or `[==[…]==]`. Returns `None` if no such bracket opens here,
/// and `Some(None)` if it is not closed.
#[allow(clippy::option_option, reason = "no bracket, or one without an end")]
fn long_bracket(rest: &[u8]) -> Option<Option<(&[u8], usize)>> {
    let level = rest.strip_prefix(b"[")?.iter().take_while(|byte| **byte == b'=').count();
    let start = level.saturating_add(2);
    if rest.get(start.saturating_sub(1)) != Some(&b'[') {
        return None;
    }
    let close = [b"]", vec![b'='; level].as_slice(), b"]"].concat();
    let text = rest.get(start..)?;
    let end = text.windows(close.len()).position(|window| window == close);
    Some(end.and_then(|end| Some((text.get(..end)?, start.saturating_add(end).saturating_add(close.len())))))
}

/// Parses a string after its opening quote. Returns its contents, if it has no escapes, and the number of bytes
/// consumed.
fn parse_quoted(quote: u8, body: &[u8]) -> Option<(Option<&[u8]>, usize)> {
    let mut at = 0_usize;
    let mut is_plain = true;
    loop {
        match *body.get(at)? {
            b'\\' => {
                is_plain = false;
                at = at.saturating_add(2);
            }
            byte if byte == quote => {
                let text = body.get(..at).filter(|_| is_plain);
                return Some((text, at.saturating_add(1)));
            }
            _ => at = at.saturating_add(1),
        }
    }
}

#[cfg(test)]
mod soundness_tests;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_that_name_their_keys_are_recognized() {
        for script in [
            "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end return n",
            "if redis.call(\"get\",KEYS[1]) == ARGV[1] then return redis.call(\"del\",KEYS[1]) else return 0 end",
            "local key = KEYS[1]\nlocal now = redis.call('TIME')[1]\nredis.call('zadd', key, now, now)\nreturn redis.call('zcard', key)",
            "for i = 1, #KEYS do redis.call('hset', KEYS[i], 'f', ARGV[i] .. 'x') end -- KEYS = {}",
            "local a = KEYS[1]; local b = KEYS[2] --[[ redis.call(ARGV[1]) ]] return {redis.call('rename', a, b), #KEYS}",
            "redis.call('publish', 'c', [[redis]]) redis.log(redis.LOG_WARNING, 'x') return redis.call('del', KEYS[1], KEYS[2])",
            "return server.pcall('SET', KEYS[1], cjson.encode({ARGV[1], key = KEYS[1]}))",
        ] {
            assert!(uses_declared_keys_alone(script.as_bytes()), "{script}");
        }
    }

    #[test]
    fn scripts_that_may_use_other_keys_are_never_accepted() {
        for script in [
            "local keys = redis.call('KEYS', ARGV[1]) for _, key in ipairs(keys) do redis.call('DEL', key) end return #keys",
            "return redis.call('get', KEYS[1] .. ':x')",
            "return redis.call('get', ARGV[1])",
            "return redis.call(ARGV[1], KEYS[1])",
            "local call = redis.call return call('get', 'x')",
            "local r = redis return r.call('get', 'x')",
            "return redis['call']('get', 'x')",
            "KEYS[1] = 'x' return redis.call('get', KEYS[1])",
            "pcall(function() KEYS[1], other = 'x', 1 end) return redis.call('get', KEYS[1])",
            "local KEYS = {'x'} return redis.call('get', KEYS[1])",
            "table.insert(KEYS, 1, 'x') return redis.call('get', KEYS[1])",
            "local key = KEYS[1] .. 'x' return redis.call('get', key)",
            "local key = KEYS[1] key = 'x' return redis.call('get', key)",
            "local key = KEYS[1] key, other = 'x', 1 return redis.call('get', key)",
            "local key = KEYS[1] for key in pairs({x = 1}) do redis.call('get', key) end",
            "local key = KEYS[1] local f = function(key) return redis.call('get', key) end return f('x')",
            "local key = KEYS[1] or 'x' return redis.call('get', key)",
            "_G['KEYS'] = {'x'} return redis.call('get', KEYS[1])",
            "return loadstring('return redis.call(\"get\", \"x\")')()",
            "return redis.call('mget', KEYS[1], unpack(ARGV))",
            "local key = KEYS[1] redis.call('incr', key) local key = KEYS[1] .. ':x' redis.call('incr', key)",
            "return redis.call('bitop', unpack(ARGV))",
            "-- a comment\rreturn redis.call('get', 'x')",
            "return 1e1..redis.call('get', 'x')",
            "return 1e-3..redis.call('get', 'x')",
            "local function f() return {} end KEYS[1], (f)'a'.b = 'x', 1 return redis.call('get', KEYS[1])",
            "local function f() return {} end KEYS[1], f'a'.b = 'x', 1 return redis.call('get', KEYS[1])",
            "local self = KEYS[1] local t = {} function t:f() return redis.call('get', self) end return t.f('x')",
            "do local _VERSION = KEYS[1] end return redis.call('get', _VERSION)",
            "return redis.call('dbsize')",
            "return redis.call('\\103et', 'x')",
            "redis.call('zunionstore', KEYS[1], 1, 'x')",
            "return redis.call('get', KEYS[1]",
            "return 'open",
        ] {
            assert!(!uses_declared_keys_alone(script.as_bytes()), "{script}");
        }
    }
}
