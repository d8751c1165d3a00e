//! Implements `Site` on Kubernetes, for the recovery from a lost quorum.

use k8s_openapi::api::core::v1::Secret;
use kube::Client;
use kube::api::{Api, PostParams};
use ringmaster_client::members::Members;
use ringmaster_client::recovery::{Site, Survey};
use ringmaster_plan::crd::CacheCluster;
use ringmaster_plan::names;
use ringmaster_plan::observed::{BootstrapRecord, Defaults, Identity};

use super::identity::{bootstrap_secret, identity_secret};
use super::observe::Handles;
use super::{ClusterError, Passwords, list_nodes, observe, read, with_timeout};

pub struct KubernetesSite {
    client: Client,
    members: Members,
    namespace: String,
    name: String,
    /// The owner of the Secrets that are created. Set by the first survey.
    cluster: Option<CacheCluster>,
}

impl KubernetesSite {
    pub fn new(client: Client, members: Members, namespace: String, name: String) -> Self {
        Self { client, members, namespace, name, cluster: None }
    }

    /// Creates a Secret. If one of its name exists, the existing Secret stays as it is.
    async fn create(&self, secret: Secret) -> anyhow::Result<()> {
        let secrets: Api<Secret> = Api::namespaced(self.client.clone(), &self.namespace);
        let params = PostParams { field_manager: Some(names::MANAGER.to_owned()), ..PostParams::default() };
        match with_timeout("create secret", secrets.create(&params, &secret)).await {
            Ok(_) => Ok(()),
            Err(ClusterError::Api(kube::Error::Api(status))) if status.code == 409 => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn cluster(&self) -> anyhow::Result<&CacheCluster> {
        self.cluster.as_ref().ok_or_else(|| anyhow::anyhow!("the cluster has not been read yet"))
    }
}

impl Site for KubernetesSite {
    async fn survey(&mut self) -> anyhow::Result<Survey> {
        let namespace = &self.namespace;
        let name = &self.name;
        let cluster = read(&self.client, namespace, name).await?;
        let cluster =
            cluster.ok_or_else(|| anyhow::anyhow!("there is no CacheCluster {name} in namespace {namespace}"))?;
        let nodes = list_nodes(&self.client).await?;
        let defaults = Defaults { image: String::new() };
        let (observed, Handles { endpoints, token, .. }) =
            observe(&self.client, &self.members, &nodes, &Passwords::default(), cluster, defaults).await?;
        let mut bootstraps = Vec::new();
        if let Some(identity) = &observed.identity {
            self.cluster = Some(observed.cluster.clone());
            let uid = observed.cluster.metadata.uid.as_deref().unwrap_or_default();
            let mut generation = identity.generation.next();
            while let Some(bootstrap) =
                super::identity::read_bootstrap(&self.client, namespace, name, uid, generation).await?
            {
                bootstraps.push(bootstrap);
                generation = generation.next();
            }
        }
        Ok(Survey { observed, endpoints, token: token.unwrap_or_default(), bootstraps })
    }

    async fn record_bootstrap(&mut self, bootstrap: BootstrapRecord) -> anyhow::Result<()> {
        self.create(bootstrap_secret(self.cluster()?, &bootstrap)).await
    }

    async fn write_identity(&mut self, identity: Identity, token: &str) -> anyhow::Result<()> {
        self.create(identity_secret(self.cluster()?, &identity, token.to_owned())).await
    }
}
