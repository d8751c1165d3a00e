//! A query, with its fields and parameters resolved. `parser` reads Redis's syntax.

mod fields;
mod parser;
mod text;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

pub(crate) use self::parser::parse;
use crate::schema::Schema;

/// The numbers of some fields of the schema.
pub(crate) type Fields = Arc<[usize]>;

#[derive(Debug)]
pub(crate) enum Query {
    Everything,
    And(Vec<Query>),
    /// Without any part, it matches nothing.
    Or(Vec<Query>),
    Not(Box<Query>),
    /// It matches everything, and adds to the score of what its part matches.
    Optional(Box<Query>),
    Weighted(f64, Box<Query>),
    /// A tag of one TAG field, or a word in any of some TEXT fields.
    Terms(Fields, Pattern),
    /// Words that follow each other in one of these fields.
    Phrase(Fields, Vec<Vec<u8>>),
    /// The bounds are [`ordered`](crate::ordered).
    Range(usize, RangeInclusive<u64>),
    Missing(usize),
    VectorRange(VectorRange),
}

#[derive(Debug)]
pub(crate) enum Pattern {
    Exact(Vec<u8>),
    /// The word, and all words with the same stem.
    Stemmed(Vec<u8>),
    Prefix(Vec<u8>),
    Suffix(Vec<u8>),
    Infix(Vec<u8>),
}

#[derive(Debug)]
pub(crate) struct VectorRange {
    pub(crate) field: usize,
    pub(crate) vector: Vec<f64>,
    pub(crate) radius: f64,
    /// The name under which results show their distance.
    pub(crate) name: Option<Vec<u8>>,
}

/// Selects the `count` nearest of the documents that a query matches.
#[derive(Debug)]
pub(crate) struct Knn {
    pub(crate) field: usize,
    pub(crate) vector: Vec<f64>,
    pub(crate) count: usize,
    pub(crate) ef_runtime: Option<usize>,
    pub(crate) name: Vec<u8>,
}

/// The options of a search that decide what its query means.
pub(crate) struct Context<'a> {
    pub(crate) schema: &'a Schema,
    pub(crate) params: BTreeMap<&'a [u8], &'a [u8]>,
    pub(crate) dialect: u8,
    pub(crate) is_verbatim: bool,
    /// The names of the fields in which words are searched. By default, all TEXT fields.
    pub(crate) fields: Option<&'a [&'a [u8]]>,
}

impl Query {
    /// Whether the query gives this name to a distance.
    pub(crate) fn yields(&self, name: &[u8]) -> bool {
        match self {
            Self::VectorRange(range) => range.name.as_deref() == Some(name),
            Self::And(parts) | Self::Or(parts) => parts.iter().any(|part| part.yields(name)),
            Self::Optional(part) | Self::Weighted(_, part) => part.yields(name),
            _ => false,
        }
    }
}
