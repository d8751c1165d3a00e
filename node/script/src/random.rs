//! `math.random`: `drand48`, as in Valkey. Each run starts from a new seed, unless it calls `math.randomseed`.

use std::hash::{BuildHasher, RandomState};

use crate::arguments::{Call, Failure, Functions};
use crate::values::ValueResult;

pub(crate) const FUNCTIONS: Functions = &[(c"random", random), (c"randomseed", seed)];

#[derive(Debug)]
pub(crate) struct Random(u64);

impl Default for Random {
    fn default() -> Self {
        Self(RandomState::new().hash_one(0_u8))
    }
}

impl Random {
    fn seeded(seed: i32) -> Self {
        Self(u64::from(seed as u32) << 16 | 0x330e)
    }

    /// Returns a fraction with 31 random bits, computed as in Valkey. It is at least 0 and less than 1.
    fn fraction(&mut self) -> f64 {
        const MAX: u64 = 0x7fff_ffff;
        self.0 = self.0.wrapping_mul(0x5_deec_e66d).wrapping_add(0xb) & ((1 << 48) - 1);
        ((self.0 >> 17) % MAX) as f64 / MAX as f64
    }
}

/// `random()`, `random(last)`, `random(first, last)`.
fn random(call: &mut Call<'_>) -> ValueResult<()> {
    // The generator advances before the arguments are checked.
    let fraction = call.state.random.borrow_mut().fraction();
    let int = |number| call.args.integer(number).map(|value| value as i32);
    let (first, last) = match call.args.len() {
        0 => return call.results.number(fraction),
        1 => (1, int(1)?),
        2 => (int(1)?, int(2)?),
        _ => return Err(Failure::message("wrong number of arguments")),
    };
    if first > last {
        return Err(Failure::Argument(call.args.len(), "interval is empty".into()));
    }
    let width = f64::from(last.wrapping_sub(first).wrapping_add(1));
    call.results.number((fraction * width).floor() + f64::from(first))
}

fn seed(call: &mut Call<'_>) -> ValueResult<()> {
    call.state.random.replace(Random::seeded(call.args.integer(1)? as i32));
    Ok(())
}
