//! Guesses the keys of the next requests without fully parsing them.
//!
//! Used only to prefetch their entries, so a wrong guess costs nothing but time.

use super::binary::{Header, REQUEST_MAGIC};
use super::{Words, data_length, find};

#[derive(Clone, Debug)]
pub struct LikelyKeys<'a> {
    /// The remaining keys of a multi-key line.
    pub keys: Words<'a>,
    /// The requests after that line.
    pub requests: &'a [u8],
}

impl<'a> Iterator for LikelyKeys<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        loop {
            if let Some(key) = self.keys.next() {
                return Some(key);
            }
            let requests = std::mem::take(&mut self.requests);
            if requests.first() == Some(&REQUEST_MAGIC) {
                let header = Header::parse(requests)?;
                self.requests = requests.get(header.key_range().end + header.value_bytes()?..)?;
                match requests.get(header.key_range())? {
                    [] => continue,
                    key => return Some(key),
                }
            }
            let (line, tail) = requests.split_at_checked(find(b'\n', requests)?)?;
            let mut words = Words(line.strip_suffix(b"\r").unwrap_or(line));
            let (key, length) = match words.next().unwrap_or_default() {
                b"get" | b"gets" => {
                    self.keys = words;
                    (None, None)
                }
                b"set" | b"add" | b"replace" | b"append" | b"prepend" | b"cas" => (words.next(), words.nth(2)),
                b"ms" => (words.next(), words.next()),
                _ => (words.next(), None),
            };
            let data_bytes = length.and_then(data_length).map_or(0, |length| length + 2);
            self.requests = tail.get(1 + data_bytes..).unwrap_or_default();
            if key.is_some() {
                return key;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_and_a_line_without_its_end_hold_no_keys() {
        let requests = b"get b  c\r\nset d 0 0 7\r\nget x\r\n\r\nmn\r\nms e 1 T3\r\ny\r\nmg f v\nget g";
        let keys: Vec<&[u8]> = LikelyKeys { keys: Words(b" a"), requests }.collect();
        assert_eq!(keys, [b"a", b"b", b"c", b"d", b"e", b"f"]);
    }
}
