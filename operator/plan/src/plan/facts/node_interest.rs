//! Tells which changes of a node can affect a cluster's plan, so that the others wake no reconciliation.

use std::collections::BTreeSet;

use super::placement::{self, Separation};
use super::view::View;
use crate::crd::PlacementRules;
use crate::observed::Node;

/// It leaves out what a busy cluster waits for, because that is reconciled every few seconds anyway.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeInterest {
    /// The nodes that have a pod of the cluster.
    occupied: BTreeSet<String>,
    rules: PlacementRules,
    /// Set if a member would move to a better node: to one that is in none of these zones.
    better_outside: Option<BTreeSet<String>>,
}

impl NodeInterest {
    pub(crate) fn of(view: &View<'_>) -> Self {
        let pods = view.observed.workloads.keys();
        let rules = view.spec.placement.clone();
        let occupied: BTreeSet<String> = pods.clone().filter_map(|id| view.node_name(*id)).map(str::to_owned).collect();
        let better_outside = view.ring.and_then(|ring| {
            let members = ring.members.iter();
            let worst =
                members.filter_map(|(id, member)| placement::separation_from_older(view, ring, *id, member)).min();
            if worst == Some(Separation::SharesNode)
                || occupied.iter().any(|node| placement::holds_majority(view, ring, node))
            {
                return Some(BTreeSet::new());
            }
            let copies = pods.filter(|id| view.workload(**id).is_some_and(|workload| workload.shard.is_some()));
            let zones = copies.filter_map(|id| Some(view.node(*id)?.zone(&rules).to_owned()));
            (worst == Some(Separation::SharesZone)).then(|| zones.collect())
        });
        Self { occupied, rules, better_outside }
    }

    /// The nodes that have a pod of the cluster.
    pub fn occupied(&self) -> impl Iterator<Item = &str> {
        self.occupied.iter().map(String::as_str)
    }

    /// Whether this change of the node `name` calls for another plan. `None` stands for a node that does not exist.
    #[must_use]
    pub fn is_affected(&self, name: &str, before: Option<&Node>, after: Option<&Node>) -> bool {
        let rules = &self.rules;
        if self.occupied.contains(name) {
            let [before, after] = [before, after].map(|node| {
                node.map(|node| (node.ready, node.leave_reason(), node.is_drained_later(), node.zone(rules)))
            });
            return before != after;
        }
        let Some(zones) = &self.better_outside else { return false };
        let is_better = |node: &Node| node.admits(name, rules) && !zones.contains(node.zone(rules));
        after.is_some_and(is_better) && !before.is_some_and(is_better)
    }
}
