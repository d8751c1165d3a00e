//! Glob matching as in Redis (`stringmatchlen`): `*`, `?`, `[a-z]`, `[^a-z]`, and `\` as an escape. Keys, channels and
//! ACL patterns are matched case-sensitively, and the names of settings and commands case-insensitively.

/// Whether `text` matches `pattern`. The worst-case time is proportional to the product of their lengths.
#[must_use]
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    Matcher { fold: |byte: u8| byte }.matches(pattern, text)
}

/// Like `matches`, but ignores ASCII case.
#[must_use]
pub fn matches_any_case(pattern: &[u8], text: &[u8]) -> bool {
    Matcher { fold: |byte: u8| byte.to_ascii_lowercase() }.matches(pattern, text)
}

struct Matcher<F> {
    /// Normalizes a byte before it is compared.
    fold: F,
}

impl<F: Fn(u8) -> u8> Matcher<F> {
    fn matches(&self, pattern: &[u8], text: &[u8]) -> bool {
        let mut pattern = pattern;
        let mut text = text;
        // The backtracking state of the last `*`: the pattern after it, and the text at which that pattern was last
        // tried.
        let mut retry: Option<(&[u8], &[u8])> = None;
        loop {
            if let [b'*', tail @ ..] = pattern {
                retry = Some((tail, text));
                pattern = tail;
                continue;
            }
            let step = match (pattern, text) {
                ([], []) => return true,
                (_, []) | ([], _) => None,
                (_, [byte, text_tail @ ..]) => self.match_one(pattern, *byte).map(|tail| (tail, text_tail)),
            };
            match (step, retry) {
                (Some((pattern_tail, text_tail)), _) => (pattern, text) = (pattern_tail, text_tail),
                (None, Some((after_star, [_, later @ ..]))) => {
                    retry = Some((after_star, later));
                    (pattern, text) = (after_star, later);
                }
                (None, _) => return false,
            }
        }
    }

    fn is_same(&self, a: u8, b: u8) -> bool {
        (self.fold)(a) == (self.fold)(b)
    }

    /// If the pattern's first element matches `byte`, returns the rest of the pattern.
    fn match_one<'p>(&self, pattern: &'p [u8], byte: u8) -> Option<&'p [u8]> {
        match pattern {
            [b'?', tail @ ..] => Some(tail),
            [b'[', class @ ..] => self.match_class(class, byte),
            [b'\\', literal, tail @ ..] | [literal, tail @ ..] => self.is_same(*literal, byte).then_some(tail),
            [] => None,
        }
    }

    /// If the character class matches `byte`, returns the pattern after the class. An unclosed class extends to the end
    /// of the pattern.
    fn match_class<'p>(&self, class: &'p [u8], byte: u8) -> Option<&'p [u8]> {
        let (negated, mut rest) = match class {
            [b'^', rest @ ..] => (true, rest),
            _ => (false, class),
        };
        let mut found = false;
        loop {
            rest = match rest {
                [] => break,
                [b']', tail @ ..] => {
                    rest = tail;
                    break;
                }
                [b'\\', literal, tail @ ..] => {
                    found |= self.is_same(*literal, byte);
                    tail
                }
                [first, b'-', last, tail @ ..] => {
                    let first = (self.fold)(*first);
                    let last = (self.fold)(*last);
                    found |= (first.min(last)..=first.max(last)).contains(&(self.fold)(byte));
                    tail
                }
                [literal, tail @ ..] => {
                    found |= self.is_same(*literal, byte);
                    tail
                }
            };
        }
        (found != negated).then_some(rest)
    }
}

#[cfg(test)]
mod tests {
    use super::{matches, matches_any_case};

    #[test]
    fn patterns_match_as_those_of_redis() {
        let cases = [
            ("*", "", true),
            ("*", "anything", true),
            ("h?llo", "hello", true),
            ("h?llo", "hllo", false),
            ("h*llo", "heeeello", true),
            ("h[ae]llo", "hallo", true),
            ("h[ae]llo", "hillo", false),
            ("h[^e]llo", "hallo", true),
            ("h[^e]llo", "hello", false),
            ("h[a-c]llo", "hbllo", true),
            ("h[c-a]llo", "hbllo", true),
            ("[a-c]x", "dx", false),
            ("h\\*llo", "h*llo", true),
            ("h\\*llo", "hello", false),
            ("a**b", "ab", true),
            ("a*b*c", "a1b2c", true),
            ("a*b*c", "a1c2b", false),
            ("*a*a*a*a*a*b", "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa", false),
            ("user:*:name", "user:7:name", true),
            ("", "", true),
            ("", "a", false),
            ("a", "", false),
            ("[abc", "a", true),
        ];
        for (pattern, text, expected) in cases {
            assert_eq!(matches(pattern.as_bytes(), text.as_bytes()), expected, "{pattern} {text}");
            assert_eq!(matches_any_case(pattern.as_bytes(), text.as_bytes()), expected, "{pattern} {text}, any case");
        }
    }

    #[test]
    fn only_matches_any_case_ignores_case() {
        for (pattern, text) in
            [("MAX*", "maxmemory"), ("*mem*POL*", "maxmemory-policy"), ("[A-C]x", "bX"), ("\\A", "a")]
        {
            assert!(matches_any_case(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}");
            assert!(!matches(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}");
        }
    }

    #[test]
    fn many_stars_do_not_take_exponential_time() {
        assert!(!matches(&b"*a".repeat(30), &b"a".repeat(29)));
        assert!(!matches(&[b"*a".repeat(100).as_slice(), b"b"].concat(), &b"a".repeat(5_000)));
    }
}
