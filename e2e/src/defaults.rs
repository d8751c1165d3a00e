//! A client in its defaults, as most applications use it: redis-py's, with one request after the other. In: a cluster's Service. Out: how long its
//! requests took, by phase.

use anyhow::{Context, Result};

use crate::bed::Bed;
use crate::ledgers::{PhaseFigures, Program};

#[derive(Debug)]
pub struct Client {
    name: String,
    program: Program,
}

impl Client {
    pub async fn start(bed: &Bed, host: &str, name: &str) -> Result<Self> {
        let pod = bed.ledger_pod(&[]).await?;
        let command = ["python3", "/clients/python/defaults.py", "--host", host];
        Ok(Self { name: name.to_owned(), program: Program::start(&bed.settings, name, "defaults", &pod, &command)? })
    }

    pub async fn phase(&mut self, name: &str) -> Result<()> {
        eprintln!("    {}: {name}", self.name);
        self.program.say(&format!("phase {name}\n")).await
    }

    /// The figures of a phase.
    pub async fn finish(self, phase: &str) -> Result<PhaseFigures> {
        let mut summary = self.program.finish().await?;
        let phases: Vec<PhaseFigures> = serde_json::from_value(summary["phases"].take())?;
        phases.into_iter().find(|figures| figures.name == phase).with_context(|| format!("there was no phase {phase}"))
    }
}
