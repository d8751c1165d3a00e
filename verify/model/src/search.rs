//! The breadth-first search over the states of a model, which finds a shortest trace to a violation.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fmt::Debug;
use std::hash::{Hash, Hasher};

use crate::Violation;

pub(crate) trait Model: Sized {
    type State: Copy + Eq + Hash;
    type Step: Debug;

    fn initial_state(&self) -> Self::State;

    /// Adds every step that is possible in `next.state`.
    fn add_steps(next: &mut Successors<'_, Self>);

    /// Removes data that cannot affect later steps, so that equivalent states are searched only once.
    fn normalize(&self, state: &mut Self::State);

    /// The safety properties.
    fn violation(&self, state: &Self::State) -> Option<Violation>;

    /// The progress property: whether a fair schedule without further faults leads to a healthy state.
    fn recovers(&self, state: Self::State) -> bool;

    fn successors(&self, state: &Self::State) -> Vec<(Self::Step, Self::State)> {
        let mut next = Successors { model: self, state, found: Vec::with_capacity(16) };
        Self::add_steps(&mut next);
        next.found
    }

    /// Takes the first possible step for which `is_wanted` is true. Returns whether there was one.
    fn take_step(&self, state: &mut Self::State, is_wanted: impl Fn(&Self::Step) -> bool) -> bool {
        let Some((_, next)) = self.successors(state).into_iter().find(|(step, _)| is_wanted(step)) else {
            return false;
        };
        *state = next;
        true
    }

    /// Takes wanted steps until none is possible.
    fn take_all(&self, state: &mut Self::State, is_wanted: impl Fn(&Self::Step) -> bool) {
        while self.take_step(state, &is_wanted) {}
    }
}

/// Collects the steps that are possible in one state, with the states that they lead to.
pub(crate) struct Successors<'a, M: Model> {
    pub(crate) model: &'a M,
    pub(crate) state: &'a M::State,
    found: Vec<(M::Step, M::State)>,
}

impl<M: Model> Successors<'_, M> {
    /// Adds a step. `change` edits a copy of the state.
    pub(crate) fn add(&mut self, step: M::Step, change: impl FnOnce(&mut M::State)) {
        self.try_add(step, |state| {
            change(state);
            true
        });
    }

    /// Like `add`, but `change` returns false if the step turns out to be impossible.
    pub(crate) fn try_add(&mut self, step: M::Step, change: impl FnOnce(&mut M::State) -> bool) {
        let mut next = *self.state;
        if change(&mut next) {
            self.model.normalize(&mut next);
            if next != *self.state {
                self.found.push((step, next));
            }
        }
    }
}

/// The result of a search.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Every reachable state was visited, and none has a violation.
    Holds { states: usize, transitions: usize, depth: usize },
    /// `trace` lists the steps from the initial state to the violation.
    Fails { violation: Violation, states: usize, trace: Vec<String> },
}

/// Checks safety in every state, and progress in one of every `progress_interval` states.
pub(crate) fn search<M: Model>(model: &M, progress_interval: usize) -> Outcome {
    let mut initial = model.initial_state();
    model.normalize(&mut initial);
    // Only the frontier holds whole states. For all other states, this maps a fingerprint to the predecessor's
    // fingerprint.
    let mut parents = HashMap::from([(fingerprint(&initial), fingerprint(&initial))]);
    let mut frontier = vec![initial];
    let mut transitions = 0;
    let mut depth = 0;
    while !frontier.is_empty() {
        for parent in std::mem::take(&mut frontier) {
            let parent_fingerprint = fingerprint(&parent);
            for (_, state) in model.successors(&parent) {
                transitions += 1;
                let checks_progress = parents.len().is_multiple_of(progress_interval);
                let Entry::Vacant(entry) = parents.entry(fingerprint(&state)) else { continue };
                entry.insert(parent_fingerprint);
                let no_progress = || (checks_progress && !model.recovers(state)).then_some(Violation::NoProgress);
                if let Some(violation) = model.violation(&state).or_else(no_progress) {
                    let trace = trace(model, &parents, initial, &state);
                    return Outcome::Fails { violation, states: parents.len(), trace };
                }
                frontier.push(state);
            }
        }
        depth += 1;
    }
    Outcome::Holds { states: parents.len(), transitions, depth }
}

/// Follows the fingerprints back from `last`, and then replays the path from `state` to name its steps.
fn trace<M: Model>(model: &M, parents: &HashMap<u64, u64>, mut state: M::State, last: &M::State) -> Vec<String> {
    let parent = |child: &u64| parents.get(child).copied().filter(|parent| parent != child);
    let path: Vec<u64> = std::iter::successors(Some(fingerprint(last)), parent).collect();
    let steps = path.into_iter().rev().skip(1).map_while(|wanted| {
        let (step, next) = model.successors(&state).into_iter().find(|(_, next)| fingerprint(next) == wanted)?;
        state = next;
        Some(format!("{step:?}"))
    });
    steps.collect()
}

fn fingerprint(state: &impl Hash) -> u64 {
    let mut hasher = Fingerprint(0x9e37_79b9_7f4a_7c15);
    state.hash(&mut hasher);
    hasher.finish()
}

/// A multiply-and-shift hash. The standard hasher is slow for states, which consist of many one-byte fields.
struct Fingerprint(u64);

impl Hasher for Fingerprint {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_usize(usize::from(*byte)));
    }

    fn write_usize(&mut self, value: usize) {
        let mixed = (self.0 ^ value as u64).wrapping_mul(0xff51_afd7_ed55_8ccd);
        self.0 = mixed ^ (mixed >> 32);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
