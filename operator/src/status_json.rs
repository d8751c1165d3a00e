//! The status of a cluster as JSON, for `status -o json` of the plugin and of the playground.

use std::collections::BTreeMap;

use kube::ResourceExt;
use ringmaster_plan::crd::{CacheCluster, MemberReport};
use ringmaster_plan::{accepted, names};
use ringmaster_ring::{MemberId, MemberStatus};
use serde_json::{Value, json};

#[derive(Debug, clap::Args)]
pub(crate) struct Output {
    /// The output format.
    #[arg(long = "output", short = 'o', value_name = "FORMAT", default_value = "table")]
    pub(crate) format: Format,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    Table,
    Json,
}

/// The fields of the resource's status, its name, and what each member reports of its data. The caller's `fields` and
/// `member_fields` are objects whose fields are added to the document and to each member.
pub(crate) fn render(
    cluster: &CacheCluster,
    statuses: &BTreeMap<MemberId, MemberStatus>,
    fields: Value,
    member_fields: impl Fn(&MemberReport) -> Value,
) -> String {
    let name = cluster.name_any();
    let status = cluster.status.clone().unwrap_or_default();
    let members = status.members.iter().map(|member| {
        let reported = reported_by(&name, member, statuses);
        let data = reported.map(|reported| json!({"keys": reported.keys, "usedBytes": reported.used_bytes}));
        merge([json!(member), json!(data), member_fields(member)])
    });
    let members: Vec<Value> = members.collect();
    let effective = accepted::recorded(cluster).map(|spec| spec.effective());
    format!("{:#}\n", merge([json!(status), json!({"name": name, "effective": effective, "members": members}), fields]))
}

/// The member's own status. `None` if it did not respond.
pub(crate) fn reported_by<'a>(
    cluster: &str,
    member: &MemberReport,
    statuses: &'a BTreeMap<MemberId, MemberStatus>,
) -> Option<&'a MemberStatus> {
    statuses.iter().find(|(id, _)| names::member(cluster, **id) == member.name).map(|(_, reported)| reported)
}

/// One object with the fields of all these. As in a Kubernetes resource, a field without a value is left out.
pub(crate) fn merge(objects: impl IntoIterator<Item = Value>) -> Value {
    let fields = objects.into_iter().filter_map(|object| match object {
        Value::Object(fields) => Some(fields),
        _ => None,
    });
    fields.flatten().filter(|(_, value)| !value.is_null()).collect()
}
