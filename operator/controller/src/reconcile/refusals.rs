//! Collects the failed requests of one reconciliation. A failed step does not block other steps, and is reported in the
//! status.

use ringmaster_plan::{Blocker, counted};

use super::ClusterError;

/// Further failures are only counted, because they usually have the same cause.
const REPORTED_MAX: usize = 3;

#[derive(Debug, Default)]
pub(super) struct Refusals {
    reported: Vec<Blocker>,
    omitted: usize,
    first: Option<ClusterError>,
    namespace_terminating: bool,
}

impl Refusals {
    /// Records a failed step. `what` describes the step in a full sentence.
    pub(super) fn record(&mut self, what: &str, error: ClusterError) {
        tracing::warn!(%what, %error, "step failed, will retry");
        let message = match error {
            // Many steps fail with this one cause, so the step is not named.
            ClusterError::Orphaned { .. } => describe(&error),
            _ => format!("{} failed: {}", what.trim_end_matches('.'), describe(&error)),
        };
        let blocker = Blocker { reason: reason(&error), message };
        if self.reported.contains(&blocker) {
            return;
        }
        if self.reported.len() < REPORTED_MAX {
            self.reported.push(blocker);
        } else {
            self.omitted += 1;
        }
        self.namespace_terminating |= is_namespace_terminating(&error);
        self.first.get_or_insert(error);
    }

    /// Whether a request was rejected because the namespace is being deleted, which is irreversible.
    pub(super) fn namespace_terminating(&self) -> bool {
        self.namespace_terminating
    }

    /// The failures as blockers for the status. The same failures always produce the same text.
    pub(super) fn blockers(&self) -> Vec<Blocker> {
        let more = (self.omitted > 0).then(|| Blocker {
            reason: "StepsRefused".to_owned(),
            message: format!("{} failed", counted(self.omitted, "more step")),
        });
        self.reported.iter().cloned().chain(more).collect()
    }

    /// The first failure, for the metrics.
    pub(super) fn first(&self) -> Option<&ClusterError> {
        self.first.as_ref()
    }
}

fn is_namespace_terminating(error: &ClusterError) -> bool {
    let ClusterError::Api(kube::Error::Api(status)) = error else { return false };
    status.details.iter().flat_map(|details| &details.causes).any(|cause| cause.reason == "NamespaceTerminating")
}

/// Describes an error for users.
pub fn describe(error: &ClusterError) -> String {
    match error {
        ClusterError::Api(kube::Error::Api(status)) => {
            format!("the API server rejected the request: {}", status.message)
        }
        other => format!("{other}"),
    }
}

/// A CamelCase reason for an error: the API server's own, if it gave one.
pub(super) fn reason(error: &ClusterError) -> String {
    match error {
        ClusterError::NameTaken { .. } | ClusterError::Orphaned { .. } => "NameTaken".to_owned(),
        ClusterError::Api(kube::Error::Api(status)) if is_valid_reason(&status.reason) => status.reason.clone(),
        ClusterError::Api(_) | ClusterError::Undecodable { .. } => "StepRefused".to_owned(),
        ClusterError::CrdsOutdated => "CrdsOutdated".to_owned(),
        ClusterError::Timeout(_) => "ApiTimeout".to_owned(),
        ClusterError::NodesUnknown => "NodesUnknown".to_owned(),
    }
}

/// Whether Kubernetes accepts a word as the reason of a condition.
fn is_valid_reason(reason: &str) -> bool {
    reason.starts_with(|c: char| c.is_ascii_alphabetic()) && reason.chars().all(|c| c.is_ascii_alphanumeric())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn is_terminating(causes: &Value) -> bool {
        let status = json!({"status": "Failure", "code": 403, "reason": "Forbidden", "details": {"causes": causes}});
        let mut refusals = Refusals::default();
        refusals.record("Creating.", kube::Error::Api(serde_json::from_value(status).unwrap()).into());
        refusals.namespace_terminating()
    }

    /// This matters because members of a terminating namespace exit without a spare.
    #[test]
    fn only_the_api_servers_cause_marks_a_namespace_as_terminating() {
        assert!(is_terminating(&json!([{"reason": "NamespaceTerminating", "field": "metadata.namespace"}])));
        assert!(!is_terminating(&json!([{"reason": "FieldValueForbidden", "message": "NamespaceTerminating"}])));
        assert!(!is_terminating(&json!([])));
    }
}
