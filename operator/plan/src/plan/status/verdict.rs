//! [`ConditionDraft`]: a condition's value, reason and message, before it gets its type and transition time.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use crate::Timestamp;
use crate::plan::facts::last_status::LastStatus;
use crate::plan::facts::rounding::whole_seconds;

/// Messages in conditions are cut at this many characters.
const MESSAGE_LENGTH_MAX: usize = 1_000;

pub(super) struct ConditionDraft {
    pub(super) is_true: bool,
    pub(super) reason: String,
    pub(super) message: String,
}

impl ConditionDraft {
    pub(super) fn new(is_true: bool, reason: &str, message: impl Into<String>) -> Self {
        Self { is_true, reason: reason.to_owned(), message: message.into() }
    }

    /// Converts the draft to a condition. The transition time is kept while the condition's status is unchanged.
    pub(super) fn condition(
        self,
        kind: &str,
        generation: i64,
        last_status: LastStatus<'_>,
        now: Timestamp,
    ) -> Condition {
        let status = if self.is_true { "True" } else { "False" };
        Condition {
            type_: kind.to_owned(),
            status: status.to_owned(),
            reason: self.reason,
            message: truncate(self.message),
            observed_generation: Some(generation),
            last_transition_time: whole_seconds(last_status.condition_since(kind, status).unwrap_or(now)),
        }
    }
}

pub(super) fn truncate(message: String) -> String {
    match message.chars().count() > MESSAGE_LENGTH_MAX {
        true => message.chars().take(MESSAGE_LENGTH_MAX).chain(['…']).collect(),
        false => message,
    }
}
