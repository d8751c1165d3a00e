//! `ringmaster export`: writes the data of a CacheCluster as one RDB file.

use anyhow::Context as _;
use clap::Args;
use ringmaster_controller::reconcile;

use super::pods::Pods;
use super::{Target, blocking, client, read};
use crate::export::ExportOptions;

#[derive(Debug, Args)]
pub(crate) struct Export {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    options: ExportOptions,
}

pub(crate) fn export(Export { target, options }: Export) -> anyhow::Result<()> {
    blocking(async {
        let client = client()?;
        let cluster = read(&client, &target).await?;
        let token =
            reconcile::token(&client, &cluster).await?.context("the Secret with the ring's token is missing")?;
        crate::export::run(Pods::new(client, cluster, token), &options).await
    })
}
