//! `ringmaster report`: collects everything needed to diagnose a cluster in one text. It reads no Secrets.

use std::fmt::{Display, Write as _};

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Event, Pod, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::api::{Api, ListParams, LogParams};
use kube::{Client, Resource, ResourceExt};
use ringmaster_client::members::Members;
use ringmaster_controller::reconcile::{self, ClusterError};
use ringmaster_plan::Timestamp;
use ringmaster_plan::crd::CacheCluster;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Target, blocking, client, members, read};

/// How many lines from the end of each log are included.
const LOG_LINES: i64 = 500;

pub(crate) fn report(target: &Target) -> anyhow::Result<()> {
    blocking(async {
        let client = client()?;
        let cluster = read(&client, target).await?;
        print!("{}", collect_report(&client, &members(&client), &cluster).await);
        Ok(())
    })
}

async fn collect_report(client: &Client, members: &Members, cluster: &CacheCluster) -> String {
    let namespace = cluster.namespace().unwrap_or_default();
    let name = cluster.name_any();
    let of_cluster = reconcile::cluster_selector(&cluster.uid().unwrap_or_default());
    let about_it = ListParams::default().fields(&format!("involvedObject.name={name}"));
    let mut report = Report(format!("ringmaster {}, {}\n", env!("CARGO_PKG_VERSION"), Timestamp::now()));
    report.object(cluster);
    report.objects::<Event>(client, &namespace, &about_it).await;
    report.objects::<StatefulSet>(client, &namespace, &of_cluster).await;
    report.objects::<Service>(client, &namespace, &of_cluster).await;
    report.objects::<PodDisruptionBudget>(client, &namespace, &of_cluster).await;
    let pods = report.objects::<Pod>(client, &namespace, &of_cluster).await;
    for pod in &pods {
        let name = pod.name_any();
        if let Some(endpoint) = members.endpoint_of(pod) {
            for path in ["/v1/status", "/v1/ring", "/metrics"] {
                report.section(&format!("{name}{path}"), members.text(&endpoint, path).await);
            }
        }
        report.log(client, &namespace, &name, ringmaster_plan::build::CONTAINER).await;
    }
    let operators =
        ListParams::default().labels("app.kubernetes.io/name=ringmaster,app.kubernetes.io/component=operator");
    let everywhere: Api<Pod> = Api::all(client.clone());
    match reconcile::with_timeout("list pods", everywhere.list(&operators)).await {
        Ok(found) => {
            for pod in found {
                report.log(client, &pod.namespace().unwrap_or_default(), &pod.name_any(), "operator").await;
            }
        }
        Err(error) => report.section("operator", Err(error)),
    }
    report.0
}

struct Report(String);

impl Report {
    /// Appends a section. If its content is unavailable, the section shows the error and the report continues.
    fn section(&mut self, title: &str, text: Result<String, impl Display>) {
        let text = text.unwrap_or_else(|error| format!("unavailable: {error}"));
        // Writing to a `String` cannot fail.
        let _ = write!(self.0, "\n===== {title}\n{}\n", text.trim_end());
    }

    fn object<K: Resource<DynamicType = ()> + Clone + Serialize>(&mut self, object: &K) {
        let mut object = object.clone();
        object.managed_fields_mut().clear();
        self.section(&format!("{} {}", K::kind(&()), object.name_any()), serde_yaml::to_string(&object));
    }

    async fn objects<K>(&mut self, client: &Client, namespace: &str, which: &ListParams) -> Vec<K>
    where
        K: Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope>
            + Clone
            + std::fmt::Debug
            + Serialize
            + DeserializeOwned,
    {
        let api: Api<K> = Api::namespaced(client.clone(), namespace);
        match reconcile::with_timeout("list", api.list(which)).await {
            Ok(found) => {
                found.items.iter().for_each(|object| self.object(object));
                found.items
            }
            Err(error) => {
                self.section(&K::plural(&()), Err::<String, ClusterError>(error));
                Vec::new()
            }
        }
    }

    async fn log(&mut self, client: &Client, namespace: &str, pod: &str, container: &str) {
        let api: Api<Pod> = Api::namespaced(client.clone(), namespace);
        // The API server needs the container's name if a sidecar was injected.
        let container = Some(container.to_owned());
        let last = LogParams { container, tail_lines: Some(LOG_LINES), timestamps: true, ..LogParams::default() };
        self.section(
            &format!("log of {namespace}/{pod}"),
            reconcile::with_timeout("read a log", api.logs(pod, &last)).await,
        );
    }
}
