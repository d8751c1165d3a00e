//! Finds the boundaries of RESP replies in a byte stream from a member, without parsing their contents.
//!
//! In: bytes, split anywhere. Out: chunks of replies, each as soon as its bytes arrive, so that a large value is never
//! buffered whole. Members use this to relay replies.

/// The parser's state, between two replies or inside one.
#[derive(Debug, Default)]
pub struct ReplyFramer {
    /// How many values of the current reply are still to come. 0 between replies.
    missing: u64,
    /// How many bytes of the current string are still to come, including its CRLF.
    string_bytes: u64,
}

/// Bytes that belong to one reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplyChunk {
    pub len: usize,
    /// The reply starts with this chunk, which then contains at least one whole line.
    pub begins: bool,
    pub ends: bool,
}

/// The bytes are not a RESP reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a member sent what is no reply")]
pub struct InvalidReply;

impl ReplyFramer {
    /// Whether a reply has begun and not ended.
    pub fn is_inside_reply(&self) -> bool {
        self.missing > 0
    }

    /// Whether the next bytes belong to a bulk string.
    pub fn is_inside_string(&self) -> bool {
        self.string_bytes > 0
    }

    /// How many bytes of the current string are still to come.
    pub fn string_bytes_left(&self) -> usize {
        usize::try_from(self.string_bytes).unwrap_or(usize::MAX)
    }

    /// Returns the chunk at the start of `bytes`, or `None` if more bytes are needed.
    ///
    /// # Errors
    /// The bytes are not RESP.
    pub fn next(&mut self, bytes: &[u8]) -> Result<Option<ReplyChunk>, InvalidReply> {
        if self.string_bytes > 0 {
            let len = self.string_bytes_left().min(bytes.len());
            if len == 0 {
                return Ok(None);
            }
            self.string_bytes = self.string_bytes.saturating_sub(len as u64);
            if self.string_bytes == 0 {
                self.missing = self.missing.saturating_sub(1);
            }
            return Ok(Some(ReplyChunk { len, begins: false, ends: self.missing == 0 }));
        }
        let Some(end) = bytes.iter().position(|byte| *byte == b'\n') else { return Ok(None) };
        let Some((kind, line)) = bytes.get(..end).and_then(<[u8]>::split_first) else { return Err(InvalidReply) };
        let begins = self.missing == 0;
        let others = if begins { 0 } else { self.missing.saturating_sub(1) };
        let parts = |each: u64| Ok(others.saturating_add(length(line)?.unwrap_or(0).saturating_mul(each)));
        self.missing = match kind {
            b'$' | b'=' | b'!' => match length(line)? {
                Some(len) => {
                    self.string_bytes = len.saturating_add(2);
                    others.saturating_add(1)
                }
                None => others,
            },
            b'*' | b'~' | b'>' => parts(1)?,
            b'%' => parts(2)?,
            // An attribute is followed by the value that it describes.
            b'|' => parts(2)?.saturating_add(1),
            b'+' | b'-' | b':' | b',' | b'#' | b'(' | b'_' => others,
            _ => return Err(InvalidReply),
        };
        Ok(Some(ReplyChunk { len: end.saturating_add(1), begins, ends: self.missing == 0 }))
    }
}

/// Parses the length in a header line. `None` for a null.
fn length(line: &[u8]) -> Result<Option<u64>, InvalidReply> {
    let number = line
        .strip_suffix(b"\r")
        .and_then(|digits| str::from_utf8(digits).ok()?.parse::<i64>().ok())
        .ok_or(InvalidReply)?;
    Ok(u64::try_from(number).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Splits `wire` into replies, feeding the parser at most `cut` new bytes at a time.
    fn replies(wire: &[u8], cut: usize) -> Vec<Vec<u8>> {
        let mut frames = ReplyFramer::default();
        let mut all = Vec::new();
        let mut at = 0;
        let mut seen = 0;
        while seen < wire.len() {
            seen = (seen + cut).min(wire.len());
            while let Some(piece) = frames.next(&wire[at..seen]).unwrap() {
                if piece.begins {
                    all.push(Vec::new());
                }
                all.last_mut().unwrap().extend_from_slice(&wire[at..at + piece.len]);
                at += piece.len;
                assert_eq!(piece.ends, frames.missing == 0);
            }
        }
        assert_eq!((at, frames.missing), (wire.len(), 0), "nothing is left over");
        all
    }

    #[test]
    fn replies_are_separated_however_the_input_is_split() {
        let all: [&[u8]; 14] = [
            b"+OK\r\n",
            b"-ERR no\r\n",
            b":7\r\n",
            b"$5\r\nab\r\nc\r\n",
            b"$0\r\n\r\n",
            b"$-1\r\n",
            b"*-1\r\n",
            b"*0\r\n",
            b"*3\r\n:1\r\n*2\r\n$1\r\na\r\n_\r\n+b\r\n",
            b"%2\r\n+a\r\n:1\r\n+b\r\n~1\r\n#t\r\n",
            b">2\r\n+push\r\n,1.5\r\n",
            b"|1\r\n+ttl\r\n:3\r\n$2\r\nhi\r\n",
            b"=7\r\ntxt:abc\r\n",
            b"(123\r\n",
        ];
        let wire = all.concat();
        for cut in [1, 2, 3, 7, wire.len()] {
            assert_eq!(replies(&wire, cut), all.map(<[u8]>::to_vec), "{cut} at a time");
        }
    }

    #[test]
    fn invalid_resp_is_refused() {
        for wire in [&b"hello\r\n"[..], b"$x\r\n", b"\n", b"*1\n"] {
            assert_eq!(ReplyFramer::default().next(wire), Err(InvalidReply));
        }
    }
}
