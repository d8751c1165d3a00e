//! Reads the manifest that lists the parts of an append-only file.

use ringmaster_engine::{ParseLimits, ParseStatus, RequestParser};

/// Parses manifest lines such as `file NAME seq 1 type b`, which are quoted like inline commands. Returns the base file
/// first.
#[must_use]
pub fn part_names(manifest: &[u8]) -> Option<Vec<String>> {
    let mut parts = Vec::new();
    let (text, ..) = encoding_rs::UTF_8.decode(manifest);
    for line in text.lines().map(str::trim_ascii).filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let words = split_words(line.as_bytes())?;
        let value =
            |name: &[u8]| words.as_chunks().0.iter().find(|[key, _]| key == name).map(|[_, value]| value.as_slice());
        let name = String::from_utf8(value(b"file")?.to_vec()).ok()?;
        match value(b"type")? {
            b"b" => parts.insert(0, name),
            b"i" => parts.push(name),
            // A history file, which the server was about to delete.
            b"h" => {}
            _ => return None,
        }
    }
    Some(parts).filter(|parts| !parts.is_empty())
}

/// Splits a line of a manifest or of a configuration file, with Redis's rules for quotes. `None` if it is malformed.
#[must_use]
pub fn split_words(line: &[u8]) -> Option<Vec<Vec<u8>>> {
    // The space keeps a line that starts with `*` from being read as an array.
    let mut parser = RequestParser::new();
    let line = [b" ", line, b"\n"].concat();
    let is_whole =
        parser.advance(&line, &ParseLimits::AUTHENTICATED).ok()? == ParseStatus::Complete { consumed: line.len() };
    is_whole.then(|| parser.args(&line).map(<[u8]>::to_vec).collect())
}

#[cfg(test)]
mod tests {
    use super::part_names;
    use crate::garbled;

    #[test]
    fn a_manifest_lists_its_base_first_and_garbage_yields_at_most_one_name_per_line() {
        let manifest = b"# a comment\r\nfile old seq 1 type h\r\nfile \"a b.incr\" seq 2 type i startoffset 7\nfile base seq 2 type b";
        assert_eq!(part_names(manifest).unwrap(), ["base", "a b.incr"]);
        assert_eq!([part_names(b""), part_names(b"file a seq 1")], [None, None]);
        assert!(garbled(manifest).all(|text| part_names(&text).is_none_or(|names| names.len() <= 3)));
    }
}
