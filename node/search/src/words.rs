//! Splits text into words, and finds their stems, with Redis's defaults.

use std::sync::LazyLock;

use rust_stemmers::{Algorithm, Stemmer};

/// Sorted.
pub(crate) const STOP_WORDS: [&[u8]; 33] = [
    b"a", b"an", b"and", b"are", b"as", b"at", b"be", b"but", b"by", b"for", b"if", b"in", b"into", b"is", b"it",
    b"no", b"not", b"of", b"on", b"or", b"such", b"that", b"the", b"their", b"then", b"there", b"these", b"they",
    b"this", b"to", b"was", b"will", b"with",
];
/// A shorter word of a document gets no stem.
pub(crate) const STEMMED_BYTES_MIN: usize = 4;
/// A longer string is no English word.
const STEMMED_BYTES_MAX: usize = 100;

static STEMMER: LazyLock<Stemmer> = LazyLock::new(|| Stemmer::create(Algorithm::English));

/// Whether a byte belongs to a word. All other ASCII characters separate words, unless a backslash comes before them.
pub(crate) fn is_letter(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}

/// Takes the bytes at the start of `rest` that `belongs` accepts or that are escaped, and returns them unescaped.
pub(crate) fn take_escaped(rest: &mut &[u8], belongs: impl Fn(u8) -> bool) -> Vec<u8> {
    let mut taken = Vec::new();
    loop {
        *rest = match *rest {
            [b'\\', escaped, tail @ ..] => {
                taken.push(*escaped);
                tail
            }
            [byte, tail @ ..] if belongs(*byte) => {
                taken.push(*byte);
                tail
            }
            _ => return taken,
        };
    }
}

/// The words of a text, in lower case.
pub(crate) fn words(mut text: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let next = move || {
        text.first()?;
        let word = take_escaped(&mut text, is_letter);
        text.split_off_first();
        Some(word)
    };
    std::iter::from_fn(next).filter(|word| !word.is_empty()).map(|word| folded(&word))
}

/// The text in lower case.
pub(crate) fn folded(text: &[u8]) -> Vec<u8> {
    str::from_utf8(text).map_or_else(|_| text.to_ascii_lowercase(), |text| text.to_lowercase().into_bytes())
}

pub(crate) fn stem(word: &[u8]) -> Vec<u8> {
    let english = str::from_utf8(word).ok().filter(|word| word.len() <= STEMMED_BYTES_MAX);
    english.map_or_else(|| word.to_vec(), |word| STEMMER.stem(word).into_owned().into_bytes())
}
