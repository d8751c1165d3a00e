//! The rules by which the scheduler places a member's pod.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{
    Affinity, NodeAffinity, NodeSelectorRequirement, NodeSelectorTerm, PodAffinityTerm, PodAntiAffinity,
    PreferredSchedulingTerm, Toleration, TopologySpreadConstraint, WeightedPodAffinityTerm,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::stateful_set;
use crate::observed::HOSTNAME_LABEL;
use crate::{NewMember, Spec, names};

/// What to try, in order, if an admission policy rejects a member's affinity, as GKE Autopilot does. The first names no
/// node. The second also has a spread constraint in place of pod anti-affinity. Both keep the user's own rules.
#[must_use]
pub fn with_less_affinity(spec: &Spec, new: &NewMember) -> [StatefulSet; 2] {
    let unnamed = NewMember { shuns: Vec::new(), avoids: Vec::new(), ..new.clone() };
    let mut spread_only = stateful_set(spec, &NewMember { own_node_required: false, ..unnamed.clone() });
    if let Some(pod) = spread_only.spec.as_mut().and_then(|set| set.template.spec.as_mut()) {
        pod.affinity.get_or_insert_default().pod_anti_affinity = None;
        let constraints = pod.topology_spread_constraints.get_or_insert_default();
        constraints.retain(|constraint| constraint.topology_key != HOSTNAME_LABEL);
        constraints.push(over(1, HOSTNAME_LABEL, peers(spec, new)));
    }
    [stateful_set(spec, &unnamed), spread_only]
}

/// The user's tolerations. Under Karpenter a pod cannot name the nodes to avoid, so while there are such nodes it does
/// not tolerate the taints that mark them.
pub(super) fn tolerations(spec: &Spec, new: &NewMember) -> Vec<Toleration> {
    if !new.packs || new.avoids.is_empty() {
        return spec.placement.tolerations.clone();
    }
    let mut narrowed = Vec::new();
    for toleration in &spec.placement.tolerations {
        let covers =
            |field: &Option<String>, value: &str| field.as_deref().is_none_or(|own| ["", value].contains(&own));
        let keys = new.ordinary_taints.iter().filter(|key| covers(&toleration.key, key));
        narrowed.extend(keys.map(|key| Toleration { key: Some(key.clone()), ..toleration.clone() }));
        // No taint may evict the pod that would not have done so before.
        if covers(&toleration.effect, "NoExecute") {
            narrowed.push(Toleration { effect: Some("NoExecute".to_owned()), ..toleration.clone() });
        }
    }
    narrowed
}

/// The pods that a member should keep away from: the other copies of its shard. A witness keeps away from everybody.
/// Members of a lost generation hold nothing, and go once the next one has its ring: they must not keep it from nodes.
fn peers(spec: &Spec, new: &NewMember) -> LabelSelector {
    let mut labels = names::selector(&spec.uid);
    if new.shard.is_some() {
        labels.insert(names::LABEL_SHARD.to_owned(), names::shard_label(new.shard));
        labels.insert(names::LABEL_GENERATION.to_owned(), new.generation.to_string());
    }
    LabelSelector { match_labels: Some(labels), ..LabelSelector::default() }
}

/// Over zones each shard is spread by itself. Where members may share nodes, no node gets more than a third of all.
pub(super) fn spread(spec: &Spec, new: &NewMember) -> Vec<TopologySpreadConstraint> {
    let third = i32::from(spec.shards).saturating_mul(i32::from(spec.copies)).saturating_add(2) / 3;
    // The API server rejects two constraints with the same key.
    let over_nodes =
        (new.packs && spec.placement.spread != HOSTNAME_LABEL).then(|| over(third, HOSTNAME_LABEL, everybody(spec)));
    std::iter::once(over(1, &spec.placement.spread, peers(spec, new))).chain(over_nodes).collect()
}

fn over(max_skew: i32, topology_key: &str, selector: LabelSelector) -> TopologySpreadConstraint {
    TopologySpreadConstraint {
        max_skew,
        topology_key: topology_key.to_owned(),
        when_unsatisfiable: "ScheduleAnyway".to_owned(),
        label_selector: Some(selector),
        ..TopologySpreadConstraint::default()
    }
}

pub(super) fn everybody(spec: &Spec) -> LabelSelector {
    LabelSelector { match_labels: Some(names::selector(&spec.uid)), ..LabelSelector::default() }
}

pub(super) fn affinity(spec: &Spec, new: &NewMember) -> Affinity {
    let on_one_node = |labels: LabelSelector| PodAffinityTerm {
        topology_key: HOSTNAME_LABEL.to_owned(),
        label_selector: Some(labels),
        ..PodAffinityTerm::default()
    };
    let weighted = |weight, term| WeightedPodAffinityTerm { weight, pod_affinity_term: term };
    let from_everybody = (!new.packs).then(|| weighted(10, on_one_node(everybody(spec))));
    let preferred = from_everybody.into_iter().chain([weighted(100, on_one_node(peers(spec, new)))]).collect();
    // What a pod requires also keeps later pods away from it, for as long as it lives. So the rule names only those that
    // were made with it: once nodes are scarce, spares are made without it, and no member refuses them.
    let required = new.own_node_required.then(|| {
        let mut exclusive = peers(spec, new);
        let labels = exclusive.match_labels.get_or_insert_default();
        labels.insert(names::LABEL_OWN_NODE.to_owned(), names::REQUIRED.to_owned());
        vec![on_one_node(exclusive)]
    });
    Affinity {
        node_affinity: node_affinity(spec, new),
        pod_anti_affinity: Some(PodAntiAffinity {
            required_during_scheduling_ignored_during_execution: required,
            preferred_during_scheduling_ignored_during_execution: Some(preferred),
        }),
        pod_affinity: None,
    }
}

/// What the resource says, the zone that is best for this member, and nodes that it had better not, or must not, go to.
fn node_affinity(spec: &Spec, new: &NewMember) -> Option<NodeAffinity> {
    let mut affinity = spec.placement.node_affinity.clone();
    // Karpenter starts no node for a pod whose node affinity has the hostname label.
    let (shuns, avoids): (&[String], &[String]) = if new.packs { (&[], &[]) } else { (&new.shuns, &new.avoids) };
    // An autoscaler starts no node for a pod that names nodes by a field.
    let is_not = |node: &String| NodeSelectorRequirement {
        key: HOSTNAME_LABEL.to_owned(),
        operator: "NotIn".to_owned(),
        values: Some(vec![node.clone()]),
    };
    let mut prefer = |preference, weight| {
        let preferred = &mut affinity.get_or_insert_default().preferred_during_scheduling_ignored_during_execution;
        preferred.get_or_insert_default().push(PreferredSchedulingTerm { preference, weight });
    };
    if let Some(zone) = &new.zone {
        let in_zone = NodeSelectorRequirement {
            key: spec.placement.spread.clone(),
            operator: "In".to_owned(),
            values: Some(vec![zone.clone()]),
        };
        // Another zone is better than such a node.
        let weight = if shuns.is_empty() { 100 } else { 50 };
        prefer(NodeSelectorTerm { match_expressions: Some(vec![in_zone]), match_fields: None }, weight);
    }
    if !shuns.is_empty() {
        let elsewhere = shuns.iter().map(is_not).collect();
        prefer(NodeSelectorTerm { match_expressions: Some(elsewhere), match_fields: None }, 100);
    }
    if !avoids.is_empty() {
        let required = &mut affinity.get_or_insert_default().required_during_scheduling_ignored_during_execution;
        let terms = &mut required.get_or_insert_default().node_selector_terms;
        if terms.is_empty() {
            terms.push(NodeSelectorTerm::default());
        }
        // Terms are alternatives.
        for term in terms {
            term.match_expressions.get_or_insert_default().extend(avoids.iter().map(is_not));
        }
    }
    affinity
}
