//! Reaches members from outside Kubernetes, where pod IPs are not routed.
//!
//! The API server's pod proxy is the cheapest way, but firewalls and NetworkPolicies often keep the control plane from
//! a pod's port. `kubectl port-forward` goes through the kubelet instead, at the cost of a process for each member.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::future::{Either, select};
use hyper::StatusCode;
use ringmaster_plan::names::HTTP_PORT;

use super::{Call, Endpoint, MemberError, Members, Reply, unexpected};
use crate::kubectl::{Forward, Kubectl};

/// The extra time allowed for a request through the API server.
const EXTRA_TIMEOUT: Duration = Duration::from_secs(4);
/// How long the proxy is tried alone. A firewall drops packets, so a blocked request gets no error.
const PROXY_HEAD_START: Duration = Duration::from_millis(1_500);
/// How long an unused port forwarding stays open.
const FORWARD_IDLE_MAX: Duration = Duration::from_secs(60);

pub(super) struct ApiServer {
    client: kube::Client,
    kubectl: Option<Kubectl>,
    /// Whether each way has ever reached a member. A later failure is then due to the member.
    proxy_works: AtomicBool,
    forwarding_works: AtomicBool,
    /// The forwarding to each pod, and when it was last used.
    forwards: Mutex<BTreeMap<String, (Arc<Forward>, Instant)>>,
    last_failure: Mutex<Option<String>>,
}

impl ApiServer {
    pub(super) fn new(client: kube::Client, kubectl: Option<Kubectl>) -> Self {
        let (proxy_works, forwarding_works, forwards, last_failure) = Default::default();
        Self { client, kubectl, proxy_works, forwarding_works, forwards, last_failure }
    }

    /// The endpoint's address is `NAMESPACE/POD`.
    pub(super) async fn send(&self, members: &Members, pod: &Endpoint, call: Call<'_>) -> Result<Reply, MemberError> {
        let call = Call { timeout: call.timeout.saturating_add(EXTRA_TIMEOUT), ..call };
        let reply = self.send_either_way(members, pod, call).await;
        reply.inspect_err(|error| *lock(&self.last_failure) = Some(error.to_string()))
    }

    pub(super) fn last_failure(&self) -> Option<String> {
        lock(&self.last_failure).clone()
    }

    async fn send_either_way(&self, members: &Members, pod: &Endpoint, call: Call<'_>) -> Result<Reply, MemberError> {
        let needs_kubectl = || self.kubectl.as_ref().filter(|_| !self.proxy_works.load(Ordering::Relaxed));
        if let Some(kubectl) = needs_kubectl().filter(|_| self.forwarding_works.load(Ordering::Relaxed)) {
            return self.forward(members, kubectl, pod, call).await;
        }
        let proxied = pin!(self.proxy(members, pod, call.clone()));
        let proxied = match select(proxied, pin!(tokio::time::sleep(PROXY_HEAD_START))).await {
            Either::Left((reply, _)) => Either::Left(std::future::ready(reply)),
            Either::Right(((), pending)) => Either::Right(pending),
        };
        let Some(kubectl) = needs_kubectl() else { return proxied.await };
        let no_way = |proxied, forwarded| MemberError::NoWay(Box::new([proxied, forwarded]));
        match select(proxied, pin!(self.forward(members, kubectl, pod, call))).await {
            Either::Left((Ok(reply), _)) | Either::Right((Ok(reply), _)) => Ok(reply),
            Either::Left((Err(proxied), forwarded)) => forwarded.await.map_err(|forwarded| no_way(proxied, forwarded)),
            Either::Right((Err(forwarded), proxied)) => proxied.await.map_err(|proxied| no_way(proxied, forwarded)),
        }
    }

    async fn proxy(&self, members: &Members, pod: &Endpoint, call: Call<'_>) -> Result<Reply, MemberError> {
        let (namespace, name) = pod.address.split_once('/').unwrap_or_default();
        let request = call.request(pod, &format!("/api/v1/namespaces/{namespace}/pods/{name}:{HTTP_PORT}/proxy"))?;
        let response = async {
            self.client.send(request.map(kube::client::Body::from)).await.map_err(|error| pod.unreachable(&error))
        };
        let (status, body) = members.receive(pod, &call, response).await?;
        match status {
            // A member uses this status only for requests with a token.
            StatusCode::FORBIDDEN if call.token.is_none() => Err(MemberError::Forbidden),
            // The API server reports in this way that it cannot connect.
            _ if status.is_server_error() => Err(unexpected(pod, status, &body)),
            _ => {
                self.proxy_works.fetch_or(status.is_success(), Ordering::Relaxed);
                Ok((status, body))
            }
        }
    }

    async fn forward(
        &self,
        members: &Members,
        kubectl: &Kubectl,
        pod: &Endpoint,
        call: Call<'_>,
    ) -> Result<Reply, MemberError> {
        let open = lock(&self.forwards).get(&pod.address).map(|(forward, _)| Arc::clone(forward));
        let (namespace, name) = pod.address.split_once('/').unwrap_or_default();
        let forward = match open {
            Some(forward) => forward,
            None => Arc::new(kubectl.forward(namespace, name, HTTP_PORT).await.map_err(|it| pod.unreachable(&it))?),
        };
        let reply = members.send_to_address(&Endpoint::new("127.0.0.1", forward.port, false), call).await;
        let mut forwards = lock(&self.forwards);
        forwards.retain(|it, (_, used_at)| *it != pod.address && used_at.elapsed() < FORWARD_IDLE_MAX);
        if reply.is_ok() {
            self.forwarding_works.store(true, Ordering::Relaxed);
            forwards.insert(pod.address.clone(), (forward, Instant::now()));
        }
        reply
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
