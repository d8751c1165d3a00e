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

/// Fallback StatefulSets to try, in order, if an admission policy rejects a member's affinity, as GKE Autopilot does.
/// The first names no nodes. The second also replaces pod anti-affinity with a spread constraint. Both keep the user's
/// own rules.
#[must_use]
pub fn with_less_affinity(spec: &Spec, new: &NewMember) -> [StatefulSet; 2] {
    let unnamed = NewMember { soft_avoid: Vec::new(), hard_avoid: Vec::new(), ..new.clone() };
    let mut spread_only = stateful_set(spec, &NewMember { own_node_required: false, ..unnamed.clone() });
    if let Some(pod) = spread_only.spec.as_mut().and_then(|set| set.template.spec.as_mut()) {
        pod.affinity.get_or_insert_default().pod_anti_affinity = None;
        let constraints = pod.topology_spread_constraints.get_or_insert_default();
        constraints.retain(|constraint| constraint.topology_key != HOSTNAME_LABEL);
        constraints.push(spread_over(1, HOSTNAME_LABEL, peers(spec, new)));
    }
    [stateful_set(spec, &unnamed), spread_only]
}

/// The user's tolerations. Under Karpenter a pod cannot name the nodes to avoid, so while there are such nodes it does
/// not tolerate the taints that mark them.
pub(super) fn tolerations(spec: &Spec, new: &NewMember) -> Vec<Toleration> {
    if !new.may_share_node || new.hard_avoid.is_empty() {
        return spec.placement.tolerations.clone();
    }
    let mut narrowed = Vec::new();
    for toleration in &spec.placement.tolerations {
        let covers =
            |field: &Option<String>, value: &str| field.as_deref().is_none_or(|own| ["", value].contains(&own));
        let keys = new.ordinary_taints.iter().filter(|key| covers(&toleration.key, key));
        narrowed.extend(keys.map(|key| Toleration { key: Some(key.clone()), ..toleration.clone() }));
        // Keep tolerating `NoExecute` taints, so that the narrower tolerations cause no new evictions.
        if covers(&toleration.effect, "NoExecute") {
            narrowed.push(Toleration { effect: Some("NoExecute".to_owned()), ..toleration.clone() });
        }
    }
    narrowed
}

/// Selects the pods that a member should not share a node with: the other copies of its shard or, for a witness, all
/// members. Members of a lost generation are left out. They hold no data and are deleted once the next ring is formed,
/// so they must not block nodes.
fn peers(spec: &Spec, new: &NewMember) -> LabelSelector {
    let mut labels = names::selector(&spec.uid);
    if new.shard.is_some() {
        labels.insert(names::LABEL_SHARD.to_owned(), names::shard_label(new.shard));
        labels.insert(names::LABEL_GENERATION.to_owned(), new.generation.to_string());
    }
    LabelSelector { match_labels: Some(labels), ..LabelSelector::default() }
}

/// Spreads each shard across zones separately. If members may share nodes, each node should also get at most a third of
/// all members.
pub(super) fn spread(spec: &Spec, new: &NewMember) -> Vec<TopologySpreadConstraint> {
    let third = i32::from(spec.shards).saturating_mul(i32::from(spec.copies)).saturating_add(2) / 3;
    // The API server rejects two constraints with the same key.
    let over_nodes = (new.may_share_node && spec.placement.spread != HOSTNAME_LABEL)
        .then(|| spread_over(third, HOSTNAME_LABEL, all_members(spec)));
    std::iter::once(spread_over(1, &spec.placement.spread, peers(spec, new))).chain(over_nodes).collect()
}

fn spread_over(max_skew: i32, topology_key: &str, selector: LabelSelector) -> TopologySpreadConstraint {
    TopologySpreadConstraint {
        max_skew,
        topology_key: topology_key.to_owned(),
        when_unsatisfiable: "ScheduleAnyway".to_owned(),
        label_selector: Some(selector),
        ..TopologySpreadConstraint::default()
    }
}

pub(super) fn all_members(spec: &Spec) -> LabelSelector {
    LabelSelector { match_labels: Some(names::selector(&spec.uid)), ..LabelSelector::default() }
}

pub(super) fn affinity(spec: &Spec, new: &NewMember) -> Affinity {
    let on_one_node = |labels: LabelSelector| PodAffinityTerm {
        topology_key: HOSTNAME_LABEL.to_owned(),
        label_selector: Some(labels),
        ..PodAffinityTerm::default()
    };
    let weighted = |weight, term| WeightedPodAffinityTerm { weight, pod_affinity_term: term };
    let from_all = (!new.may_share_node).then(|| weighted(10, on_one_node(all_members(spec))));
    let preferred = from_all.into_iter().chain([weighted(100, on_one_node(peers(spec, new)))]).collect();
    // A pod's required anti-affinity also repels later pods for as long as it exists. The rule therefore selects only
    // pods that were created with the same rule. When nodes are scarce, spares are created without it, and no member
    // repels them.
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

/// Combines the user's node affinity, the preferred zone for this member, and the nodes that it should or must avoid.
fn node_affinity(spec: &Spec, new: &NewMember) -> Option<NodeAffinity> {
    let mut affinity = spec.placement.node_affinity.clone();
    // Karpenter starts no node for a pod whose node affinity has the hostname label.
    let (soft_avoid, hard_avoid): (&[String], &[String]) =
        if new.may_share_node { (&[], &[]) } else { (&new.soft_avoid, &new.hard_avoid) };
    // Match the hostname label, because an autoscaler starts no node for a pod that uses `matchFields`.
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
        // Avoiding the `soft_avoid` nodes matters more than getting the preferred zone.
        let weight = if soft_avoid.is_empty() { 100 } else { 50 };
        prefer(NodeSelectorTerm { match_expressions: Some(vec![in_zone]), match_fields: None }, weight);
    }
    if !soft_avoid.is_empty() {
        let elsewhere = soft_avoid.iter().map(is_not).collect();
        prefer(NodeSelectorTerm { match_expressions: Some(elsewhere), match_fields: None }, 100);
    }
    if !hard_avoid.is_empty() {
        let required = &mut affinity.get_or_insert_default().required_during_scheduling_ignored_during_execution;
        let terms = &mut required.get_or_insert_default().node_selector_terms;
        if terms.is_empty() {
            terms.push(NodeSelectorTerm::default());
        }
        // Terms are ORed, so each of them needs the exclusion.
        for term in terms {
            term.match_expressions.get_or_insert_default().extend(hard_avoid.iter().map(is_not));
        }
    }
    affinity
}
