//! A trial: ledgers write to any cluster and an observer watches it from outside while something happens, whoever runs it. Unlike a `Run` it asks
//! for nothing that only Ringmaster has. In: a cluster's Service. Out: a `Score`.

use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::Deserialize;

use crate::bed::Bed;
use crate::ledgers::{Ledgers, Program, WRITERS};
use crate::settings::Settings;

/// Ledgers and observer at work.
#[derive(Debug)]
pub struct Trial {
    name: String,
    settings: Settings,
    ledgers: Ledgers,
    observer: Program,
}

/// What people would ask of each phase after the first.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Score {
    pub acknowledged: u64,
    pub lost: usize,
    pub failed: u64,
    /// Acknowledged writes that could not be read back: nobody knows whether they are lost.
    pub unverified: u64,
    /// Why not every writer wrote again at the end.
    pub silence: Option<String>,
    /// By phase, as they came.
    pub phases: Vec<Observed>,
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq)]
pub struct Observed {
    pub name: String,
    /// Of the shard that had the fewest.
    pub fewest_copies: Option<usize>,
    /// The longest that a shard took no write.
    pub longest_stall_ms: f64,
}

impl Trial {
    /// Begins on a node that is none of `avoided_nodes`, and waits until every writer writes.
    pub async fn start(bed: &Bed, host: &str, name: &str, avoided_nodes: &[&str]) -> Result<Self> {
        let settings = bed.settings.clone();
        let pod = bed.ledger_pod(avoided_nodes).await?;
        let ledgers = Ledgers::start(&settings, name, &pod, host, &WRITERS)?;
        let watch = ["python3", "/clients/python/observer.py", "--host", host];
        let observer = Program::start(&settings, name, "observer", &pod, &watch)?;
        ledgers.writing().await?;
        Ok(Self { name: name.to_owned(), settings, ledgers, observer })
    }

    pub async fn phase(&mut self, name: &str) -> Result<()> {
        eprintln!("    {}: {name}", self.name);
        self.ledgers.phase(name).await?;
        self.observer.say(&format!("phase {name}\n")).await
    }

    /// A phase in which nothing happens: what stalls are compared with.
    pub async fn control(&mut self) -> Result<()> {
        self.phase("control").await?;
        tokio::time::sleep(Duration::from_secs(self.settings.control_s)).await;
        Ok(())
    }

    /// Waits until every writer writes again, stops the load and reads everything back.
    pub async fn finish(self) -> Result<Score> {
        let silence = self.ledgers.writing().await.err().map(|error| format!("{error:#}"));
        let writers = self.ledgers.finish().await?;
        let mut summary = self.observer.finish().await.context("the observer")?;
        let phases: Vec<Observed> = serde_json::from_value(summary["phases"].take())?;
        Ok(Score {
            acknowledged: writers.values().map(|writer| writer.acknowledged).sum(),
            lost: writers.values().map(|writer| writer.writes_lost).sum(),
            failed: writers.values().map(|writer| writer.errors).sum(),
            unverified: writers.values().map(|writer| writer.unverified).sum(),
            silence,
            phases,
        })
    }
}

impl Score {
    #[must_use]
    pub fn phase(&self, name: &str) -> Observed {
        self.phases.iter().find(|phase| phase.name == name).cloned().unwrap_or_default()
    }
}

impl fmt::Display for Score {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "of {} acknowledged writes {} lost, {} requests failed", self.acknowledged, self.lost, self.failed)?;
        if self.unverified > 0 {
            write!(f, ", {} writes could not be read back", self.unverified)?;
        }
        if let Some(silence) = &self.silence {
            write!(f, "; {silence}")?;
        }
        // Before the first phase the writers were starting.
        for phase in self.phases.iter().skip(1) {
            let copies = phase.fewest_copies.map_or_else(|| "?".to_owned(), |copies| copies.to_string());
            write!(f, "; {}: longest stall {:.0} ms, fewest copies {copies}", phase.name, phase.longest_stall_ms)?;
        }
        Ok(())
    }
}
