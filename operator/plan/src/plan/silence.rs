//! Tells of members that run and do not answer the operator. Something lies between the two, and nobody else would
//! notice.

use super::draft::Draft;
use super::view::View;
use crate::names::HTTP_PORT;

/// Within this time a process answers after its start, and a lost connection is made anew.
const ANSWERS_WITHIN_S: i64 = 30;
/// So many members are named, and the others counted.
const NAMED_MAX: usize = 3;

pub(super) fn tell(view: &View<'_>, draft: &mut Draft) {
    let is_cut_off = |id| view.silent_since(id).is_some_and(|since| view.seconds_since(since) >= ANSWERS_WITHIN_S);
    let silent: Vec<String> =
        view.observed.workloads.keys().filter(|id| is_cut_off(**id)).map(|id| view.name(*id)).collect();
    let named = silent.iter().take(NAMED_MAX).cloned().collect::<Vec<_>>().join(", ");
    let others = match silent.len().saturating_sub(NAMED_MAX) {
        _ if silent.is_empty() => return,
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    draft.block(
        "MembersUnreachable",
        format!(
            "the operator cannot reach port {HTTP_PORT} of {named}{others}, although the pods are running: check for a NetworkPolicy, or a service mesh that requires mutual TLS"
        ),
    );
}
