//! `ringmaster top`: the busiest and largest keys, slots and buckets of a CacheCluster.

use anyhow::Context as _;
use clap::Args;
use kube::Client;
use ringmaster_client::top::{KeyNames, Measurement, TopOptions};
use ringmaster_controller::reconcile;
use ringmaster_plan::crd::CacheCluster;

use super::pods::Pods;
use super::{Target, blocking, client, read};

#[derive(Debug, Args)]
pub(crate) struct Top {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    options: TopOptions,
}

pub(crate) fn top(Top { target, options }: Top) -> anyhow::Result<()> {
    blocking(async {
        let client = client()?;
        let cluster = read(&client, &target).await?;
        print!("{}", measure(client, cluster, options).await?.tables(KeyNames::Shown));
        Ok(())
    })
}

pub(super) async fn measure(client: Client, cluster: CacheCluster, options: TopOptions) -> anyhow::Result<Measurement> {
    let token = reconcile::token(&client, &cluster).await;
    let token = token.context("listing keys needs the Secret with the ring's token, which the edit role may read")?;
    let token = token.context("the Secret with the ring's token is missing")?;
    ringmaster_client::top::measure(move || Pods::new(client.clone(), cluster.clone(), token.clone()), options).await
}
