//! Reports running members that do not respond to the operator. Something on the network blocks them, and no other
//! check would notice.

use crate::names::HTTP_PORT;
use crate::plan::decisions::draft::Draft;
use crate::plan::facts::view::View;

/// Within this time a new process starts responding, and a lost connection is reestablished.
const RESPONSE_TIMEOUT_S: i64 = 30;
/// How many members the message lists by name. The rest are only counted.
const NAMED_MAX: usize = 3;

pub(crate) fn report(view: &View<'_>, draft: &mut Draft) {
    let is_cut_off = |id| view.silent_since(id).is_some_and(|since| view.seconds_since(since) >= RESPONSE_TIMEOUT_S);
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
