//! The score of a member in a packed sorted set.
//!
//! Most scores are whole numbers, or have few decimal places. Those are stored as integers: twice the score, or twice
//! its thousandths plus one. Any other score takes the 8 bytes of its double.

use crate::keyspace::value::Item;

const PARTS: f64 = 1_000.0;
/// Larger integers take as much room as a double.
const INT_MAX: f64 = (1u64 << 50) as f64;

/// -0 becomes 0.
pub(super) fn encode(score: f64, buffer: &mut [u8; 8]) -> Item<'_> {
    let whole = score as i64;
    if score.abs() < INT_MAX && whole as f64 == score {
        return Item::Int(2 * whole);
    }
    let parts = (score * PARTS + 0.5f64.copysign(score)) as i64;
    if score.abs() < INT_MAX / PARTS && parts as f64 / PARTS == score {
        return Item::Int(2 * parts + 1);
    }
    *buffer = score.to_le_bytes();
    Item::Bytes(buffer)
}

#[inline]
pub(super) fn decode(item: Item<'_>) -> f64 {
    match item {
        Item::Int(int) if int & 1 == 0 => (int >> 1) as f64,
        Item::Int(int) => (int >> 1) as f64 / PARTS,
        Item::Bytes(bytes) => bytes.first_chunk().map_or(0.0, |bytes| f64::from_le_bytes(*bytes)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_score_keeps_every_bit(any: f64, whole: i64, shift in 0u32..64, thousandths: i32) {
            let decimal = f64::from(thousandths) / PARTS;
            for score in [any, (whole >> shift) as f64, decimal, decimal.next_up(), -0.0] {
                prop_assert_eq!(decode(encode(score, &mut [0; 8])).to_bits(), (score + 0.0).to_bits());
            }
            prop_assert!(matches!(encode(decimal, &mut [0; 8]), Item::Int(_)));
        }
    }
}
