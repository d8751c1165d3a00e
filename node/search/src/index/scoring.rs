//! Scores words by BM25, with the parameters of Redis's default scorer `BM25STD`. Tags, numbers and vectors score nothing.

use roaring::MultiOps;

use super::dictionary::{Dictionary, GAP, TermId};
use super::matching::{DOCUMENT_COST, Matches};
use super::{Cell, Document, Index};
use crate::schema::{Field, FieldKind};
use crate::{Budget, DocId, Error};

const K1: f64 = 1.2;
const B: f64 = 0.75;
/// A word that matches only by its stem counts this share of its field's weight.
const STEM_SHARE: f64 = 0.2;
/// The cost of comparing one word of a document with the terms of a scorer.
const WORD_COST: usize = 6;

/// Scores the terms that one word, pattern or phrase of a query stands for. As in Redis, a term counts in all TEXT
/// fields, whichever the query has named.
pub(super) struct Scorer<'a> {
    /// The inverse document frequency of each term.
    rarities: Vec<f64>,
    fields: Vec<ScoredField<'a>>,
}

struct ScoredField<'a> {
    number: usize,
    weight: f64,
    dictionary: &'a Dictionary,
    /// Sorted. Each has its index in `rarities`.
    terms: Vec<(TermId, usize)>,
}

/// How often one occurrence counts in a field of this weight.
fn occurrences(weight: f64) -> u64 {
    u64::from((weight as u16).max(1))
}

/// What a field adds to the length of its document.
pub(super) fn length_of(cell: &Cell, field: &Field) -> u64 {
    let FieldKind::Text { weight } = field.kind else { return 0 };
    cell.terms().iter().filter(|term| **term != GAP).count() as u64 * occurrences(weight)
}

impl<'a> Scorer<'a> {
    pub(super) fn new(index: &'a Index, mut texts: Vec<Vec<u8>>, budget: &mut Budget) -> Result<Self, Error> {
        texts.sort_unstable();
        texts.dedup();
        let scored = |(number, field): (usize, &Field)| {
            let FieldKind::Text { weight } = field.kind else { return None };
            Some(ScoredField { number, weight, dictionary: index.dictionary(number)?, terms: Vec::new() })
        };
        let mut fields: Vec<_> = index.schema.fields.iter().enumerate().filter_map(scored).collect();
        let mut rarities = Vec::new();
        for (term, text) in texts.iter().enumerate() {
            let mut sets = Vec::new();
            for field in &mut fields {
                let id = field.dictionary.find(text);
                field.terms.extend(id.map(|id| (id, term)));
                sets.extend(id.map(|id| field.dictionary.documents(id)));
            }
            budget
                .spend(fields.len() * DOCUMENT_COST + sets.iter().map(|set| set.len() as usize / 8).sum::<usize>())?;
            let count = sets.iter().map(|set| &**set).union().len() as f64;
            rarities.push((1.0 + (index.ids.len() as f64 - count + 0.5) / (count + 0.5)).ln());
        }
        fields.retain(|field| !field.terms.is_empty());
        fields.iter_mut().for_each(|field| field.terms.sort_unstable());
        Ok(Self { rarities, fields })
    }

    fn score(&self, document: &Document, mean_length: f64, budget: &mut Budget) -> Result<f64, Error> {
        let mut found = Vec::new();
        for ScoredField { number, weight, dictionary, terms } in &self.fields {
            let words = document.cells.get(*number).map_or(&[][..], Cell::terms);
            budget.spend(DOCUMENT_COST + words.len() * WORD_COST)?;
            let term_of = |id: TermId| Some(terms.get(terms.binary_search_by_key(&id, |(id, _)| *id).ok()?)?.1);
            for word in words {
                found.extend(term_of(*word).map(|term| (term, occurrences(*weight))));
                let by_stem = dictionary.stem_of(*word).and_then(term_of);
                found.extend(by_stem.map(|term| (term, occurrences(weight * STEM_SHARE))));
            }
        }
        found.sort_unstable();
        let saturation = K1 * (1.0 - B + B * document.length as f64 / mean_length);
        let score_of = |same: &[(usize, u64)]| {
            let frequency = same.iter().map(|(_, count)| count).sum::<u64>() as f64;
            Some(self.rarities.get(same.first()?.0)? * frequency * (K1 + 1.0) / (frequency + saturation))
        };
        Ok(found.chunk_by(|a, b| a.0 == b.0).filter_map(score_of).sum())
    }
}

impl Matches<'_> {
    /// The sum of the scores of all parts that match a document.
    pub(super) fn score(&self, index: &Index, id: DocId, budget: &mut Budget) -> Result<f64, Error> {
        budget.spend(WORD_COST)?;
        let Some(document) = index.document(id).filter(|_| self.documents.contains(id)) else { return Ok(0.0) };
        let mean_length = index.length as f64 / index.ids.len() as f64;
        let own = self.scorer.as_ref().map_or(Ok(0.0), |scorer| scorer.score(document, mean_length, budget))?;
        self.parts.iter().try_fold(own, |sum, (weight, part)| Ok(sum + weight * part.score(index, id, budget)?))
    }
}
