//! The operator's metrics, and the server for `/metrics`, `/livez` and `/readyz`.

mod clusters;

use std::collections::HashMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::get;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;

use clusters::Clusters;

/// A broken watch fails again within this time, so silence for longer means that it has recovered. A recovered watch
/// sends no event until a resource changes.
const WATCH_RETRY_MAX: Duration = Duration::from_secs(90);

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Kind {
    kind: String,
}

/// The label is not called `namespace`, which Prometheus would rename.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Scope {
    watched_namespace: String,
}

#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    /// The metrics of each `CacheCluster`.
    pub clusters: Arc<Clusters>,
    reconciliations: Family<Kind, Counter>,
    steps: Family<Kind, Counter>,
    leads: Gauge,
    watches: Family<Scope, Gauge>,
    /// When each namespace's watch last failed.
    watch_failures: Mutex<HashMap<Scope, Instant>>,
}

impl Default for Metrics {
    fn default() -> Self {
        let mut registry = Registry::with_prefix("ringmaster");
        let clusters = Arc::<Clusters>::default();
        registry.register_collector(Box::new(Arc::clone(&clusters)));
        let own = registry.sub_registry_with_prefix("operator");
        let reconciliations = Family::<Kind, Counter>::default();
        let steps = Family::<Kind, Counter>::default();
        let leads = Gauge::default();
        own.register("reconciliations", "Reconciliations, by outcome", reconciliations.clone());
        own.register("steps", "Steps attempted, by kind", steps.clone());
        own.register("leads", "Whether this operator holds the Lease", leads.clone());
        let watches = Family::<Scope, Gauge>::default();
        let help = "Whether the leader can watch CacheClusters, by namespace (empty for all namespaces)";
        own.register("watches", help, watches.clone());
        Self { registry, clusters, reconciliations, steps, leads, watches, watch_failures: Mutex::default() }
    }
}

impl Metrics {
    pub(crate) fn text(&self) -> Result<String, std::fmt::Error> {
        for (scope, failed_at) in self.watch_failures.lock().unwrap_or_else(PoisonError::into_inner).iter() {
            if let Some(gauge) = self.watches.get(scope).filter(|_| failed_at.elapsed() > WATCH_RETRY_MAX) {
                gauge.set(1);
            }
        }
        let mut text = String::new();
        encode(&mut text, &self.registry).map(|()| text)
    }

    pub(crate) fn record_reconciliation(&self, outcome: &str) {
        self.reconciliations.get_or_create(&Kind { kind: outcome.to_owned() }).inc();
    }

    pub(crate) fn record_step(&self, kind: &str) {
        self.steps.get_or_create(&Kind { kind: kind.to_owned() }).inc();
    }

    pub fn set_leader(&self, is_leader: bool) {
        self.leads.set(i64::from(is_leader));
        self.watches.clear();
    }

    pub(crate) fn record_watch(&self, namespace: &str, works: bool) {
        let scope = Scope { watched_namespace: namespace.to_owned() };
        self.watches.get_or_create(&scope).set(i64::from(works));
        if !works {
            self.watch_failures.lock().unwrap_or_else(PoisonError::into_inner).insert(scope, Instant::now());
        }
    }
}

/// The default port.
const PORT: u16 = 8080;

/// Binds the address for metrics and health checks. The default is dual-stack, or IPv4 only if the machine has no IPv6.
pub(crate) async fn listen(address: Option<SocketAddr>) -> std::io::Result<TcpListener> {
    match address {
        Some(address) => TcpListener::bind(address).await,
        None => match TcpListener::bind((Ipv6Addr::UNSPECIFIED, PORT)).await {
            Ok(listener) => Ok(listener),
            Err(_) => TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)).await,
        },
    }
}

/// Serves until the process exits. An operator that is waiting for the Lease also reports ready.
pub async fn serve(listener: TcpListener, metrics: Arc<Metrics>) -> std::io::Result<()> {
    let router = Router::new()
        .route("/livez", get(|| async { "ok\n" }))
        .route("/readyz", get(|| async { "ok\n" }))
        .route("/metrics", get(text))
        .with_state(metrics);
    axum::serve(listener, router).await
}

async fn text(State(metrics): State<Arc<Metrics>>) -> impl IntoResponse {
    match metrics.text() {
        Ok(text) => (
            StatusCode::OK,
            [(header::CONTENT_TYPE, "application/openmetrics-text; version=1.0.0; charset=utf-8")],
            text,
        )
            .into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}
