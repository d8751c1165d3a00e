//! The tags or words of one field, each with the documents that have it.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use roaring::RoaringBitmap;

use super::slab::Slab;
use crate::DocId;
use crate::words::{STEMMED_BYTES_MIN, stem};

pub(super) type TermId = u32;

/// Stands between two values of a field, so that no phrase spans them.
pub(super) const GAP: TermId = TermId::MAX;
/// Begins the term of a stem. No word has this byte, unless its text is not UTF-8.
const STEM_MARK: u8 = 0xff;
/// The memory of a term beside its text, and that of a set of several documents beside its members.
const TERM_BYTES: usize = 72;
const SET_BYTES: usize = 176;

#[derive(Debug)]
pub(super) struct Dictionary {
    has_stems: bool,
    ids: BTreeMap<Arc<[u8]>, TermId>,
    terms: Slab<Term>,
    term_bytes: usize,
}

#[derive(Debug)]
struct Term {
    text: Arc<[u8]>,
    documents: Documents,
    /// The term for all words with the same stem, unless this word is its own stem. That term has all documents of
    /// this one, and so lives as long.
    stem: Option<TermId>,
}

/// Many tags are IDs, which only one document has.
#[derive(Debug)]
enum Documents {
    One(DocId),
    Many(Box<RoaringBitmap>),
}

/// The term under which the words with this stem are found.
pub(super) fn stem_term(stem: &[u8]) -> Vec<u8> {
    [&[STEM_MARK], stem].concat()
}

impl Dictionary {
    pub(super) fn new(has_stems: bool) -> Self {
        Self { has_stems, ids: BTreeMap::new(), terms: Slab::new(), term_bytes: 0 }
    }

    pub(super) fn has_stems(&self) -> bool {
        self.has_stems
    }

    pub(super) fn bytes(&self) -> usize {
        self.term_bytes + self.terms.bytes()
    }

    pub(super) fn find(&self, text: &[u8]) -> Option<TermId> {
        self.ids.get(text).copied()
    }

    /// The terms that begin with `prefix`, without those of stems.
    pub(super) fn with_prefix<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = (&'a [u8], TermId)> {
        let from_prefix = self.ids.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
        let is_stem = |text: &[u8]| self.has_stems && text.starts_with(&[STEM_MARK]);
        from_prefix
            .map(|(text, id)| (&**text, *id))
            .take_while(move |(text, _)| text.starts_with(prefix) && !is_stem(text))
    }

    pub(super) fn documents(&self, id: TermId) -> Cow<'_, RoaringBitmap> {
        match self.terms.get(id).map(|term| &term.documents) {
            Some(Documents::Many(documents)) => Cow::Borrowed(documents),
            Some(Documents::One(document)) => Cow::Owned([*document].into()),
            None => Cow::default(),
        }
    }

    pub(super) fn stem_of(&self, id: TermId) -> Option<TermId> {
        self.terms.get(id)?.stem
    }

    /// Records that a document has a term.
    pub(super) fn add(&mut self, text: &[u8], document: DocId) -> TermId {
        if let Some(id) = self.find(text) {
            self.add_to(id, document);
            self.stem_of(id).into_iter().for_each(|stem| self.add_to(stem, document));
            return id;
        }
        let is_stemmed = self.has_stems && text.len() >= STEMMED_BYTES_MIN && !text.starts_with(&[STEM_MARK]);
        let stem = is_stemmed.then(|| stem(text)).filter(|stem| stem != text);
        let stem = stem.map(|stem| self.add(&stem_term(&stem), document));
        let term = Term { text: text.into(), documents: Documents::One(document), stem };
        self.ids.insert(Arc::clone(&term.text), self.terms.next_id());
        self.term_bytes += term.bytes();
        self.terms.insert(term)
    }

    /// Call it for all of a document's terms, since several may share a stem.
    pub(super) fn remove(&mut self, id: TermId, document: DocId) {
        let Some(term) = self.terms.get_mut(id) else { return };
        let stem = term.stem;
        let is_unused = match &mut term.documents {
            Documents::One(only) => *only == document,
            Documents::Many(documents) => documents.remove(document) && documents.is_empty(),
        };
        if is_unused && let Some(term) = self.terms.remove(id) {
            self.ids.remove(&term.text);
            self.term_bytes -= term.bytes();
        }
        stem.into_iter().for_each(|stem| self.remove(stem, document));
    }

    fn add_to(&mut self, id: TermId, document: DocId) {
        let Some(Term { documents, .. }) = self.terms.get_mut(id) else { return };
        match documents {
            Documents::One(only) if *only == document => {}
            Documents::One(first) => {
                *documents = Documents::Many(Box::new([*first, document].into()));
                self.term_bytes += SET_BYTES;
            }
            Documents::Many(documents) => drop(documents.insert(document)),
        }
    }
}

impl Term {
    fn bytes(&self) -> usize {
        TERM_BYTES + self.text.len() + if matches!(self.documents, Documents::Many(_)) { SET_BYTES } else { 0 }
    }
}
