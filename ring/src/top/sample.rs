//! A sample of a stream of any length, in bounded memory, from which sums over any subset can be estimated.
//!
//! This is priority sampling (Duffield, Lund and Thorup, 2007). An item's chance grows with its weight, so the heaviest
//! items are always kept, and a short stream is kept whole.

use std::f64::consts::GOLDEN_RATIO;

#[derive(Debug)]
pub struct Sample<T> {
    len_min: usize,
    entries: Vec<Entry<T>>,
    /// The highest priority of an item that was dropped.
    threshold: f64,
    /// Stands in for a random number. Its steps spread it evenly, also over a stream that repeats itself.
    draw: f64,
}

#[derive(Debug)]
struct Entry<T> {
    priority: f64,
    weight: f64,
    item: T,
}

impl<T> Sample<T> {
    /// Keeps at least `len_min` items, and fewer than twice as many.
    #[must_use]
    pub const fn new(len_min: usize) -> Self {
        Self { len_min, entries: Vec::new(), threshold: 0.0, draw: 0.0 }
    }

    /// Calls `item` only if the item is kept for now.
    pub fn offer(&mut self, weight: f64, item: impl FnOnce() -> T) {
        self.draw += GOLDEN_RATIO - if self.draw + GOLDEN_RATIO < 2.0 { 1.0 } else { 2.0 };
        if weight <= self.threshold * self.draw {
            return;
        }
        self.entries.push(Entry { priority: weight / self.draw, weight, item: item() });
        if self.entries.len() >= 2 * self.len_min {
            let by_priority = |one: &Entry<T>, other: &Entry<T>| other.priority.total_cmp(&one.priority);
            self.threshold = self.entries.select_nth_unstable_by(self.len_min, by_priority).1.priority;
            self.entries.truncate(self.len_min);
        }
    }

    /// Removes each item, with the number of items of the stream that it stands for.
    pub fn drain(&mut self) -> impl Iterator<Item = (T, f64)> {
        let threshold = self.threshold;
        self.entries.drain(..).map(move |Entry { weight, item, .. }| (item, (threshold / weight).max(1.0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_estimated_from_few_items_and_heavy_ones_are_exact() {
        for period in [2, 3, 10, 13] {
            let mut sample = Sample::new(500);
            for number in 0..300_000 {
                sample.offer(if number % 100_000 == 1 { 50_000.0 } else { 1.0 }, || number);
            }
            let items = Vec::from_iter(sample.drain());
            assert!((500..1_000).contains(&items.len()));
            let count = |is_wanted: &dyn Fn(i32) -> bool| -> f64 {
                items.iter().filter(|(number, _)| is_wanted(*number)).map(|(_, count)| count).sum()
            };
            assert_eq!(count(&|number| number % 100_000 == 1) as u32, 3);
            let ratio = count(&|number| number % period == 0) * f64::from(period) / 300_000.0;
            assert!((0.85..1.15).contains(&ratio), "every {period}: {ratio}");
        }
    }
}
