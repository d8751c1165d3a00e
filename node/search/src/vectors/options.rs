//! The options of a VECTOR field: the format of its vectors, and their distance.

use crate::Error;
use crate::arguments::{Arguments, bad};

/// As in Redis.
const DIMENSIONS_MAX: usize = 32_768;
/// Beyond this, the square of a distance could overflow.
const COMPONENT_MAX: f64 = 1e100;

#[derive(Clone, Copy, Debug)]
pub struct VectorOptions {
    /// The algorithm is `HNSW`, and not `FLAT`.
    pub is_approximate: bool,
    pub dimensions: usize,
    pub ef_runtime: usize,
    /// These two shape Redis's graph. Here they are only reported.
    pub m: usize,
    pub ef_construction: usize,
    element: Element,
    pub(super) metric: Metric,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Element {
    F32,
    F64,
    I8,
    U8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Metric {
    /// The square of the Euclidean distance.
    L2,
    /// 1 minus the inner product.
    InnerProduct,
    /// 1 minus the cosine.
    Cosine,
}

const ELEMENTS: [(&str, Element); 4] =
    [("FLOAT32", Element::F32), ("FLOAT64", Element::F64), ("INT8", Element::I8), ("UINT8", Element::U8)];
const METRICS: [(&str, Metric); 3] = [("L2", Metric::L2), ("IP", Metric::InnerProduct), ("COSINE", Metric::Cosine)];

impl VectorOptions {
    /// Parses what follows `VECTOR`.
    pub(crate) fn parse(args: &mut Arguments<'_, '_>) -> Result<Self, Error> {
        let is_approximate = choose(args, "VECTOR", &[("FLAT", false), ("HNSW", true)])?;
        let args = &mut Arguments(args.list("VECTOR")?);
        let mut element = None;
        let mut metric = None;
        let mut dimensions = None;
        let [mut ef_runtime, mut m, mut ef_construction] = [10, 16, 200];
        while let Some(option) = args.keyword() {
            match option.as_str() {
                "TYPE" => element = Some(choose(args, &option, &ELEMENTS)?),
                "DISTANCE_METRIC" => metric = Some(choose(args, &option, &METRICS)?),
                "DIM" => dimensions = Some(args.number(&option)?),
                "EF_RUNTIME" => ef_runtime = args.number(&option)?,
                "M" => m = args.number(&option)?,
                "EF_CONSTRUCTION" => ef_construction = args.number(&option)?,
                "INITIAL_CAP" | "BLOCK_SIZE" | "EPSILON" => drop(args.weight(&option)?),
                _ => return Err(Error::unsupported(format_args!("the option {option} of VECTOR"))),
            }
        }
        let (Some(element), Some(metric), Some(dimensions)) = (element, metric, dimensions) else {
            return Err(bad("VECTOR", "it needs TYPE, DIM and DISTANCE_METRIC"));
        };
        if !(1..=DIMENSIONS_MAX).contains(&dimensions) {
            return Err(bad("DIM", &format!("it must be from 1 to {DIMENSIONS_MAX}")));
        }
        Ok(Self { is_approximate, dimensions, ef_runtime, m, ef_construction, element, metric })
    }

    #[must_use]
    pub fn type_name(&self) -> &'static str {
        name_of(self.element, &ELEMENTS)
    }

    #[must_use]
    pub fn metric_name(&self) -> &'static str {
        name_of(self.metric, &METRICS)
    }

    pub(crate) fn blob_bytes(&self) -> usize {
        self.dimensions
            * match self.element {
                Element::F32 => size_of::<f32>(),
                Element::F64 => size_of::<f64>(),
                Element::I8 | Element::U8 => 1,
            }
    }

    /// Reads little-endian numbers, as a hash or a query holds them.
    pub(crate) fn decode(&self, blob: &[u8]) -> Option<Vec<f64>> {
        let vector: Vec<f64> = match self.element {
            _ if blob.len() != self.blob_bytes() => return None,
            Element::F32 => blob.as_chunks().0.iter().map(|bytes| f32::from_le_bytes(*bytes).into()).collect(),
            Element::F64 => blob.as_chunks().0.iter().map(|bytes| f64::from_le_bytes(*bytes)).collect(),
            Element::I8 => blob.iter().map(|byte| byte.cast_signed().into()).collect(),
            Element::U8 => blob.iter().map(|byte| (*byte).into()).collect(),
        };
        Some(vector).filter(|vector| is_finite(vector))
    }

    /// Collects the numbers of a JSON array, with the precision of the field's type.
    pub(crate) fn checked(&self, numbers: impl Iterator<Item = Option<f64>>) -> Option<Vec<f64>> {
        let numbers = numbers.take(self.dimensions + 1).map(|number| number.map(|number| self.rounded(number)));
        numbers.collect::<Option<Vec<f64>>>().filter(|vector| vector.len() == self.dimensions && is_finite(vector))
    }

    /// The distance that a search reports.
    pub(super) fn distance(&self, a: &[f64], b: &[f64]) -> f64 {
        let distance = match self.metric {
            Metric::L2 => sum_of(a, b, |a, b| (a - b) * (a - b)),
            Metric::InnerProduct => 1.0 - dot(a, b),
            Metric::Cosine => {
                1.0 - (dot(a, b) / (dot(a, a) * dot(b, b)).sqrt().max(f64::MIN_POSITIVE)).clamp(-1.0, 1.0)
            }
        };
        self.rounded(distance)
    }

    fn rounded(&self, number: f64) -> f64 {
        if self.element == Element::F32 { f64::from(number as f32) } else { number }
    }
}

impl Metric {
    /// The vector that the index keeps. For the cosine it has the length 1, unless it is zero.
    pub(super) fn prepared(self, vector: &[f64]) -> Vec<f64> {
        let norm = if self == Self::Cosine { dot(vector, vector).sqrt().max(f64::MIN_POSITIVE) } else { 1.0 };
        vector.iter().map(|component| component / norm).collect()
    }
}

pub(super) fn dot(a: &[f64], b: &[f64]) -> f64 {
    sum_of(a, b, |a, b| a * b)
}

/// Keeps several sums, so that the compiler can use vector instructions.
pub(super) fn sum_of(a: &[f64], b: &[f64], term: impl Fn(f64, f64) -> f64) -> f64 {
    let mut sums = [0.0; 8];
    let (a, rest_of_a) = a.as_chunks::<8>();
    let (b, rest_of_b) = b.as_chunks::<8>();
    let mut add = |a: &[f64], b: &[f64]| sums.iter_mut().zip(a).zip(b).for_each(|((sum, a), b)| *sum += term(*a, *b));
    a.iter().zip(b).for_each(|(a, b)| add(a, b));
    add(rest_of_a, rest_of_b);
    sums.iter().sum()
}

fn is_finite(vector: &[f64]) -> bool {
    vector.iter().fold(true, |all, component| all & (component.abs() <= COMPONENT_MAX))
}

fn choose<T: Copy>(args: &mut Arguments<'_, '_>, option: &str, choices: &[(&str, T)]) -> Result<T, Error> {
    let given = args.choice(option)?;
    let chosen = choices.iter().find(|(name, _)| *name == given).map(|(_, chosen)| *chosen);
    let names = || Vec::from_iter(choices.iter().map(|(name, _)| *name)).join(", ");
    chosen.ok_or_else(|| Error::Refused(format!("{option} {given} is not supported: use one of {}", names())))
}

fn name_of<T: PartialEq>(chosen: T, choices: &[(&'static str, T)]) -> &'static str {
    choices.iter().find(|(_, other)| *other == chosen).map_or("", |(name, _)| name)
}
