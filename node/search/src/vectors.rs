//! The vectors of one field, and the search for the nearest.
//!
//! A vector is stored in full only in its document. This file keeps one byte for each dimension, and the length of the
//! rounding error. That bounds each distance from both sides, so only the few vectors whose bounds leave a doubt are
//! read in full, and the result is exact. For `HNSW`, `signs` first narrows a large field down to a short list.

mod options;
mod rows;
mod signs;

use std::collections::BinaryHeap;

use fearless_simd::prelude::*;
use fearless_simd::{Level, dispatch, i8x64, i16x32, i32x16};
use roaring::RoaringBitmap;

use self::options::Metric;
pub use self::options::VectorOptions;
use self::rows::Rows;
use self::signs::Signs;
use crate::{Budget, DocId, Error, ordered};

/// Codes are padded with zeros to a multiple of this many bytes.
const CHUNK: usize = 64;
const CODE_MAX: f64 = 127.0;
/// Covers the rounding in the arithmetic of the bounds, and that of a reported distance.
const TOLERANCE: f64 = 1e-6;
/// Fewer vectors, or shorter ones, are always searched exactly. Their signs would save little, or tell too little.
const SIGNS_ROWS_MIN: usize = 4_096;
const SIGNS_DIMENSIONS_MIN: usize = 128;
/// The short list has this many vectors for each of `EF_RUNTIME`.
const SHORT_LIST_FACTOR: usize = 10;
const NO_ROW: u32 = u32::MAX;

#[derive(Debug)]
pub(crate) struct Vectors {
    options: VectorOptions,
    codes: Rows<i8>,
    rows: Vec<Row>,
    /// By the document's ID.
    row_of: Vec<u32>,
    signs: Option<Signs>,
}

#[derive(Clone, Copy, Debug)]
struct Row {
    document: DocId,
    rounding: Rounding,
}

/// Relates a vector to its code: the vector is `scale` times the code, plus an error of the length `error`.
#[derive(Clone, Copy, Debug)]
struct Rounding {
    scale: f64,
    error: f64,
    norm: f64,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Wanted {
    Nearest { count: usize, ef_runtime: Option<usize> },
    Within(f64),
}

/// The lowest distances so far, up to a number of them.
struct Lowest {
    heap: BinaryHeap<u64>,
    count: usize,
    /// A larger distance is not wanted. It is [`ordered`].
    limit: u64,
}

impl Vectors {
    pub(crate) fn new(options: VectorOptions) -> Self {
        let codes = Rows::new(options.dimensions.next_multiple_of(CHUNK));
        Self { options, codes, rows: Vec::new(), row_of: Vec::new(), signs: None }
    }

    pub(crate) fn bytes(&self) -> usize {
        let signs = self.signs.as_ref().map_or(0, Signs::bytes);
        self.codes.bytes() + size_of_val(&*self.rows) + size_of_val(&*self.row_of) + signs
    }

    pub(crate) fn insert(&mut self, document: DocId, vector: &[f64]) {
        let vector = self.options.metric.prepared(vector);
        let row = self.rows.len();
        let rounding = round(&vector, CODE_MAX, self.codes.push(), |code| code as i8);
        self.rows.push(Row { document, rounding });
        self.set_row(document, row as u32);
        if let Some(signs) = &mut self.signs {
            signs.push(&vector);
        } else if self.options.is_approximate
            && self.rows.len() >= SIGNS_ROWS_MIN
            && vector.len() >= SIGNS_DIMENSIONS_MIN
        {
            self.signs = Some(Signs::of(self.options.metric, (0..self.rows.len()).map(|row| self.decoded(row))));
        }
    }

    pub(crate) fn remove(&mut self, document: DocId) {
        let Some(row) = self.row(document) else { return };
        self.rows.swap_remove(row);
        self.codes.swap_remove(row);
        self.signs.iter_mut().for_each(|signs| signs.swap_remove(row));
        self.signs.take_if(|_| self.rows.len() < SIGNS_ROWS_MIN / 2);
        self.set_row(document, NO_ROW);
        if let Some(moved) = self.rows.get(row) {
            self.set_row(moved.document, row as u32);
        }
        while self.row_of.pop_if(|last| *last == NO_ROW).is_some() {}
        if self.rows.len() < self.rows.capacity() / 4 {
            self.rows.shrink_to_fit();
            self.row_of.shrink_to_fit();
        }
    }

    /// The wanted documents with their exact distances, and some that are further away. `load` reads a whole vector.
    pub(crate) fn nearest(
        &self,
        query: &[f64],
        wanted: Wanted,
        among: Option<&RoaringBitmap>,
        mut load: impl FnMut(DocId, &mut Budget) -> Result<Option<Vec<f64>>, Error>,
        budget: &mut Budget,
    ) -> Result<Vec<(DocId, f64)>, Error> {
        let prepared = self.options.metric.prepared(query);
        let rows = self.rows_to_compare(&prepared, wanted, among, budget)?;
        budget.spend(rows.as_ref().map_or(self.rows.len(), |rows| 2 * rows.len()) * (10 + self.codes.width() / 16))?;
        let mut candidates = dispatch!(Level::new(), simd => self.bound(simd, &prepared, rows.as_deref(), wanted));
        candidates.sort_unstable();
        let mut lowest = Lowest::new(wanted);
        let mut found = Vec::new();
        for (lower, document) in candidates {
            if lower > lowest.limit {
                break;
            }
            let distance = load(document, budget)?.map(|vector| self.options.distance(query, &vector));
            if let Some(distance) = distance.filter(|distance| ordered(*distance) <= lowest.limit) {
                lowest.add(ordered(distance));
                found.push((document, distance));
            }
        }
        Ok(found)
    }

    /// `None` stands for all rows.
    fn rows_to_compare(
        &self,
        query: &[f64],
        wanted: Wanted,
        among: Option<&RoaringBitmap>,
        budget: &mut Budget,
    ) -> Result<Option<Vec<usize>>, Error> {
        let allowed = among.map_or(self.rows.len(), |among| among.len() as usize);
        if let (Some(signs), Wanted::Nearest { count, ef_runtime }) = (&self.signs, wanted) {
            let len = ef_runtime.unwrap_or(self.options.ef_runtime).max(count).saturating_mul(SHORT_LIST_FACTOR);
            // Comparing the signs of all rows costs about as much as comparing the codes of a sixteenth.
            if allowed > len.saturating_mul(4).max(self.rows.len() / 16) {
                budget.spend(signs.bytes() / 16)?;
                let is_allowed =
                    |row: usize| among.is_none_or(|it| self.rows.get(row).is_some_and(|row| it.contains(row.document)));
                return Ok(Some(signs.short_list(query, len, is_allowed)));
            }
        }
        budget.spend(among.map_or(0, |_| 4 * allowed))?;
        Ok(among.map(|among| among.iter().filter_map(|document| self.row(document)).collect()))
    }

    /// The documents that may be wanted, each with the [`ordered`] lower bound of its distance.
    #[inline(always)]
    fn bound<S: Simd>(&self, simd: S, query: &[f64], rows: Option<&[usize]>, wanted: Wanted) -> Vec<(u64, DocId)> {
        let width = self.codes.width();
        // The sum of the products must fit into 32 bits.
        let code_max = (f64::from(i32::MAX) / CODE_MAX / width as f64).floor().min(i16::MAX.into());
        let mut code = vec![0_i16; width];
        let ours = round(query, code_max, &mut code, |code| code as i16);
        let mut lowest = Lowest::new(wanted);
        let mut candidates = Vec::new();
        for at in 0..rows.map_or(self.rows.len(), <[usize]>::len) {
            let number = rows.and_then(|rows| rows.get(at).copied()).unwrap_or(at);
            let Some(Row { document, rounding: theirs }) = self.rows.get(number) else { break };
            let dot = theirs.scale * ours.scale * f64::from(dot(simd, self.codes.get(number), &code));
            let dot_error = theirs.error * ours.norm + (theirs.norm + theirs.error) * ours.error;
            let squares = theirs.norm * theirs.norm + ours.norm * ours.norm;
            let (distance, error) = match self.options.metric {
                Metric::L2 => (squares - 2.0 * dot, 2.0 * (dot_error + squares * TOLERANCE)),
                Metric::InnerProduct | Metric::Cosine => (1.0 - dot, dot_error + (1.0 + squares) * TOLERANCE),
            };
            if ordered(distance - error) <= lowest.limit {
                candidates.push((ordered(distance - error), *document));
                lowest.add(ordered(distance + error));
            }
        }
        candidates.retain(|(lower, _)| *lower <= lowest.limit);
        candidates
    }

    fn decoded(&self, row: usize) -> Vec<f64> {
        let scale = self.rows.get(row).map_or(0.0, |row| row.rounding.scale);
        self.codes.get(row).iter().take(self.options.dimensions).map(|code| scale * f64::from(*code)).collect()
    }

    fn row(&self, document: DocId) -> Option<usize> {
        self.row_of.get(document as usize).filter(|row| **row != NO_ROW).map(|row| *row as usize)
    }

    fn set_row(&mut self, document: DocId, row: u32) {
        self.row_of.resize(self.row_of.len().max(document as usize + 1), NO_ROW);
        self.row_of.get_mut(document as usize).into_iter().for_each(|place| *place = row);
    }
}

impl Lowest {
    fn new(wanted: Wanted) -> Self {
        let (count, limit) = match wanted {
            Wanted::Nearest { count: 0, .. } => (0, 0),
            Wanted::Nearest { count, .. } => (count, u64::MAX),
            Wanted::Within(radius) => (0, ordered(radius)),
        };
        Self { heap: BinaryHeap::new(), count, limit }
    }

    fn add(&mut self, distance: u64) {
        self.heap.push(distance);
        if self.heap.len() > self.count {
            self.heap.pop();
        }
        if self.heap.len() == self.count {
            self.limit = self.heap.peek().copied().unwrap_or(self.limit);
        }
    }
}

/// Writes the code of a vector, whose largest component becomes `code_max`.
fn round<T>(vector: &[f64], code_max: f64, code: &mut [T], narrow: fn(f64) -> T) -> Rounding {
    let largest = vector.iter().fold(f64::MIN_POSITIVE * code_max, |largest, component| component.abs().max(largest));
    let scale = largest / code_max;
    let mut squares = 0.0;
    let mut squared_errors = 0.0;
    for (component, code) in vector.iter().zip(code) {
        // `f64::round` would be a library call on x86-64.
        let rounded = f64::from((component / scale + 0.5_f64.copysign(*component)) as i32);
        *code = narrow(rounded);
        squares += component * component;
        squared_errors += (component - rounded * scale).powi(2);
    }
    Rounding { scale, error: squared_errors.sqrt(), norm: squares.sqrt() }
}

#[inline(always)]
fn dot<S: Simd>(simd: S, theirs: &[i8], ours: &[i16]) -> i32 {
    let mut sums = i32x16::splat(simd, 0);
    for (theirs, ours) in theirs.as_chunks::<CHUNK>().0.iter().zip(ours.as_chunks::<CHUNK>().0) {
        let (low, high) = simd.widen_i8x64(i8x64::load_array_ref(simd, theirs));
        let (first, second) = ours.split_at(CHUNK / 2);
        sums += simd.pairwise_dot_product_i16x32(low, i16x32::from_slice(simd, first));
        sums += simd.pairwise_dot_product_i16x32(high, i16x32::from_slice(simd, second));
    }
    simd.reduce_sum_i32x16(sums)
}
