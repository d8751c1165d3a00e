//! The warnings in the bridge's report. Warnings about events are permanent. Findings of the last check disappear with
//! their cause.

use std::collections::BTreeSet;
use std::sync::{MutexGuard, PoisonError};

use ringmaster_runtime::jobs::verify::KeyName;

use super::Bridge;

const PERMANENT_MAX: usize = 32;
/// Limits `long_values`, because each check asks the source for the length of every such key.
const LONG_VALUES_MAX: usize = 1_000;
const MIXED_AGES: &str = "The copy's keys are of mixed ages, and some may have been deleted at the source: a new copy \
    has begun to overwrite them, and has not finished.";

#[derive(Default)]
pub(super) struct Warnings {
    permanent: Vec<String>,
    findings: Vec<String>,
    has_mixed_ages: bool,
    /// The longest string that clients can use in this cluster, once a member has reported it.
    string_bytes_max: Option<u64>,
    /// Keys whose values may exceed `string_bytes_max`.
    long_values: BTreeSet<KeyName>,
}

impl Bridge {
    /// Adds a permanent warning about something that does not stop the work. Duplicates are ignored.
    pub(super) fn warn(&self, warning: String) {
        let mut warnings = self.warnings();
        if warnings.permanent.len() < PERMANENT_MAX && !warnings.permanent.contains(&warning) {
            warnings.permanent.push(warning);
            self.publish(&warnings);
        }
    }

    pub(super) fn replace_findings(&self, findings: Vec<String>) {
        let mut warnings = self.warnings();
        warnings.findings = findings;
        self.publish(&warnings);
    }

    pub(super) fn set_mixed_ages(&self, has_mixed_ages: bool) {
        let mut warnings = self.warnings();
        warnings.has_mixed_ages = has_mixed_ages;
        self.publish(&warnings);
    }

    pub(super) fn has_mixed_ages(&self) -> bool {
        self.warnings().has_mixed_ages
    }

    /// Remembers a key whose estimated size comes near the limit for strings.
    pub(super) fn record_size(&self, db: u64, name: &[u8], bytes: u64) {
        let mut warnings = self.warnings();
        if warnings.string_bytes_max.is_some_and(|max| bytes > max / 2) && warnings.long_values.len() < LONG_VALUES_MAX
        {
            warnings.long_values.insert(KeyName { db, name: name.to_vec() });
        }
    }

    /// Sets the limit for strings, and returns the keys that may exceed it.
    pub(super) fn long_values(&self, string_bytes_max: u64) -> Vec<KeyName> {
        let mut warnings = self.warnings();
        warnings.string_bytes_max = Some(string_bytes_max);
        warnings.long_values.iter().cloned().collect()
    }

    fn warnings(&self) -> MutexGuard<'_, Warnings> {
        self.warnings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn publish(&self, warnings: &Warnings) {
        let mixed_ages = Vec::from_iter(warnings.has_mixed_ages.then(|| MIXED_AGES.to_owned()));
        let all = [&mixed_ages[..], &warnings.findings, &warnings.permanent].concat();
        self.report.send_if_modified(|report| {
            all.iter().filter(|warning| !report.warnings.contains(warning)).for_each(|new| tracing::warn!("{new}"));
            std::mem::replace(&mut report.warnings, all) != report.warnings
        });
    }
}
