//! Extracts manifests and commands from the migration guide.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};
use ringmaster_e2e::fixture::LINGER_S;
use ringmaster_e2e::settings::{NAMESPACE, Settings};
use ringmaster_e2e::tools::run;

use super::PASSWORD;

/// Shorter than the guide's own timeouts, which are meant for large data sets.
const COMMAND_TIMEOUT_S: u32 = 180;

pub(super) struct Guide {
    page: String,
    /// Where the commands run.
    pub(super) folder: PathBuf,
}

impl Guide {
    /// Reads the page, and installs the kubectl plugin in a new folder.
    pub(super) fn open(settings: &Settings, name: &str) -> Result<Self> {
        let page = fs::read_to_string(settings.root.join("docs/migrate/README.md"))?;
        let folder = settings.root.join("target/e2e/migration").join(name);
        fs::remove_dir_all(&folder).ok();
        fs::create_dir_all(&folder)?;
        let programs = fs::canonicalize(std::env::var("E2E_PROGRAMS").context("E2E_PROGRAMS")?)?;
        std::os::unix::fs::symlink(programs.join("ringmaster"), folder.join("kubectl-ringmaster"))?;
        Ok(Self { page, folder })
    }

    /// The first manifest after a heading.
    pub(super) fn manifest(&self, heading: &str) -> Result<&str> {
        let find = || Some(self.page.split_once(heading)?.1.split_once("```yaml\n")?.1.split_once("```")?.0);
        find().with_context(|| format!("the guide has no manifest under {heading}"))
    }

    /// Saves the manifest after `heading` for `kubectl apply`, with extra lines that speed up rolling updates, and leave
    /// no volumes behind for the next test.
    pub(super) fn save_manifest(&self, heading: &str) -> Result<()> {
        let mut manifest = self.manifest(heading)?.to_owned();
        manifest += &format!("  maintenance: {{lingerSeconds: {LINGER_S}, maxSurge: 3}}\n");
        manifest += "  storage: {type: Volume, onDelete: Delete}\n";
        Ok(fs::write(self.folder.join("sessions.yaml"), manifest)?)
    }

    /// Runs the first line of the page that starts with `prefix`, in the tests' namespace.
    pub(super) async fn run(&self, prefix: &str) -> Result<()> {
        let command = self.page.lines().map(str::trim).find(|line| line.starts_with(prefix));
        let command = command.with_context(|| format!("the guide has no `{prefix}`"))?;
        let script = format!(
            r#"exec 2>&1; cd "$0" || exit; PATH=$PWD:$PATH; REDIS_PASSWORD={PASSWORD}
            kubectl() {{ timeout {COMMAND_TIMEOUT_S} kubectl "$@" -n {NAMESPACE}; }}
            {command}"#
        );
        eprintln!("$ {command}");
        eprint!("{}", run("bash", &["-c", &script, &self.folder.to_string_lossy()]).await?);
        Ok(())
    }
}
