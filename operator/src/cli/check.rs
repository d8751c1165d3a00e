//! `ringmaster check`: compares the copies of every shard of a CacheCluster.

use anyhow::Context as _;
use clap::Args;
use ringmaster_controller::reconcile;

use super::pods::Pods;
use super::{Target, blocking, client, read};
use crate::check::CheckOptions;

#[derive(Debug, Args)]
pub(crate) struct Check {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    options: CheckOptions,
}

pub(crate) fn check(Check { target, options }: Check) -> anyhow::Result<()> {
    blocking(async {
        let client = client()?;
        let cluster = read(&client, &target).await?;
        let token = reconcile::token(&client, &cluster).await;
        let token = token.context("a check needs the Secret with the ring's token, which the edit role may read")?;
        let token = token.context("the Secret with the ring's token is missing")?;
        crate::check::run(|| Pods::new(client.clone(), cluster.clone(), token.clone()), options).await
    })
}
