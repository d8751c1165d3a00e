//! Keeps the one summary of the nodes that all reconciliations share, and wakes the clusters that a change can affect.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::StreamExt;
use k8s_openapi::api::core::v1::Node;
use kube::runtime::WatchStreamExt;
use kube::runtime::watcher::{Event, watcher};
use kube::{Api, Client, ResourceExt};
use ringmaster_plan::NodeInterest;
use ringmaster_plan::observed::{self, Nodes};
use tokio::sync::watch;

use super::{ClusterKey, Wakeups};
use crate::reconcile;

/// How many nodes are listed at a time. A Node object can take tens of kilobytes, mostly for the names of its images.
const PAGE_SIZE: u32 = 100;

#[derive(Clone, Debug, Default)]
pub struct NodeSummary {
    /// `None` until the nodes have been listed, which does not mean that there are none.
    nodes: watch::Sender<Option<Nodes>>,
    interests: Arc<Mutex<BTreeMap<ClusterKey, NodeInterest>>>,
}

impl NodeSummary {
    /// A summary that never changes.
    pub(crate) fn of(nodes: Nodes) -> Self {
        Self { nodes: watch::Sender::new(Some(nodes)), interests: Arc::default() }
    }

    /// Empty until the nodes have been listed.
    #[must_use]
    pub fn current(&self) -> Nodes {
        self.nodes.borrow().clone().unwrap_or_default()
    }

    /// Waits until the nodes have been listed.
    pub(crate) async fn listed(&self) -> Nodes {
        drop(self.nodes.subscribe().wait_for(Option::is_some).await);
        self.current()
    }

    /// Records which changes affect a cluster. Returns whether one has happened since the plan read the nodes as `seen`.
    pub(crate) fn track(&self, cluster: &ClusterKey, interest: NodeInterest, seen: &Nodes) -> bool {
        let mut interests = self.interests();
        let nodes = self.current();
        // A node that only `seen` has was fetched ahead of the watch.
        let has_missed = interest
            .occupied()
            .filter_map(|name| nodes.get_key_value(name))
            .any(|(name, node)| interest.is_affected(name, seen.get(name).map(Arc::as_ref), Some(node)));
        interests.insert(cluster.clone(), interest);
        has_missed
    }

    pub(crate) fn forget(&self, cluster: &ClusterKey) {
        self.interests().remove(cluster);
    }

    /// Follows the API server. Never returns.
    pub(super) async fn watch(&self, client: Client, wakeups: &Wakeups) {
        let config = super::watch_config().page_size(PAGE_SIZE);
        let mut events = watcher(Api::<Node>::all(client), config).default_backoff().boxed();
        // The nodes of a list in progress.
        let mut listed = BTreeMap::new();
        while let Some(event) = events.next().await {
            match event {
                Ok(Event::Init) => listed.clear(),
                Ok(Event::InitApply(node)) => drop(listed.insert(node.name_any(), self.summarize(&node))),
                Ok(Event::InitDone) => {
                    let after = Arc::new(std::mem::take(&mut listed));
                    let before = self.nodes.send_replace(Some(Arc::clone(&after))).unwrap_or_default();
                    for name in before.keys().chain(after.keys()).collect::<BTreeSet<_>>() {
                        self.wake_affected(name, before.get(name), after.get(name), wakeups);
                    }
                }
                Ok(Event::Apply(node)) => self.update(&node.name_any(), Some(self.summarize(&node)), wakeups),
                Ok(Event::Delete(node)) => self.update(&node.name_any(), None, wakeups),
                Err(error) => tracing::warn!(%error, "failed to watch nodes, so cordons are not noticed"),
            }
        }
    }

    /// Shares the present summary of a node if it has not changed, as after most updates by its kubelet.
    fn summarize(&self, node: &Node) -> Arc<observed::Node> {
        let summary = reconcile::node(node);
        let known = self.current().get(&node.name_any()).filter(|known| ***known == summary).cloned();
        known.unwrap_or_else(|| Arc::new(summary))
    }

    fn update(&self, name: &str, after: Option<Arc<observed::Node>>, wakeups: &Wakeups) {
        let before = self.current().get(name).cloned();
        if before == after {
            return;
        }
        self.nodes.send_modify(|nodes| {
            let nodes = Arc::make_mut(nodes.get_or_insert_default());
            nodes.remove(name);
            nodes.extend(after.clone().map(|node| (name.to_owned(), node)));
        });
        self.wake_affected(name, before.as_ref(), after.as_ref(), wakeups);
    }

    fn wake_affected(
        &self,
        name: &str,
        before: Option<&Arc<observed::Node>>,
        after: Option<&Arc<observed::Node>>,
        wakeups: &Wakeups,
    ) {
        if before == after {
            return;
        }
        for (cluster, interest) in self.interests().iter() {
            if interest.is_affected(name, before.map(Arc::as_ref), after.map(Arc::as_ref)) {
                wakeups.wake(cluster);
            }
        }
    }

    fn interests(&self) -> MutexGuard<'_, BTreeMap<ClusterKey, NodeInterest>> {
        self.interests.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
