//! Proposes changes to the ring as the operator does: with one request to a member.
//!
//! The connection is opened in advance, so that no process starts while a test measures the cost of a change.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result};
use k8s_openapi::api::core::v1::Secret;
use kube::api::{GetParams, ListParams, PostParams};
use kube::core::Request;
use kube::{Api, Client, Config, ResourceExt};
use ringmaster_ring::{Command, MemberId, Ring};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Child;
use tokio::time::timeout;

use crate::fixture::Fixture;
use crate::settings::NAMESPACE;

const TIMEOUT: Duration = Duration::from_secs(30);

/// A connection to one member of the shared cluster.
pub struct Proposer {
    client: Client,
    /// `kubectl port-forward`. The API server's proxy would not forward the ring's token.
    forward: Child,
}

impl std::fmt::Debug for Proposer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Proposer").field("forward", &self.forward).finish_non_exhaustive()
    }
}

impl Proposer {
    pub async fn connect(fixture: &Fixture, member: MemberId) -> Result<Self> {
        let mut kubectl = tokio::process::Command::new("kubectl");
        kubectl.args(["-n", NAMESPACE, "port-forward", &fixture.cache.pod_name(member), ":8379"]);
        let mut forward = kubectl.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let mut lines = BufReader::new(forward.stdout.as_mut().context("kubectl has no output")?).lines();
        // kubectl prints: `Forwarding from 127.0.0.1:41031 -> 8379`
        let first = timeout(TIMEOUT, lines.next_line()).await??.context("kubectl forwards nothing")?;
        let address = first.split(' ').nth(2).with_context(|| format!("no address in `{first}`"))?;
        let mut config = Config::new(format!("http://{address}").parse()?);
        config.auth_info.token = Some(token(fixture).await?.into());
        config.default_retry = false;
        config.read_timeout = Some(TIMEOUT);
        Ok(Self { client: Client::try_from(config)?, forward })
    }

    pub async fn ring(&self) -> Result<Ring> {
        Ok(self.client.request(Request::new("/v1").get("ring", &GetParams::default())?).await?)
    }

    /// Returns once the ring has applied the command.
    pub async fn propose(&self, command: &Command) -> Result<()> {
        let request = Request::new("/v1/propose").create(&PostParams::default(), serde_json::to_vec(command)?)?;
        self.client.request_text(request).await.with_context(|| format!("{command:?}"))?;
        Ok(())
    }
}

/// The token of the ring's newest generation.
async fn token(fixture: &Fixture) -> Result<String> {
    let secrets = Api::<Secret>::namespaced(fixture.kubernetes.client.clone(), NAMESPACE);
    let all = secrets.list(&ListParams::default()).await?;
    let prefix = format!("{}-ring-", fixture.cache.name);
    let ring_secrets = all.into_iter().filter(|secret| secret.name_any().starts_with(&prefix));
    let tokens = ring_secrets.filter_map(|secret| Some((secret.creation_timestamp(), secret.data?.remove("token")?.0)));
    let (_, token) = tokens.max().context("no Secret has the ring's token")?;
    Ok(String::from_utf8(token)?)
}
