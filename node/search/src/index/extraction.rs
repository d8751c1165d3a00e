//! Reads the values of a document's fields, and splits them into terms.
//!
//! The limits bound how far one document can push an index past the memory limit.

use std::borrow::Cow;
use std::collections::BTreeSet;

use crate::Error;
use crate::content::{Content, VALUES_MAX};
use crate::schema::{Field, FieldKind, Flag, Schema};
use crate::words::words;

/// The most different words, tags and numbers of one document.
const DISTINCT_VALUES_MAX: usize = 100_000;
/// The size of the values of all fields.
const BYTES_MAX: usize = 16 << 20;

/// The values of one field, before they are stored.
pub(super) enum Extracted<'a> {
    Strings(Vec<Cow<'a, [u8]>>),
    Numbers(Vec<f64>),
    Vector(Vec<f64>),
}

impl Extracted<'_> {
    fn bytes(&self) -> usize {
        match self {
            Self::Strings(all) => size_of_val(&**all) + all.iter().map(|text| text.len()).sum::<usize>(),
            Self::Numbers(all) | Self::Vector(all) => size_of_val(&**all),
        }
    }
}

/// The values of each field, or `None` if the document lacks it.
pub(super) fn extract_all<'a>(schema: &Schema, content: &'a Content) -> Result<Vec<Option<Extracted<'a>>>, Error> {
    let mut extracted = Vec::new();
    let mut bytes = 0;
    let mut countable_bytes = 0;
    for field in &schema.fields {
        let values = extract(field, content)?;
        let field_bytes = values.as_ref().map_or(0, Extracted::bytes);
        bytes += field_bytes;
        countable_bytes += if matches!(values, Some(Extracted::Vector(_))) { 0 } else { field_bytes };
        if bytes > BYTES_MAX {
            return Err(Error::Refused(format!("the indexed fields of the document exceed {BYTES_MAX} bytes")));
        }
        extracted.push(values);
    }
    // Each term but the last takes at least two bytes, with its separator.
    if countable_bytes > 2 * DISTINCT_VALUES_MAX {
        check_count(schema, &extracted)?;
    }
    Ok(extracted)
}

fn extract<'a>(field: &Field, content: &'a Content) -> Result<Option<Extracted<'a>>, Error> {
    Ok(match &field.kind {
        FieldKind::Text { .. } | FieldKind::Tag { .. } => content.strings(field)?.map(Extracted::Strings),
        FieldKind::Numeric => content.numbers(field)?.map(Extracted::Numbers),
        FieldKind::Vector(options) => content.vector(field, options)?.map(Extracted::Vector),
    })
}

/// Does not keep the terms for the index: two million of them would take 80 MB.
fn check_count(schema: &Schema, extracted: &[Option<Extracted<'_>>]) -> Result<(), Error> {
    let mut numbers = 0;
    let mut texts = Vec::new();
    for (field, values) in schema.fields.iter().zip(extracted) {
        match values {
            Some(Extracted::Numbers(all)) => numbers += all.len(),
            Some(Extracted::Strings(all)) if !field.has(Flag::NoIndex) => texts.push((field, all)),
            _ => {}
        }
    }
    let texts = texts.into_iter().flat_map(|(field, all)| all.iter().map(move |text| (field, text)));
    let terms = texts.flat_map(|(field, text)| terms_of(schema, field, text).map(|term| (&field.name, term)));
    let mut distinct = BTreeSet::new();
    let fits = |(count, term)| {
        distinct.insert(term);
        count < VALUES_MAX && numbers + distinct.len() <= DISTINCT_VALUES_MAX
    };
    (numbers <= DISTINCT_VALUES_MAX && terms.enumerate().all(fits)).then_some(()).ok_or_else(|| {
        Error::Refused(format!(
            "the document has more than {VALUES_MAX} words, tags and numbers, or {DISTINCT_VALUES_MAX} different ones"
        ))
    })
}

/// The tags or the words of one value.
pub(super) fn terms_of<'a>(
    schema: &'a Schema,
    field: &'a Field,
    text: &'a [u8],
) -> Box<dyn Iterator<Item = Vec<u8>> + 'a> {
    let is_indexed = |text: &[u8]| !text.is_empty() || field.has(Flag::IndexEmpty);
    match field.kind {
        FieldKind::Tag { separator } => {
            let tags = text.split(move |byte| Some(*byte) == separator).map(<[u8]>::trim_ascii);
            Box::new(tags.filter(move |tag| is_indexed(tag)).map(|tag| field.tag(tag)))
        }
        _ if text.is_empty() => Box::new(is_indexed(text).then(Vec::new).into_iter()),
        _ => Box::new(words(text).filter(|word| !schema.is_stop_word(word))),
    }
}
