//! `ringmaster verify` and `ringmaster cut-over` on Kubernetes.

use clap::Args;
use kube::Client;
use kube::api::{Api, Patch, PatchParams};
use ringmaster_plan::crd::CacheCluster;
use serde_json::json;

use super::{Target, blocking, client, read};
use crate::cluster::within;
use crate::migration::{self, ClusterStore, CutOverOptions, Edit, WaitOptions};

#[derive(Debug, Args)]
pub(crate) struct Verify {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    wait: WaitOptions,
}

#[derive(Debug, Args)]
pub(crate) struct CutOver {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    options: CutOverOptions,
}

pub(crate) fn verify(Verify { target, wait }: Verify) -> anyhow::Result<()> {
    blocking(async { migration::verify(&ApiServer { client: client().await?, target }, &wait).await })
}

pub(crate) fn cut_over(CutOver { target, options }: CutOver) -> anyhow::Result<()> {
    blocking(async { migration::cut_over(&ApiServer { client: client().await?, target }, &options).await })
}

struct ApiServer {
    client: Client,
    target: Target,
}

impl ClusterStore for ApiServer {
    async fn read(&self) -> anyhow::Result<CacheCluster> {
        read(&self.client, &self.target).await
    }

    async fn edit(&self, edit: Edit) -> anyhow::Result<()> {
        let patch = Patch::Merge(match edit {
            Edit::Annotate { key, value } => json!({"metadata": {"annotations": {key: value}}}),
            Edit::Serve { serve, unfenced, ignore_clients } => {
                let [unfenced, ignore_clients] = [unfenced, ignore_clients].map(|is_set| is_set.then_some(true));
                json!({"spec": {"follow": {"serve": serve, "unfenced": unfenced, "ignoreClients": ignore_clients}}})
            }
        });
        let namespace = self.target.namespace.as_deref().unwrap_or(self.client.default_namespace());
        let api: Api<CacheCluster> = Api::namespaced(self.client.clone(), namespace);
        let params = PatchParams { field_manager: Some(crate::PLUGIN.to_owned()), ..PatchParams::default() };
        within("patch CacheCluster", api.patch(&self.target.name, &params, &patch)).await?;
        Ok(())
    }
}
