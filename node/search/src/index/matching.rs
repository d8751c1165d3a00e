//! Finds the documents that match a query.
//!
//! Each part of a query is evaluated only among the documents that are still in question. The rarest part of an
//! intersection goes first, so a query with a rare tag costs little, however large the index is.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use roaring::{MultiOps, RoaringBitmap};

use super::dictionary::{Dictionary, TermId, stem_term};
use super::scoring::Scorer;
use super::{Index, Values};
use crate::content::Source;
use crate::query::{Pattern, Query};
use crate::schema::FieldKind;
use crate::vectors::Wanted;
use crate::words::stem;
use crate::{Budget, DocId, Error};

/// The costs of looking up a term, of passing one in a dictionary, and of reading what is stored of a document.
const LOOKUP_COST: usize = 300;
const TERM_COST: usize = 30;
pub(super) const DOCUMENT_COST: usize = 60;
const KEPT_BYTE_COST: usize = 32;

/// The documents that a part of a query matches, and how it scores them.
#[derive(Default)]
pub(super) struct Matches<'a> {
    pub(super) documents: RoaringBitmap,
    /// Only those that add to the score.
    pub(super) parts: Vec<(f64, Matches<'a>)>,
    pub(super) scorer: Option<Scorer<'a>>,
}

/// The state of one search.
pub(super) struct Evaluation<'a, 'b> {
    pub(super) index: &'a Index,
    pub(super) source: &'b mut dyn Source,
    pub(super) budget: &'b mut Budget,
    /// The distances that the query gives a name.
    pub(super) distances: BTreeMap<Vec<u8>, BTreeMap<DocId, f64>>,
}

impl<'a> Matches<'a> {
    pub(super) fn has_scores(&self) -> bool {
        self.scorer.is_some() || !self.parts.is_empty()
    }

    fn add_part(&mut self, weight: f64, part: Self) {
        self.parts.extend(part.has_scores().then_some((weight, part)));
    }
}

impl From<RoaringBitmap> for Matches<'_> {
    fn from(documents: RoaringBitmap) -> Self {
        Self { documents, ..Self::default() }
    }
}

impl<'a> Evaluation<'a, '_> {
    pub(super) fn matches(&mut self, query: &Query, among: &RoaringBitmap) -> Result<Matches<'a>, Error> {
        self.budget.spend(LOOKUP_COST)?;
        let mut matches = Matches::default();
        match query {
            Query::Everything => matches.documents = self.copy(among)?,
            Query::And(parts) => {
                let estimated = parts.iter().map(|part| Ok((self.estimate(part)?, part)));
                let mut parts: Vec<_> = estimated.collect::<Result<_, Error>>()?;
                parts.sort_by_key(|(estimate, _)| *estimate);
                for (number, (_, part)) in parts.into_iter().enumerate() {
                    let part = self.matches(part, if number == 0 { among } else { &matches.documents })?;
                    matches.documents = self.copy(&part.documents)?;
                    matches.add_part(1.0, part);
                }
            }
            Query::Or(parts) => {
                for part in parts {
                    let part = self.matches(part, among)?;
                    matches.documents |= &part.documents;
                    matches.add_part(1.0, part);
                }
            }
            Query::Not(part) => matches.documents = self.copy(among)? - self.matches(part, among)?.documents,
            Query::Optional(part) => {
                matches.documents = self.copy(among)?;
                matches.add_part(1.0, self.matches(part, among)?);
            }
            Query::Weighted(weight, part) => {
                let part = self.matches(part, among)?;
                matches.documents = self.copy(&part.documents)?;
                matches.add_part(*weight, part);
            }
            Query::Terms(fields, pattern) => matches = self.terms(fields, pattern, among)?,
            Query::Phrase(fields, words) => matches = self.phrase(fields, words, among)?,
            Query::Range(field, range) => matches.documents = self.range(*field, range, among)?,
            Query::Missing(field) => {
                matches.documents = self.index.columns.get(*field).map(|it| &it.missing & among).unwrap_or_default();
            }
            Query::VectorRange(range) => {
                let found = self.nearest((range.field, &range.vector), Wanted::Within(range.radius), among)?;
                matches.documents = found.keys().collect();
                self.distances.extend(range.name.clone().map(|name| (name, found)));
            }
        }
        // A set with scores is kept until the search ends, so the budget limits its memory too.
        self.budget
            .spend(matches.documents.serialized_size() * if matches.has_scores() { KEPT_BYTE_COST } else { 1 })?;
        Ok(matches)
    }

    /// The distances of the nearest documents.
    pub(super) fn nearest(
        &mut self,
        (field, vector): (usize, &[f64]),
        wanted: Wanted,
        among: &RoaringBitmap,
    ) -> Result<BTreeMap<DocId, f64>, Error> {
        let Self { index, source, budget, .. } = self;
        let column = index.columns.get(field).map(|column| &column.values);
        let (Some(Values::Vectors(vectors)), Some(field)) = (column, index.schema.fields.get(field)) else {
            return Ok(BTreeMap::new());
        };
        let FieldKind::Vector(options) = &field.kind else { return Ok(BTreeMap::new()) };
        let key_of = |id: DocId| index.document(id).map(|document| &*document.key);
        let load = |id: DocId, budget: &mut Budget| {
            let Some(key) = key_of(id) else { return Ok(None) };
            budget.spend(options.dimensions * if index.schema.is_json { 40 } else { 3 })?;
            let loaded = source.load(key, Some(&[field.identifier.as_bytes()]), budget)?;
            Ok(loaded.and_then(|loaded| loaded.content.vector(field, options).ok()?))
        };
        let among = Some(among).filter(|among| among.len() < index.all.len());
        let mut found = vectors.nearest(vector, wanted, among, load, budget)?;
        if let Wanted::Nearest { count, .. } = wanted {
            found
                .sort_by(|(a, from_a), (b, from_b)| from_a.total_cmp(from_b).then_with(|| key_of(*a).cmp(&key_of(*b))));
            found.truncate(count);
        }
        Ok(found.into_iter().collect())
    }

    fn copy(&mut self, documents: &RoaringBitmap) -> Result<RoaringBitmap, Error> {
        self.budget.spend(documents.serialized_size() / 8)?;
        Ok(documents.clone())
    }

    /// About how many documents a query matches, if that is quick to tell. Vectors come last, because they cost most.
    fn estimate(&mut self, query: &Query) -> Result<u64, Error> {
        const UNKNOWN: u64 = u32::MAX as u64;
        self.budget.spend(TERM_COST)?;
        Ok(match query {
            Query::Terms(fields, Pattern::Exact(text) | Pattern::Stemmed(text)) => {
                self.budget.spend(LOOKUP_COST * fields.len())?;
                let dictionaries = fields.iter().filter_map(|field| self.index.dictionary(*field));
                dictionaries.filter_map(|dictionary| Some(dictionary.documents(dictionary.find(text)?).len())).sum()
            }
            Query::And(parts) => {
                parts.iter().try_fold(u64::MAX, |least, it| self.estimate(it).map(|it| it.min(least)))?
            }
            Query::Or(parts) => {
                parts.iter().try_fold(0, |sum, it| self.estimate(it).map(|it| it.saturating_add(sum)))?
            }
            Query::Weighted(_, part) => self.estimate(part)?,
            Query::VectorRange(_) => u64::MAX,
            _ => UNKNOWN,
        })
    }

    fn terms(&mut self, fields: &[usize], pattern: &Pattern, among: &RoaringBitmap) -> Result<Matches<'a>, Error> {
        let index = self.index;
        let mut texts = Vec::new();
        let mut sets = Vec::new();
        let among_count = among.len();
        for dictionary in fields.iter().filter_map(|field| index.dictionary(*field)) {
            for (text, id) in self.expand(dictionary, pattern)? {
                let documents = dictionary.documents(id);
                self.budget.spend(LOOKUP_COST + documents.len().min(among_count) as usize / 8)?;
                sets.push(&*documents & among);
                texts.push(text);
            }
        }
        let is_scored = fields.first().and_then(|field| index.schema.fields.get(*field)).is_some_and(|it| it.is_text());
        let scorer = is_scored.then(|| Scorer::new(index, texts, self.budget)).transpose()?;
        Ok(Matches { documents: sets.union(), parts: Vec::new(), scorer })
    }

    /// The terms that a pattern stands for.
    fn expand(&mut self, dictionary: &Dictionary, pattern: &Pattern) -> Result<Vec<(Vec<u8>, TermId)>, Error> {
        self.budget.spend(LOOKUP_COST)?;
        let known = |text: Vec<u8>| dictionary.find(&text).map(|id| (text, id));
        let prefix: &[u8] = match pattern {
            Pattern::Stemmed(word) if dictionary.has_stems() => {
                let stem = stem(word);
                let others = [Some(stem_term(&stem)), (stem != *word).then_some(stem)];
                return Ok(others.into_iter().flatten().chain([word.clone()]).filter_map(known).collect());
            }
            Pattern::Exact(text) | Pattern::Stemmed(text) => return Ok(Vec::from_iter(known(text.clone()))),
            Pattern::Prefix(prefix) => prefix,
            Pattern::Suffix(_) | Pattern::Infix(_) => &[],
        };
        let fits = |text: &[u8]| match pattern {
            Pattern::Suffix(suffix) => text.ends_with(suffix),
            Pattern::Infix(part) => memchr::memmem::find(text, part).is_some(),
            _ => true,
        };
        let mut found = Vec::new();
        for (text, id) in dictionary.with_prefix(prefix) {
            self.budget.spend(TERM_COST + text.len())?;
            found.extend(fits(text).then(|| (text.to_vec(), id)));
        }
        Ok(found)
    }

    fn phrase(&mut self, fields: &[usize], words: &[Vec<u8>], among: &RoaringBitmap) -> Result<Matches<'a>, Error> {
        let index = self.index;
        let mut documents = RoaringBitmap::new();
        for (field, dictionary) in fields.iter().filter_map(|field| Some((*field, index.dictionary(*field)?))) {
            self.budget.spend(LOOKUP_COST * words.len())?;
            let Some(ids) = words.iter().map(|word| dictionary.find(word)).collect::<Option<Vec<_>>>() else {
                continue;
            };
            let sets: Vec<_> = ids.iter().map(|id| dictionary.documents(*id)).collect();
            for id in MultiOps::intersection(sets.iter().map(|set| &**set).chain([among]).collect::<Vec<_>>()) {
                let terms = index.cell(id, field).map_or(&[][..], |cell| cell.terms());
                self.budget.spend(DOCUMENT_COST + terms.len() * (1 + ids.len() / 16))?;
                documents.extend(terms.windows(ids.len()).any(|window| window == ids).then_some(id));
            }
        }
        Ok(Matches { documents, parts: Vec::new(), scorer: Some(Scorer::new(index, words.to_vec(), self.budget)?) })
    }

    fn range(
        &mut self,
        field: usize,
        range: &RangeInclusive<u64>,
        among: &RoaringBitmap,
    ) -> Result<RoaringBitmap, Error> {
        let column = self.index.columns.get(field).map(|column| &column.values).filter(|_| !range.is_empty());
        let Some(Values::Numbers(numbers)) = column else { return Ok(RoaringBitmap::new()) };
        let among_count = among.len() as usize;
        let mut ids = Vec::new();
        for (_, id) in numbers.range((*range.start(), 0)..=(*range.end(), DocId::MAX)) {
            self.budget.spend(TERM_COST)?;
            if ids.len() > among_count {
                // The documents in question are fewer than those in the range.
                self.budget.spend(DOCUMENT_COST * ids.len())?;
                let has = |id: &DocId| self.index.cell(*id, field).map_or(&[][..], |cell| cell.numbers());
                return Ok(among.iter().filter(|id| has(id).iter().any(|number| range.contains(number))).collect());
            }
            ids.push(*id);
        }
        ids.sort_unstable();
        Ok(RoaringBitmap::from_iter(ids) & among)
    }
}
