//! Cuts the `.json`, `.json.gz` and `.html` files in a folder into values such as an application would cache.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::read_to_string;
use std::ops::{Range, RangeInclusive};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use flate2::read::MultiGzDecoder;

use crate::load::scrambled;

const VALUE_BYTES: RangeInclusive<usize> = 300..=3_000;
/// An HTML file is cut before each of these tags.
const SECTION_TAGS: [&str; 8] = ["section", "h1", "h2", "h3", "h4", "h5", "h6", "p"];

/// Distinct values in a fixed pseudo-random order. No further file is read once they reach `bytes_max`.
pub(super) fn values(folder: &Path, bytes_max: usize) -> anyhow::Result<Vec<Vec<u8>>> {
    let mut values = BTreeSet::new();
    let mut total_bytes = 0;
    for file in shuffled(files_below(folder)?) {
        for piece in pieces(&file).with_context(|| file.display().to_string())? {
            let bytes = piece.len();
            if VALUE_BYTES.contains(&bytes) && values.insert(piece) {
                total_bytes += bytes;
            }
        }
        if total_bytes >= bytes_max {
            break;
        }
    }
    Ok(shuffled(values))
}

fn files_below(folder: &Path) -> anyhow::Result<BTreeSet<PathBuf>> {
    let mut files = BTreeSet::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            files.extend(files_below(&entry.path())?);
        } else {
            files.insert(entry.path());
        }
    }
    Ok(files)
}

fn shuffled<T>(items: BTreeSet<T>) -> Vec<T> {
    let mut numbered = Vec::from_iter((1..).map(scrambled).zip(items));
    numbered.sort_unstable_by_key(|(number, _)| *number);
    numbered.into_iter().map(|(_, item)| item).collect()
}

fn pieces(file: &Path) -> anyhow::Result<Vec<Vec<u8>>> {
    Ok(match file.to_string_lossy() {
        name if name.ends_with(".html") => sections(&fs::read(file)?),
        name if name.ends_with(".json") => objects(&fs::read_to_string(file)?),
        name if name.ends_with(".json.gz") => objects(&read_to_string(MultiGzDecoder::new(File::open(file)?))?),
        _ => Vec::new(),
    })
}

fn sections(html: &[u8]) -> Vec<Vec<u8>> {
    let mut sections: Vec<Vec<u8>> = Vec::new();
    // Each chunk but the first starts with `<`.
    for chunk in html.chunk_by(|_, next| *next != b'<') {
        let tag = chunk.strip_prefix(b"<").and_then(|rest| rest.split(|byte| !byte.is_ascii_alphanumeric()).next());
        match sections.last_mut() {
            Some(section) if !SECTION_TAGS.iter().any(|name| Some(name.as_bytes()) == tag) => section.extend(chunk),
            _ => sections.push(chunk.to_vec()),
        }
    }
    sections
}

/// The largest objects and arrays of a JSON document that are not too long, in ASCII and without spaces. This scans the
/// text, because `serde_json` would sort the keys.
fn objects(json: &str) -> Vec<Vec<u8>> {
    let mut compact = Vec::new();
    let mut open = Vec::new();
    let mut found: Vec<Range<usize>> = Vec::new();
    let mut is_in_string = false;
    let mut is_escaped = false;
    for unit in json.encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte) if byte.is_ascii_whitespace() && !is_in_string => {}
            Ok(byte) if byte.is_ascii() => compact.push(byte),
            _ => compact.extend(format!("\\u{unit:04x}").bytes()),
        }
        match u8::try_from(unit) {
            _ if is_escaped => is_escaped = false,
            Ok(b'\\') => is_escaped = true,
            Ok(b'"') => is_in_string = !is_in_string,
            Ok(b'{' | b'[') if !is_in_string => open.push(compact.len() - 1),
            Ok(b'}' | b']') if !is_in_string => {
                if let Some(start) = open.pop().filter(|start| compact.len() - start <= *VALUE_BYTES.end()) {
                    // An object replaces the objects inside it.
                    found.truncate(found.partition_point(|earlier| earlier.start < start));
                    found.push(start..compact.len());
                }
            }
            _ => {}
        }
    }
    found.into_iter().filter_map(|range| compact.get(range)).map(<[u8]>::to_vec).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn html_is_cut_before_sections_headings_and_paragraphs() {
        let expected = ["a<b>", "<p>b</p><pre>c</pre>", "<h2 id=d>d</h2>", "<section>"];
        assert_eq!(sections(expected.concat().as_bytes()), expected.map(str::as_bytes));
    }

    #[test]
    fn json_is_cut_into_its_largest_objects_that_fit() {
        let long = "x".repeat(*VALUE_BYTES.end());
        let json = format!(r#"[ {{"b": [1, 2], "a": "é \"}} \\"}}, {{"long": "{long}", "short": [ 3 ]}} ]"#);
        assert_eq!(objects(&json), [r#"{"b":[1,2],"a":"\u00e9 \"} \\"}"#, "[3]"].map(str::as_bytes));
    }
}
