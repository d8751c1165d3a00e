//! What could not be done in one reconciliation. A step that is refused keeps no other step from being taken, and the status tells of the
//! refusal.

use ringmaster_plan::{Blocker, counted};

use super::ClusterError;

/// Further refusals are counted and not told, because they have the same reason as a rule.
const TOLD_MAX: usize = 3;

#[derive(Debug, Default)]
pub(super) struct Refusals {
    told: Vec<Blocker>,
    untold: usize,
    first: Option<ClusterError>,
    namespace_ends: bool,
}

impl Refusals {
    /// Notes that `what`, a whole sentence, was not done.
    pub(super) fn note(&mut self, what: &str, error: ClusterError) {
        tracing::warn!(%what, %error, "step failed, will retry");
        let message = match error {
            // One cause for many steps.
            ClusterError::Orphaned { .. } => said(&error),
            _ => format!("{} failed: {}", what.trim_end_matches('.'), said(&error)),
        };
        let blocker = Blocker { reason: reason(&error), message };
        if self.told.contains(&blocker) {
            return;
        }
        if self.told.len() < TOLD_MAX {
            self.told.push(blocker);
        } else {
            self.untold += 1;
        }
        self.namespace_ends |= is_for_end_of_namespace(&error);
        self.first.get_or_insert(error);
    }

    /// Whether something was refused because its namespace is being deleted. That cannot be taken back.
    pub(super) fn namespace_ends(&self) -> bool {
        self.namespace_ends
    }

    /// The refusals for the status. The same refusals have the same text each time.
    pub(super) fn blockers(&self) -> Vec<Blocker> {
        let more = (self.untold > 0).then(|| Blocker {
            reason: "StepsRefused".to_owned(),
            message: format!("{} failed", counted(self.untold, "more step")),
        });
        self.told.iter().cloned().chain(more).collect()
    }

    /// The first refusal, for the metrics.
    pub(super) fn first(&self) -> Option<&ClusterError> {
        self.first.as_ref()
    }
}

fn is_for_end_of_namespace(error: &ClusterError) -> bool {
    let ClusterError::Api(kube::Error::Api(status)) = error else { return false };
    status.details.iter().flat_map(|details| &details.causes).any(|cause| cause.reason == "NamespaceTerminating")
}

/// As people are told of it.
pub(crate) fn said(error: &ClusterError) -> String {
    match error {
        ClusterError::Api(kube::Error::Api(status)) => {
            format!("the API server rejected the request: {}", status.message)
        }
        other => format!("{other}"),
    }
}

/// The reason in one CamelCase word: the API server's own word, if it has one.
pub(super) fn reason(error: &ClusterError) -> String {
    match error {
        ClusterError::NameTaken { .. } | ClusterError::Orphaned { .. } => "NameTaken".to_owned(),
        ClusterError::Api(kube::Error::Api(status)) if is_word(&status.reason) => status.reason.clone(),
        ClusterError::Api(_) | ClusterError::Undecodable { .. } => "StepRefused".to_owned(),
        ClusterError::CrdsOutdated => "CrdsOutdated".to_owned(),
        ClusterError::Timeout(_) => "ApiTimeout".to_owned(),
        ClusterError::NodesUnknown => "NodesUnknown".to_owned(),
    }
}

/// Whether Kubernetes accepts a word as the reason of a condition.
fn is_word(reason: &str) -> bool {
    reason.starts_with(|c: char| c.is_ascii_alphabetic()) && reason.chars().all(|c| c.is_ascii_alphanumeric())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn ends_namespace(causes: &Value) -> bool {
        let status = json!({"status": "Failure", "code": 403, "reason": "Forbidden", "details": {"causes": causes}});
        let mut refusals = Refusals::default();
        refusals.note("Creating.", kube::Error::Api(serde_json::from_value(status).unwrap()).into());
        refusals.namespace_ends()
    }

    /// Members that are told so leave without a spare.
    #[test]
    fn only_the_api_servers_own_word_says_that_a_namespace_ends() {
        assert!(ends_namespace(&json!([{"reason": "NamespaceTerminating", "field": "metadata.namespace"}])));
        assert!(!ends_namespace(&json!([{"reason": "FieldValueForbidden", "message": "NamespaceTerminating"}])));
        assert!(!ends_namespace(&json!([])));
    }
}
