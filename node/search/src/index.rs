//! An index: its documents, and for each field a structure that finds them by their values.
//!
//! This file adds and removes documents, whose values `extraction` reads. `matching` evaluates a query, `scoring` ranks by
//! BM25, and `search` sorts the matches and reads their content.

mod dictionary;
mod extraction;
mod matching;
mod scoring;
mod search;
mod slab;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use roaring::RoaringBitmap;

use self::dictionary::{Dictionary, GAP, TermId};
use self::extraction::{Extracted, extract_all, terms_of};
pub use self::search::{Hit, Results};
use self::slab::Slab;
use crate::content::Content;
use crate::schema::{Field, FieldKind, Flag, Schema};
use crate::vectors::Vectors;
use crate::words::folded;
use crate::{DocId, Error, ordered};

/// The memory of a document beside its key and its values, and that of one number. Both count a share of B-tree nodes.
const DOCUMENT_BYTES: usize = 176;
const NUMBER_BYTES: usize = 40;

#[derive(Debug)]
pub struct Index {
    schema: Arc<Schema>,
    ids: BTreeMap<Arc<[u8]>, DocId>,
    documents: Slab<Box<Document>>,
    all: RoaringBitmap,
    /// When each document must be read again, because it or one of its fields expires.
    expiries: BTreeSet<(u64, DocId)>,
    /// In the order of the schema's fields.
    columns: Vec<Column>,
    /// The sum of the documents' lengths.
    length: u64,
    document_bytes: usize,
}

#[derive(Debug)]
struct Column {
    values: Values,
    /// The documents without the field, if it has INDEXMISSING.
    missing: RoaringBitmap,
}

#[derive(Debug)]
enum Values {
    Terms(Dictionary),
    /// The numbers are [`ordered`].
    Numbers(BTreeSet<(u64, DocId)>),
    Vectors(Vectors),
}

#[derive(Debug)]
struct Document {
    key: Arc<[u8]>,
    expires_at: Option<u64>,
    /// The number of its words, weighted by their fields.
    length: u64,
    cells: Box<[Cell]>,
}

/// What the index has stored of one field of a document.
#[derive(Debug, Default)]
struct Cell {
    stored: Stored,
    /// The first value of a TEXT or TAG field with SORTABLE.
    sort_key: Option<Box<[u8]>>,
}

#[derive(Debug, Default)]
enum Stored {
    #[default]
    Nothing,
    /// Tags, or words in their order.
    Terms(Box<[TermId]>),
    Numbers(Box<[u64]>),
}

impl Index {
    #[must_use]
    pub fn new(schema: Arc<Schema>) -> Self {
        let values = |field: &Field| match &field.kind {
            FieldKind::Text { .. } => Values::Terms(Dictionary::new(!field.has(Flag::NoStem))),
            FieldKind::Tag { .. } => Values::Terms(Dictionary::new(false)),
            FieldKind::Numeric => Values::Numbers(BTreeSet::new()),
            FieldKind::Vector(options) => Values::Vectors(Vectors::new(*options)),
        };
        let columns = schema.fields.iter().map(|field| Column { values: values(field), missing: RoaringBitmap::new() });
        Self {
            columns: columns.collect(),
            schema,
            ids: BTreeMap::new(),
            documents: Slab::new(),
            all: RoaringBitmap::new(),
            expiries: BTreeSet::new(),
            length: 0,
            document_bytes: 0,
        }
    }

    /// The keys of all documents.
    pub fn keys(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.ids.keys().map(|key| &**key)
    }

    /// An estimate of the index's memory.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let of_column = |column: &Column| match &column.values {
            Values::Terms(dictionary) => dictionary.bytes(),
            Values::Numbers(numbers) => numbers.len() * NUMBER_BYTES,
            Values::Vectors(vectors) => vectors.bytes(),
        };
        self.document_bytes + self.documents.bytes() + self.columns.iter().map(of_column).sum::<usize>()
    }

    /// The earliest time that was passed to [`insert`](Self::insert) for a present document, and that document's key.
    #[must_use]
    pub fn next_expiry(&self) -> Option<(u64, &[u8])> {
        self.expiries.first().and_then(|(at, id)| Some((*at, &*self.document(*id)?.key)))
    }

    /// Adds or replaces a document.
    ///
    /// # Errors
    /// A value does not suit its field. As in Redis, the whole document is then left out.
    pub fn insert(&mut self, key: &[u8], content: &Content, expires_at: Option<u64>) -> Result<(), Error> {
        self.remove(key);
        let schema = Arc::clone(&self.schema);
        let extracted = extract_all(&schema, content)?;
        let id = self.documents.next_id();
        let fields = self.columns.iter_mut().zip(&schema.fields).zip(extracted);
        let cells: Box<[Cell]> =
            fields.map(|((column, field), values)| column.add(id, &schema, field, values)).collect();
        let length = cells.iter().zip(&schema.fields).map(|(cell, field)| scoring::length_of(cell, field)).sum();
        let document = Document { key: key.into(), expires_at, length, cells };
        self.ids.insert(Arc::clone(&document.key), id);
        self.all.insert(id);
        self.expiries.extend(expires_at.map(|at| (at, id)));
        self.length += length;
        self.document_bytes += document.bytes();
        self.documents.insert(document.into());
        Ok(())
    }

    pub fn remove(&mut self, key: &[u8]) {
        let Some(id) = self.ids.remove(key) else { return };
        let Some(document) = self.documents.remove(id) else { return };
        self.columns.iter_mut().zip(&document.cells).for_each(|(column, cell)| column.remove(id, cell));
        self.all.remove(id);
        document.expires_at.into_iter().for_each(|at| _ = self.expiries.remove(&(at, id)));
        self.length -= document.length;
        self.document_bytes -= document.bytes();
    }

    fn document(&self, id: DocId) -> Option<&Document> {
        self.documents.get(id).map(Box::as_ref)
    }

    fn cell(&self, id: DocId, field: usize) -> Option<&Cell> {
        self.document(id)?.cells.get(field)
    }

    fn dictionary(&self, field: usize) -> Option<&Dictionary> {
        if let Values::Terms(dictionary) = &self.columns.get(field)?.values { Some(dictionary) } else { None }
    }
}

impl Column {
    fn add(&mut self, id: DocId, schema: &Schema, field: &Field, values: Option<Extracted<'_>>) -> Cell {
        let mut cell = Cell::default();
        match (&mut self.values, values) {
            (Values::Terms(dictionary), Some(Extracted::Strings(strings))) => {
                let sorted_by = strings.first().filter(|_| field.has(Flag::Sortable));
                let keeps_case = schema.is_json || field.has(Flag::Unf) || field.has(Flag::CaseSensitive);
                cell.sort_key = sorted_by.map(|text| if keeps_case { text[..].into() } else { folded(text).into() });
                let mut terms = Vec::new();
                for text in strings.iter().filter(|_| !field.has(Flag::NoIndex)) {
                    terms.extend((field.is_text() && !terms.is_empty()).then_some(GAP));
                    terms.extend(terms_of(schema, field, text).map(|term| dictionary.add(&term, id)));
                }
                cell.stored = Stored::Terms(terms.into());
            }
            (Values::Numbers(column), Some(Extracted::Numbers(numbers))) => {
                let numbers: Box<[u64]> = numbers.into_iter().map(ordered).collect();
                column.extend(numbers.iter().map(|number| (*number, id)));
                cell.stored = Stored::Numbers(numbers);
            }
            (Values::Vectors(vectors), Some(Extracted::Vector(vector))) => vectors.insert(id, &vector),
            _ => self.missing.extend(field.has(Flag::IndexMissing).then_some(id)),
        }
        cell
    }

    fn remove(&mut self, id: DocId, cell: &Cell) {
        self.missing.remove(id);
        match &mut self.values {
            Values::Terms(dictionary) => cell.terms().iter().for_each(|term| dictionary.remove(*term, id)),
            Values::Numbers(column) => cell.numbers().iter().for_each(|number| _ = column.remove(&(*number, id))),
            Values::Vectors(vectors) => vectors.remove(id),
        }
    }
}

impl Document {
    fn bytes(&self) -> usize {
        let of_cell = |cell: &Cell| {
            // Each term also takes two bytes in the set of its documents.
            let terms = cell.terms().len() * (size_of::<TermId>() + 2);
            size_of::<Cell>() + terms + size_of_val(cell.numbers()) + cell.sort_key.as_deref().map_or(0, <[u8]>::len)
        };
        DOCUMENT_BYTES + self.key.len() + self.cells.iter().map(of_cell).sum::<usize>()
    }
}

impl Cell {
    fn terms(&self) -> &[TermId] {
        if let Stored::Terms(terms) = &self.stored { terms } else { &[] }
    }

    fn numbers(&self) -> &[u64] {
        if let Stored::Numbers(numbers) = &self.stored { numbers } else { &[] }
    }
}
