//! `ringmaster verify`, `ringmaster copy-again` and `ringmaster cut-over` on Kubernetes.

use clap::Args;
use kube::Client;
use kube::api::{Api, Patch, PatchParams};
use ringmaster_controller::reconcile::with_timeout;
use ringmaster_plan::crd::CacheCluster;
use serde_json::json;

use super::{Target, blocking, client, read};
use crate::migration::{self, ClusterStore, CutOverOptions, Edit, VerifyOptions};

#[derive(Debug, Args)]
pub(crate) struct Verify {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    options: VerifyOptions,
}

#[derive(Debug, Args)]
pub(crate) struct CutOver {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    options: CutOverOptions,
}

#[derive(Debug, Args)]
pub(crate) struct CopyAgain {
    #[command(flatten)]
    target: Target,
}

pub(crate) fn copy_again(CopyAgain { target }: CopyAgain) -> anyhow::Result<()> {
    blocking(async { migration::copy_again(&ApiServer { client: client()?, target }).await })
}

pub(crate) fn verify(Verify { target, options }: Verify) -> anyhow::Result<()> {
    blocking(async { migration::verify(&ApiServer { client: client()?, target }, &options).await })
}

pub(crate) fn cut_over(CutOver { target, options }: CutOver) -> anyhow::Result<()> {
    blocking(async { migration::cut_over(&ApiServer { client: client()?, target }, &options).await })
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
            Edit::Serve { serve, unfenced, ignore_clients, accept } => {
                let [unfenced, ignore_clients] = [unfenced, ignore_clients].map(|is_set| is_set.then_some(true));
                let accept = Some(accept).filter(|accept| !accept.is_empty());
                let follow =
                    json!({"serve": serve, "unfenced": unfenced, "ignoreClients": ignore_clients, "accept": accept});
                json!({"spec": {"follow": follow}})
            }
        });
        let namespace = self.target.namespace.as_deref().unwrap_or(self.client.default_namespace());
        let api: Api<CacheCluster> = Api::namespaced(self.client.clone(), namespace);
        let params = PatchParams { field_manager: Some(crate::PLUGIN.to_owned()), ..PatchParams::default() };
        with_timeout("patch CacheCluster", api.patch(&self.target.name, &params, &patch)).await?;
        Ok(())
    }
}
