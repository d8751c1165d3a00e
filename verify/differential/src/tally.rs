//! Counts the comparisons and their results, and prints the differences.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::compare::{Comparison, KNOWN_DIFFERENCES, compare, diverges};
use crate::reply::Reply;
use crate::target::{Command, Step, show};

/// How many differences are printed per command, so that one command does not crowd out the others.
const PRINTED_PER_COMMAND_MAX: u64 = 25;

#[derive(Default)]
pub struct Tally {
    /// The steps that were compared, and those that were skipped because a known difference had made the data diverge.
    pub steps: u64,
    pub skipped: u64,
    /// How many times a key's value, expiry and dump were compared.
    pub keys: u64,
    pub commands: u64,
    /// The counter changes and keyspace notifications that were compared.
    pub counters: usize,
    pub events: usize,
    /// Commands that Valkey answered with an error.
    errors: u64,
    pub by_name: BTreeMap<String, u64>,
    pub in_scripts: BTreeMap<String, u64>,
    known: BTreeMap<usize, u64>,
    different: BTreeMap<String, u64>,
    /// Whether a known difference has made the data diverge, so that the rest of the batch cannot be compared.
    pub diverged: bool,
    printed: usize,
    printed_max: usize,
    /// Every command that contains this key is printed.
    traced_key: Option<String>,
}

impl Tally {
    /// Prints up to `printed_max` differences, and every command that contains `traced_key`.
    pub fn new(printed_max: usize, traced_key: Option<String>) -> Self {
        Self { printed_max, traced_key, ..Self::default() }
    }

    pub fn has_differences(&self) -> bool {
        !self.different.is_empty()
    }

    /// Whether no step, no command or no key was compared.
    pub fn is_empty(&self) -> bool {
        self.steps == 0 || self.commands == 0 || self.keys == 0
    }

    /// Counts a command that has no reply of its own.
    pub fn count(&mut self, name: &str) {
        self.commands += 1;
        *self.by_name.entry(name.to_owned()).or_default() += 1;
    }

    /// Compares both servers' replies to one command of a step. Returns whether they match, or differ only in a known
    /// way.
    pub fn compare_replies(
        &mut self,
        location: &str,
        step: &Step,
        command: &Command,
        valkey: &Reply,
        ours: &Reply,
    ) -> bool {
        let name = String::from_utf8_lossy(&command[0]).to_ascii_uppercase();
        self.count(&name);
        self.errors += u64::from(matches!(valkey, Reply::Error(_)));
        if let Some(traced_key) = &self.traced_key
            && command.iter().any(|word| word == traced_key.as_bytes())
        {
            println!("{location}: {} -> {valkey}", show(&Step::One(command.clone())));
        }
        match compare(command, valkey, ours) {
            Comparison::Same => true,
            Comparison::Known(at) => {
                *self.known.entry(at).or_default() += 1;
                self.diverged |= diverges(at);
                true
            }
            Comparison::Different => {
                let description = match step {
                    Step::One(_) => show(step),
                    _ => format!("{}   in {}", show(&Step::One(command.clone())), show(step)),
                };
                self.record_difference(
                    &name,
                    &format!("{location}: {description}\n  Valkey     {valkey}\n  Ringmaster {ours}"),
                );
                false
            }
        }
    }

    pub fn record_difference(&mut self, name: &str, text: &str) {
        let count = self.different.entry(name.to_owned()).or_default();
        *count += 1;
        if *count <= PRINTED_PER_COMMAND_MAX && self.printed < self.printed_max {
            self.printed += 1;
            println!("{text}");
        }
    }

    pub fn print(&self, elapsed: Duration) {
        let Self { steps, skipped, keys, commands, errors, by_name, in_scripts, known, different, .. } = self;
        let called: u64 = in_scripts.values().sum();
        println!(
            "{commands} commands of {} kinds compared in {:.0} s; scripts were given {called} more to call",
            by_name.len(),
            elapsed.as_secs_f64()
        );
        println!(
            "{steps} steps, {skipped} more behind a known difference; {errors} replies were errors; {keys} keys compared"
        );
        if self.counters > 0 {
            println!("{} changes of counters and {} notifications compared", self.counters, self.events);
        }
        for (at, count) in known {
            println!("{count} differ as known: {}", KNOWN_DIFFERENCES[*at].reason);
        }
        for (name, count) in different {
            println!("{count} of {name} differ");
        }
        if different.is_empty() {
            println!("no other difference");
        }
    }
}
