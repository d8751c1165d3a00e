//! Fuzzes JSON documents and paths. The input is a path, a newline and a document. What a path selects must be valid
//! JSON, and so must the document after those values are removed or merged.

#![no_main]

use libfuzzer_sys::fuzz_target;
use ringmaster_json::{Budget, Edits, Node, Path, normalize};

fn assert_normalized(text: &[u8]) {
    assert_eq!(normalize(text).expect("valid JSON").text, text);
}

fuzz_target!(|input: &[u8]| {
    let mut lines = input.splitn(2, |byte| *byte == b'\n');
    let path = Path::parse(lines.next().unwrap_or_default());
    let Some(Ok(document)) = lines.next().map(normalize) else { return };
    let document = document.text;
    assert_normalized(&document);
    let Ok(nodes) = path.and_then(|path| path.select(&document, &mut Budget::for_document(&document))) else { return };
    nodes.iter().take(100).for_each(|node| assert_normalized(node.text));
    let [mut removals, mut merges] = [0; 2].map(|_| Edits::new(&document, 1 << 20));
    let is_merged = nodes.iter().all(|node| merges.merge(*node, Node::root(br#"{"a":null,"b":{"a":1}}"#)).is_ok());
    removals.remove(nodes.into_iter().filter(|node| node.depth > 0).collect());
    for splice in [removals.into_splice(), merges.into_splice().filter(|_| is_merged)].into_iter().flatten() {
        let edited = [&document[..splice.range.start], &splice.text, &document[splice.range.end..]].concat();
        assert!(serde_json::from_slice::<&serde_json::value::RawValue>(&edited).is_ok());
    }
});
