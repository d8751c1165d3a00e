//! Exact models of eviction policies, with real queues and counters that cost no memory.
//!
//! Each model takes the requests, the size of each key and the capacity, and returns whether each request was a hit.

use std::collections::{BTreeSet, HashMap};

type Model = fn(&[u64], &[u64], u64) -> Vec<bool>;

pub(super) const EXACT_LRU: &str = "exact LRU";
pub(super) const MODELS: [(&str, Model); 3] = [(EXACT_LRU, lru), ("exact GDSF", gdsf), ("exact W-TinyLFU", tiny_lfu)];

/// A priority queue of keys. The key with the lowest priority is evicted first.
struct Queue<'a> {
    sizes: &'a [u64],
    order: BTreeSet<(u64, u64)>,
    priorities: HashMap<u64, u64>,
    bytes: u64,
}

impl<'a> Queue<'a> {
    fn new(sizes: &'a [u64]) -> Self {
        Self { sizes, order: BTreeSet::new(), priorities: HashMap::new(), bytes: 0 }
    }

    fn size(&self, key: u64) -> u64 {
        self.sizes.get(key as usize).copied().unwrap_or(0)
    }

    fn push(&mut self, key: u64, priority: u64) {
        self.order.insert((priority, key));
        self.priorities.insert(key, priority);
        self.bytes += self.size(key);
    }

    /// Returns whether the key was there.
    fn remove(&mut self, key: u64) -> bool {
        let Some(priority) = self.priorities.remove(&key) else { return false };
        self.bytes -= self.size(key);
        self.order.remove(&(priority, key))
    }

    /// Removes the first key if the queue holds more than `bytes`. Returns its priority and the key.
    fn pop_if_over(&mut self, bytes: u64) -> Option<(u64, u64)> {
        let first = self.order.first().copied().filter(|_| self.bytes > bytes)?;
        self.remove(first.1).then_some(first)
    }
}

pub(super) fn lru(requests: &[u64], sizes: &[u64], capacity: u64) -> Vec<bool> {
    let mut cache = Queue::new(sizes);
    let access = |(now, &key)| {
        let is_hit = cache.remove(key);
        cache.push(key, now);
        while cache.pop_if_over(capacity).is_some() {}
        is_hit
    };
    (0..).zip(requests).map(access).collect()
}

/// Greedy-Dual-Size-Frequency (Cherkasova, 1998): a key's priority is the last victim's priority, plus the key's use
/// count divided by its size.
fn gdsf(requests: &[u64], sizes: &[u64], capacity: u64) -> Vec<bool> {
    let mut cache = Queue::new(sizes);
    let mut uses = HashMap::<u64, u64>::new();
    let mut floor = 0;
    let access = |&key: &u64| {
        let is_hit = cache.remove(key);
        let uses = uses.entry(key).or_default();
        *uses = if is_hit { *uses + 1 } else { 1 };
        while let Some((priority, _)) = cache.pop_if_over(capacity.saturating_sub(cache.size(key))) {
            floor = priority;
        }
        cache.push(key, floor + (*uses << 32) / cache.size(key));
        is_hit
    };
    requests.iter().map(access).collect()
}

/// W-TinyLFU (Einziger et al., 2017) with a fixed window of 1%. A key that leaves the window enters a segmented LRU
/// only if it was used more often than that cache's next victim.
fn tiny_lfu(requests: &[u64], sizes: &[u64], capacity: u64) -> Vec<bool> {
    const COUNT_MAX: u8 = 15;
    let window_bytes = capacity / 100;
    let main_bytes = capacity - capacity / 100;
    let halving_period = 10 * capacity * sizes.len() as u64 / sizes.iter().sum::<u64>();
    let [mut window, mut probation, mut protected] = [(); 3].map(|()| Queue::new(sizes));
    let mut counts = HashMap::<u64, u8>::new();
    let access = |(now, &key): (u64, &u64)| {
        if now.is_multiple_of(halving_period) {
            counts.values_mut().for_each(|count| *count /= 2);
        }
        counts.entry(key).and_modify(|count| *count = COUNT_MAX.min(*count + 1)).or_insert(1);
        if probation.remove(key) || protected.remove(key) {
            protected.push(key, now);
            while let Some((_, demoted)) = protected.pop_if_over(main_bytes / 5 * 4) {
                probation.push(demoted, now);
            }
            return true;
        }
        let is_hit = window.remove(key);
        window.push(key, now);
        while let Some((_, candidate)) = window.pop_if_over(window_bytes) {
            probation.push(candidate, now);
            while let Some((priority, victim)) = probation.pop_if_over(main_bytes - protected.bytes) {
                if counts.get(&victim) >= counts.get(&candidate) && probation.remove(candidate) {
                    probation.push(victim, priority);
                }
            }
        }
        is_hit
    };
    (0..).zip(requests).map(access).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_model_keeps_what_its_policy_prefers() {
        let ends_with_hit = |model: Model, requests: &[u64], sizes: &[u64]| model(requests, sizes, 300).pop().unwrap();
        let last_hits = |requests, sizes| MODELS.map(|(_, model)| ends_with_hit(model, requests, sizes));
        assert_eq!(last_hits(&[0, 1, 2, 3, 3], &[100; 4]), [true, true, false], "a new key");
        assert_eq!(last_hits(&[0, 0, 0, 1, 2, 3, 0], &[100; 4]), [false, true, true], "a frequent key");
        assert_eq!(last_hits(&[0, 1, 2, 3, 0], &[10, 140, 140, 140])[..2], [false, true], "a small key");
    }
}
