//! Reports the removal of TLS or of the password from the spec while the operator cannot apply it.

use crate::plan::decisions::draft::Draft;
use crate::plan::facts::tls::may_be_used;
use crate::plan::facts::users::is_kept_for_buckets;
use crate::plan::facts::view::View;

/// Reports why a change of the TLS settings is not applied yet.
pub(crate) fn report_tls(view: &View<'_>, draft: &mut Draft) {
    let wanted = &view.observed.cluster.spec.tls;
    if view.spec.tls.is_some() && wanted.is_none() && may_be_used(view.observed) {
        let connections: u64 = view.observed.statuses.values().map(|status| status.clients_over_tls).sum();
        let users = match connections {
            0 => "a member does not report whether clients still use TLS".to_owned(),
            _ => format!("{} used TLS within maintenance.lingerSeconds", crate::counted(connections, "connection")),
        };
        draft.block(
            "ClientsUseTLS",
            format!("spec.tls was removed, but {users}: TLS is turned off once all clients have moved to redis://"),
        );
    }
}

/// Reports if buckets prevent the removal of the password of `default`.
pub(crate) fn report_password(view: &View<'_>, draft: &mut Draft) {
    if view.ring.is_some_and(|ring| is_kept_for_buckets(view, ring)) {
        draft.block(
            "BucketsNeedPassword",
            "spec.auth would admit clients without a password, and they could monitor and flush all buckets: the default user stays unchanged while the cluster has buckets",
        );
    }
}
