//! The frames between a sidecar and a member: any bytes give the same frames, whole or in pieces, in bounded memory.

#![no_main]

use libfuzzer_sys::fuzz_target;
use ringmaster_sidecar::frames::{Begin, Decoder, Greeting, Kind, Suggestion, number};

const BYTES_MAX: usize = 64;

/// The frames up to the first invalid one, with the pieces of a stream joined, and whether all bytes were valid.
fn decode(bytes: &[u8], step: usize) -> (Vec<(Kind, Vec<u8>)>, bool) {
    let mut decoder = Decoder::default();
    let mut frames = Vec::<(Kind, Vec<u8>)>::new();
    decoder.bytes_max = BYTES_MAX;
    let is_valid = bytes.chunks(step).all(|piece| {
        let fed = decoder.feed(piece, |kind, payload| {
            let is_stream = matches!(kind, Kind::Data | Kind::Return | Kind::Carry) && !payload.is_empty();
            match frames.last_mut() {
                Some((last, joined)) if is_stream && *last == kind && !joined.is_empty() => joined.extend(payload),
                _ => frames.push((kind, payload.to_vec())),
            }
            Ok(())
        });
        assert!(decoder.held_bytes() <= 2 * BYTES_MAX);
        fed.is_ok()
    });
    (frames, is_valid)
}

fuzz_target!(|data: &[u8]| {
    let Some((step, bytes)) = data.split_first() else { return };
    let whole = decode(bytes, usize::MAX);
    assert_eq!(decode(bytes, usize::from(*step) + 1), whole);
    for (_, payload) in &whole.0 {
        assert_eq!(number(payload).is_ok(), payload.len() >= 8);
        assert!(Suggestion::parse(payload).is_none_or(|suggestion| suggestion.payload() == *payload));
        if let Some(begin) = Begin::parse(payload) {
            assert_eq!(Begin::parse(&begin.payload()), Some(begin));
        }
    }
    let words: Vec<&[u8]> = bytes.split(|byte| *byte == b' ').collect();
    if let Some(greeting) = Greeting::parse(&words) {
        let line = greeting.to_string();
        assert_eq!(Greeting::parse(&Vec::from_iter(line.trim_end().split(' ').map(str::as_bytes))), Some(greeting));
    }
});
