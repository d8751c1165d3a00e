//! `ringmaster view`: serves a live, read-only web page about a cluster on a local port.
//!
//! Anyone who may read the `CacheCluster` sees its status. Querying members and reading nodes need more permissions,
//! and the page lists what is missing without them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use clap::Args;
use futures::{FutureExt, StreamExt, TryStreamExt};
use k8s_openapi::api::core::v1::{Event, Node};
use kube::api::{Api, ListParams};
use kube::{Client, ResourceExt};
use ringmaster_client::members::Members;
use ringmaster_client::top::TopOptions;
use ringmaster_controller::reconcile::{self, ClusterError};
use ringmaster_plan::crd::{CacheBucket, CacheCluster};
use ringmaster_plan::{Bytes, names};
use ringmaster_ring::{MemberId, MemberStatus, Ring};

use super::{Target, blocking, client, members, read};
use crate::loopback;
use crate::view::{self, BucketView, NodeView, Note, Picture};

#[derive(Debug, Args)]
pub(crate) struct ViewOptions {
    #[command(flatten)]
    target: Target,
    /// The port of the page at 127.0.0.1. If it is in use, the next free port is used.
    #[arg(long, default_value_t = 10_000)]
    port: u16,
}

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between polls, as a multiple of a poll's duration, so that large clusters do not keep the API server busy.
const PAUSE_FACTOR: u32 = 3;
/// How many of the latest events are shown.
const NOTES_MAX: usize = 12;
/// How many nodes are fetched concurrently.
const CONCURRENT_REQUESTS: usize = 16;

pub(crate) fn view(options: ViewOptions) -> anyhow::Result<()> {
    blocking(async {
        let client = client()?;
        let mut poller = Poller { members: members(&client), cluster: read(&client, &options.target).await?, client };
        let client = poller.client.clone();
        let cluster = poller.cluster.clone();
        let measure = move || super::top::measure(client.clone(), cluster.clone(), TopOptions::DEFAULT).boxed();
        let page = view::LivePage::serve(loopback::listen(options.port)?, Box::new(measure))?;
        println!("{} shows {}. Press Ctrl-C to stop.", page.url(), poller.cluster.name_any());
        // Return normally on a signal, so that no kubectl process is left behind.
        let terminated = ringmaster_client::signals::termination()?;
        tokio::select! {
            () = poller.run(&page) => Ok(()),
            () = terminated => Ok(()),
        }
    })
}

struct Poller {
    client: Client,
    members: Members,
    /// The resource as last read.
    cluster: CacheCluster,
}

impl Poller {
    async fn run(&mut self, page: &view::LivePage) {
        loop {
            let began = Instant::now();
            page.show(self.poll().await);
            tokio::time::sleep(began.elapsed().saturating_mul(PAUSE_FACTOR).max(POLL_INTERVAL)).await;
            page.wait_for_viewer().await;
        }
    }

    async fn poll(&mut self) -> Picture {
        let mut missing = Vec::new();
        let namespace = self.cluster.namespace().unwrap_or_default();
        let name = self.cluster.name_any();
        match reconcile::read(&self.client, &namespace, &name).await {
            Ok(Some(cluster)) => self.cluster = cluster,
            Ok(None) => missing.push(format!("{name} was deleted. This is its last known state.")),
            Err(error) => missing.push(format!("This is the last known state: {}", reconcile::describe(&error))),
        }
        let (replies, notes, nodes) = tokio::join!(self.query_members(), self.notes(), self.nodes());
        let (ring, statuses) = replies.unwrap_or_else(|why| {
            missing
                .push(format!("Slots, keys, data, traffic, connections and the longest write are unavailable: {why}"));
            Default::default()
        });
        let notes = notes.unwrap_or_else(|error| {
            missing.push(format!("Events are unavailable: {}", reconcile::describe(&error)));
            Vec::new()
        });
        let nodes = nodes.unwrap_or_else(|error| {
            missing.push(format!("Cordoned nodes cannot be shown: {}", reconcile::describe(&error)));
            Vec::new()
        });
        let buckets = self.buckets().await.unwrap_or_else(|error| {
            missing.push(format!("Buckets are unavailable: {}", reconcile::describe(&error)));
            Vec::new()
        });
        let picture = Picture {
            buckets,
            address: format!("{}.{namespace}:{}", names::client_service(&name), names::CLIENT_PORT),
            name,
            status: self.cluster.status.clone().unwrap_or_default(),
            nodes,
            notes,
            missing,
            ..Picture::default()
        };
        picture.with_members(ring.as_ref(), &statuses)
    }

    /// Reads the buckets from their resources, because members list buckets only for requests with the ring's token.
    async fn buckets(&self) -> Result<Vec<BucketView>, ClusterError> {
        let api: Api<CacheBucket> = Api::namespaced(self.client.clone(), &self.cluster.namespace().unwrap_or_default());
        let of_cluster = ListParams::default().fields(&format!("spec.cluster={}", self.cluster.name_any()));
        let summarize = |bucket: CacheBucket| {
            let (keys, bytes) = bucket.status.as_ref().map_or((0, 0), |status| (status.keys, status.bytes));
            let memory_bytes = Bytes::parse(&bucket.spec.memory).map_or(0, |bytes| bytes.0);
            BucketView {
                name: bucket.name_any(),
                keys: keys.unsigned_abs(),
                used_bytes: bytes.unsigned_abs(),
                memory_bytes,
            }
        };
        match reconcile::with_timeout("list cachebuckets", api.list(&of_cluster)).await {
            // The `CacheBucket` CRD is optional.
            Err(ClusterError::Api(kube::Error::Api(status))) if status.code == 404 => Ok(Vec::new()),
            listed => Ok(listed?.into_iter().map(summarize).collect()),
        }
    }

    /// Returns the ring and each member's status, or the reason why no member responds.
    async fn query_members(&self) -> Result<(Option<Ring>, BTreeMap<MemberId, MemberStatus>), String> {
        let replies = reconcile::query_members(&self.client, &self.members, &self.cluster).await;
        let (endpoints, statuses) = replies.map_err(|error| reconcile::describe(&error))?;
        if statuses.is_empty() && !endpoints.is_empty() {
            return Err(self.members.explain_silence());
        }
        let ring = self.members.newest_ring(&endpoints, &statuses, None).await;
        Ok((ring, statuses))
    }

    /// The operator's events about the cluster, newest last.
    async fn notes(&self) -> Result<Vec<Note>, ClusterError> {
        let events: Api<Event> = Api::namespaced(self.client.clone(), &self.cluster.namespace().unwrap_or_default());
        let about_it = format!("involvedObject.kind=CacheCluster,involvedObject.name={}", self.cluster.name_any());
        let found =
            reconcile::with_timeout("list events", events.list(&ListParams::default().fields(&about_it))).await?;
        let mut notes: Vec<Note> = found.items.into_iter().filter_map(to_note).collect();
        notes.sort_by_key(|note| note.at);
        Ok(notes.split_off(notes.len().saturating_sub(NOTES_MAX)))
    }

    /// The nodes that have members.
    async fn nodes(&self) -> Result<Vec<NodeView>, ClusterError> {
        let status = self.cluster.status.iter().flat_map(|status| &status.members);
        let names: BTreeSet<String> =
            status.map(|member| member.node.clone()).filter(|node| !node.is_empty()).collect();
        let nodes: Api<Node> = Api::all(self.client.clone());
        let replies = futures::stream::iter(names).map(|name| {
            let nodes = nodes.clone();
            async move { reconcile::with_timeout("get node", nodes.get_opt(&name)).await }
        });
        let found: Vec<Option<Node>> = replies.buffer_unordered(CONCURRENT_REQUESTS).try_collect().await?;
        let spread = &self.cluster.spec.placement.spread;
        let seen = found.iter().flatten().map(|node| NodeView {
            name: node.name_any(),
            zone: node.labels().get(spread).cloned().unwrap_or_default(),
            cordoned: node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true)),
        });
        Ok(seen.collect())
    }
}

/// An event has its time in one of several fields, depending on the API version that wrote it.
fn to_note(event: Event) -> Option<Note> {
    let repeated = event.series.and_then(|series| series.last_observed_time).map(|time| time.0);
    let at = repeated.or(event.last_timestamp.map(|time| time.0)).or(event.event_time.map(|time| time.0));
    Some(Note { at: at.or(event.metadata.creation_timestamp.map(|time| time.0))?, text: event.message? })
}
