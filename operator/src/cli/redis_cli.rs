//! `ringmaster cli`: connects redis-cli or valkey-cli to the cluster, with its password.

#[cfg(unix)]
mod tunnel;

use std::ffi::OsString;
use std::io::ErrorKind;

use anyhow::Context as _;
use clap::Args;
use k8s_openapi::api::core::v1::Secret;
use kube::api::Api;
use kube::{Client, ResourceExt};
use ringmaster_controller::reconcile;
use ringmaster_plan::accepted;
use ringmaster_plan::crd::{CacheCluster, MemberRole, TlsMode};
use ringmaster_plan::names::{self, CLIENT_PORT, PROXY_PORT};
use tokio::process::Command;

use super::{Target, blocking, client, kubectl, read};

#[derive(Debug, Args)]
pub(crate) struct RedisCli {
    #[command(flatten)]
    target: Target,
    /// Connect to the primary of this shard. Default: the whole cluster, through the proxy port if it has several
    /// shards.
    #[arg(long)]
    shard: Option<i32>,
    /// Arguments for the client, for example `INFO clients` or `--bigkeys`.
    #[arg(last = true)]
    arguments: Vec<String>,
}

/// The client programs to try, in order of preference.
const CLIENTS: [&str; 2] = ["valkey-cli", "redis-cli"];

pub(crate) fn redis_cli(options: RedisCli) -> anyhow::Result<()> {
    blocking(async {
        let client = client()?;
        let mut cluster = read(&client, &options.target).await?;
        cluster.spec = accepted::recorded(&cluster).unwrap_or(cluster.spec);
        let status = cluster.status.clone().unwrap_or_default();
        let mut primaries = status.members.iter().filter(|member| member.role == MemberRole::Primary);
        let is_sharded = primaries.clone().count() > 1;
        let port = if is_sharded && options.shard.is_none() { PROXY_PORT } else { CLIENT_PORT };
        let primary = match options.shard {
            Some(shard) => {
                primaries.find(|it| it.shard == Some(shard)).context(format!("shard {shard} has no primary"))
            }
            None => primaries.next().context("the cluster has no primary"),
        }?;
        let password = password(&client, &cluster).await?;
        let namespace = cluster.namespace().unwrap_or_default();
        let forward = kubectl().forward(&namespace, &names::pod_of(&primary.name), port).await?;
        #[cfg(unix)]
        let tunnel;
        let transport: Vec<OsString> = match &cluster.spec.tls {
            #[cfg(unix)]
            Some(tls) if tls.requires_client_certificates() && options.arguments.iter().all(|it| it != "--cert") => {
                let token = reconcile::token(&client, &cluster).await?;
                tunnel =
                    tunnel::Tunnel::open(forward.port, &token.context("the Secret with the ring's token is missing")?)?;
                vec!["-s".into(), tunnel.socket().into()]
            }
            // The certificate does not cover 127.0.0.1. Skipping verification is safe because the API server has
            // authenticated the other end.
            Some(tls) if tls.mode == TlsMode::Required => vec!["--tls".into(), "--insecure".into()],
            _ => Vec::new(),
        };
        for name in CLIENTS {
            let mut command = Command::new(name);
            command.args(["-p", &forward.port.to_string()]).args(&transport).kill_on_drop(true);
            // The password is not passed as an argument, which every user of this machine could read.
            if let Some(password) = &password {
                command.env("REDISCLI_AUTH", password);
            }
            command.args(&options.arguments);
            match command.status().await {
                Ok(status) if status.success() => return Ok(()),
                Ok(status) => anyhow::bail!("{name}: {status}"),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(error).context(name),
            }
        }
        anyhow::bail!("install {}", CLIENTS.join(" or "))
    })
}

/// The first password, if clients need one.
async fn password(client: &Client, cluster: &CacheCluster) -> anyhow::Result<Option<String>> {
    let Some(named) = cluster.default_password() else { return Ok(None) };
    let secrets: Api<Secret> = Api::namespaced(client.clone(), &cluster.namespace().unwrap_or_default());
    let secret = reconcile::with_timeout("get secret", secrets.get(&named.name)).await?;
    let passwords = secret.data.as_ref().and_then(|data| data.get(&named.key));
    let passwords = passwords.with_context(|| format!("the Secret {} has no key {}", named.name, named.key))?;
    Ok(String::from_utf8_lossy(&passwords.0).lines().next().map(str::to_owned))
}
