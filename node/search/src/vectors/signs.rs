//! One bit for each dimension of a vector: the sign of its difference from the mean. The bits give a rough distance, at
//! an eighth of the memory traffic of the codes.
//!
//! The estimate is that of RaBitQ (Gao and Long, 2024), without its rotation: for a difference `d` from the mean and a
//! query `q`, the product `⟨d, q⟩` is about `⟨sign(d), q⟩ · |d|² / |d|₁`.

use fearless_simd::prelude::*;
use fearless_simd::{Level, dispatch, f32x16, u32x16};

use super::options::{Metric, dot, sum_of};
use super::rows::Rows;

/// A block interleaves the words of this many vectors, so that one instruction compares them all.
const LANES: usize = 16;
const WORD_BITS: usize = u32::BITS as usize;
/// A component of the query is rounded to one of 2^N levels. Each bit of its level goes into a *plane* of bits.
const PLANES: usize = 3;
/// The distance between two levels, as a share of the components' root mean square. It suits a normal distribution.
const LEVEL_STEP: f64 = 0.586;

#[derive(Debug)]
pub(super) struct Signs {
    metric: Metric,
    /// The mean of the vectors that the field had when it got its signs.
    center: Vec<f64>,
    /// A vector's words are a summand of its distance and a factor, both as `f32`, and then its signs.
    blocks: Rows<[u32; LANES]>,
    len: usize,
}

impl Signs {
    pub(super) fn of(metric: Metric, vectors: impl ExactSizeIterator<Item = Vec<f64>> + Clone) -> Self {
        let count = vectors.len() as f64;
        let sum = vectors.clone().reduce(|sum, vector| sum.iter().zip(vector).map(|(a, b)| a + b).collect());
        let center: Vec<f64> = sum.into_iter().flatten().map(|sum| sum / count).collect();
        let mut signs = Self { metric, blocks: Rows::new(2 + center.len().div_ceil(WORD_BITS)), center, len: 0 };
        vectors.for_each(|vector| signs.push(&vector));
        signs
    }

    pub(super) fn bytes(&self) -> usize {
        self.blocks.bytes()
    }

    pub(super) fn push(&mut self, vector: &[f64]) {
        let difference = self.centered(vector);
        let squares = dot(&difference, &difference);
        // What is the same for all vectors is left out of the distance.
        let summand = if self.metric == Metric::L2 { squares / 2.0 } else { -dot(&difference, &self.center) };
        let factor = squares / sum_of(&difference, &difference, |a, _| a.abs()).max(f64::MIN_POSITIVE);
        let signs = difference.chunks(WORD_BITS).map(|chunk| word_of(chunk.iter().map(|component| *component > 0.0)));
        if self.len.is_multiple_of(LANES) {
            self.blocks.push();
        }
        self.write(self.len, [summand, factor].map(|number| (number as f32).to_bits()).into_iter().chain(signs));
        self.len += 1;
    }

    /// Removes a row, and moves the last one into its place.
    pub(super) fn swap_remove(&mut self, row: usize) {
        self.len -= 1;
        let last = self.blocks.get(self.len / LANES).iter().filter_map(|words| words.get(self.len % LANES).copied());
        self.write(row, last.collect::<Vec<_>>().into_iter());
        if self.len.is_multiple_of(LANES) {
            self.blocks.pop();
        }
    }

    /// The `len` allowed rows that seem nearest.
    pub(super) fn short_list(&self, query: &[f64], len: usize, is_allowed: impl Fn(usize) -> bool) -> Vec<usize> {
        let query = self.centered(query);
        let step = (LEVEL_STEP * (dot(&query, &query) / query.len() as f64).sqrt()).max(f64::MIN_POSITIVE);
        let top = (1_u8 << PLANES) - 1;
        let levels: Vec<u8> = query.iter().map(|it| ((it / step + f64::from(top + 1) / 2.0) as u8).min(top)).collect();
        let planes_of = |levels: &[u8]| std::array::from_fn(|bit| word_of(levels.iter().map(|it| it >> bit & 1 == 1)));
        let planes: Vec<[u32; PLANES]> = levels.chunks(WORD_BITS).map(planes_of).collect();
        // The product of the signs and the rounded query is `step` times this, less the weighted differing bits.
        let agreement = query.len() as f32 * f32::from(top) / 2.0;
        dispatch!(Level::new(), simd => self.scan(simd, &planes, (agreement, step as f32), len, &is_allowed))
    }

    #[inline(always)]
    fn scan<S: Simd>(
        &self,
        simd: S,
        planes: &[[u32; PLANES]],
        (agreement, step): (f32, f32),
        len: usize,
        is_allowed: &impl Fn(usize) -> bool,
    ) -> Vec<usize> {
        let mut nearest: Vec<(f32, u32)> = Vec::with_capacity(2 * len + LANES);
        let mut limit = f32::INFINITY;
        for block in 0..self.len.div_ceil(LANES) {
            let [summands, factors, signs @ ..] = self.blocks.get(block) else { break };
            let mut counts = [u32x16::splat(simd, 0); PLANES];
            for (signs, planes) in signs.iter().zip(planes) {
                let signs = u32x16::load_array_ref(simd, signs);
                for (count, plane) in counts.iter_mut().zip(planes) {
                    *count += (signs ^ *plane).count_ones();
                }
            }
            let mut differing = u32x16::splat(simd, 0);
            for count in counts.into_iter().rev() {
                differing = differing + differing + count;
            }
            let products = (simd.cvt_f32_i32x16(differing.bitcast()) - agreement) * step;
            let factors: f32x16<S> = u32x16::load_array_ref(simd, factors).bitcast();
            let summands: f32x16<S> = u32x16::load_array_ref(simd, summands).bitcast();
            let distances = products.mul_add(factors, summands);
            // A distance that is not a number stays in the running.
            let mut lanes = !distances.simd_gt(limit).to_bitmask() as u16;
            while lanes != 0 {
                let lane = lanes.trailing_zeros() as usize;
                lanes &= lanes - 1;
                let row = block * LANES + lane;
                if row < self.len && is_allowed(row) {
                    nearest.extend(distances.as_slice().get(lane).map(|distance| (*distance, row as u32)));
                }
            }
            if nearest.len() >= 2 * len {
                limit = keep_nearest(&mut nearest, len);
            }
        }
        keep_nearest(&mut nearest, len);
        nearest.into_iter().map(|(_, row)| row as usize).collect()
    }

    fn centered(&self, vector: &[f64]) -> Vec<f64> {
        vector.iter().zip(&self.center).map(|(component, mean)| component - mean).collect()
    }

    fn write(&mut self, row: usize, words: impl Iterator<Item = u32>) {
        let places = self.blocks.get_mut(row / LANES).iter_mut().filter_map(|words| words.get_mut(row % LANES));
        places.zip(words).for_each(|(place, word)| *place = word);
    }
}

/// Keeps the first `len` by distance, and returns a distance that none of them exceeds.
fn keep_nearest(rows: &mut Vec<(f32, u32)>, len: usize) -> f32 {
    if rows.len() <= len {
        return f32::INFINITY;
    }
    let (_, (limit, _), _) = rows.select_nth_unstable_by(len, |a, b| a.0.total_cmp(&b.0));
    let limit = *limit;
    rows.truncate(len);
    limit
}

fn word_of(bits: impl Iterator<Item = bool>) -> u32 {
    bits.enumerate().fold(0, |word, (at, bit)| word | u32::from(bit) << at)
}
