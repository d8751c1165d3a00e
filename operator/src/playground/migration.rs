//! The playground's options and commands for imports and migrations.

use anyhow::{Context as _, ensure};
use clap::Args;
use ringmaster_plan::backups::RestoreOrigin;
use ringmaster_plan::crd::{CacheCluster, CacheClusterSpec};
use ringmaster_plan::names::ANNOTATION_ACCEPT_EMPTY;

use super::control::{self, Request};
use crate::migration::{ClusterStore, Edit};

#[derive(Debug, Args)]
pub(super) struct ImportOptions {
    /// Start with the data of an RDB or append-only file, a folder of them, or any URL that `restoreFrom.url` accepts. The playground
    /// exits if the import fails.
    #[arg(long = "import", value_name = "PATH|URL")]
    pub(super) origin: Option<String>,
    /// A glob pattern of keys to leave out of the import. Can be repeated.
    #[arg(long, value_name = "PATTERN", requires = "origin")]
    skip_keys: Vec<String>,
}

impl ImportOptions {
    pub(super) fn apply(&self, spec: &mut CacheClusterSpec) -> anyhow::Result<()> {
        let Some(origin) = &self.origin else { return Ok(()) };
        ensure!(spec.follow.is_none(), "--import cannot be combined with spec.follow, which copies all data by itself");
        origin.parse::<RestoreOrigin>().context("--import")?;
        let from = spec.restore_from.get_or_insert_default();
        from.url.clone_from(origin);
        from.skip_keys.extend_from_slice(&self.skip_keys);
        Ok(())
    }
}

pub(super) struct RunningPlayground;

impl ClusterStore for RunningPlayground {
    async fn read(&self) -> anyhow::Result<CacheCluster> {
        let answer = control::send(&Request::Resource).await?;
        serde_json::from_str(&answer).context("the running playground has a different version")
    }

    async fn edit(&self, edit: Edit) -> anyhow::Result<()> {
        control::send(&Request::Edit(edit)).await.map(drop)
    }
}

/// Sets the annotation that the bridge's problem message asks for.
pub(super) async fn accept_empty() -> anyhow::Result<()> {
    let problem = RunningPlayground.read().await?.status.and_then(|status| status.follow?.problem);
    let parts = problem.as_ref().and_then(|problem| problem.message.split_once(&format!("{ANNOTATION_ACCEPT_EMPTY}=")));
    let (_, rest) = parts.context("no source has come back empty, so there is nothing to accept")?;
    let id = rest.split(' ').next().unwrap_or_default().trim_end_matches(|c: char| c.is_ascii_punctuation());
    RunningPlayground
        .edit(Edit::Annotate { key: ANNOTATION_ACCEPT_EMPTY.to_owned(), value: Some(id.to_owned()) })
        .await?;
    println!("The cluster erases its copy, and follows the source as it is.");
    Ok(())
}
