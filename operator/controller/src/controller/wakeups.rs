//! Lets the watches of nodes and rings ask for the reconciliation of one cluster.

use futures::channel::mpsc;

/// A cluster's namespace and name.
pub(crate) type ClusterKey = (String, String);

/// The queue of each controller, with the namespace that it watches, or `None` for all.
#[derive(Clone, Debug, Default)]
pub(crate) struct Wakeups(Vec<(Option<String>, mpsc::UnboundedSender<ClusterKey>)>);

impl Wakeups {
    /// Adds a controller. It drains its queue at once, and merges the requests for one cluster.
    pub(super) fn subscribe(&mut self, scope: Option<&str>) -> mpsc::UnboundedReceiver<ClusterKey> {
        let (sender, receiver) = mpsc::unbounded();
        self.0.push((scope.map(str::to_owned), sender));
        receiver
    }

    /// The way to wake one cluster, for a task that should not hold the queues of all namespaces.
    pub(crate) fn of(&self, cluster: &ClusterKey) -> impl Fn() + Send + use<> {
        let queue = self.0.iter().find(|(scope, _)| scope.as_ref().is_none_or(|namespace| *namespace == cluster.0));
        let queue = queue.map(|(_, queue)| queue.clone());
        let cluster = cluster.clone();
        // A queue closes only when this operator stops leading.
        move || queue.iter().for_each(|queue| drop(queue.unbounded_send(cluster.clone())))
    }

    pub(crate) fn wake(&self, cluster: &ClusterKey) {
        self.of(cluster)();
    }
}
