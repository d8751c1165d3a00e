//! A trial measures any Redis-compatible cluster: the ledgers write to it, and an observer monitors it from outside
//! while a test acts on it. Unlike a `Run`, a trial needs no feature of Ringmaster.
//!
//! In: a cluster's Service. Out: a `Score`.

use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::Deserialize;

use crate::fixture::Fixture;
use crate::ledgers::{Ledgers, Program, WRITERS};
use crate::settings::Settings;

/// The running ledgers and observer.
#[derive(Debug)]
pub struct Trial {
    name: String,
    settings: Settings,
    ledgers: Ledgers,
    observer: Program,
}

/// The results of a trial.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Score {
    pub acknowledged: u64,
    pub lost: usize,
    pub failed: u64,
    /// Acknowledged writes that could not be read back, so they may or may not be lost.
    pub unverified: u64,
    /// The error, if a writer did not resume writing by the end.
    pub resume_error: Option<String>,
    /// The observations of each phase, in order.
    pub phases: Vec<Observed>,
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq)]
pub struct Observed {
    pub name: String,
    /// The fewest copies that any shard had.
    pub fewest_copies: Option<usize>,
    /// The longest time for which a shard accepted no write.
    pub longest_stall_ms: f64,
}

impl Trial {
    /// Starts the ledgers and the observer on a node outside `avoided_nodes`, and waits until every writer has a write
    /// acknowledged.
    pub async fn start(fixture: &Fixture, host: &str, name: &str, avoided_nodes: &[&str]) -> Result<Self> {
        let settings = fixture.settings.clone();
        let pod = fixture.ledger_pod(avoided_nodes).await?;
        let ledgers = Ledgers::start(&settings, name, &pod, host, &WRITERS)?;
        let watch = ["python3", "/clients/python/observer.py", "--host", host];
        let observer = Program::start(&settings, name, "observer", &pod, &watch)?;
        ledgers.wait_writing().await?;
        Ok(Self { name: name.to_owned(), settings, ledgers, observer })
    }

    pub async fn phase(&mut self, name: &str) -> Result<()> {
        eprintln!("    {}: {name}", self.name);
        self.ledgers.phase(name).await?;
        self.observer.send(&format!("phase {name}\n")).await
    }

    /// Runs a control phase without events, as a baseline for stalls.
    pub async fn control_phase(&mut self) -> Result<()> {
        self.phase("control").await?;
        tokio::time::sleep(Duration::from_secs(self.settings.control_s)).await;
        Ok(())
    }

    /// Waits until every writer writes again, stops the load and reads everything back.
    pub async fn finish(self) -> Result<Score> {
        let resume_error = self.ledgers.wait_writing().await.err().map(|error| format!("{error:#}"));
        let writers = self.ledgers.finish().await?;
        let mut summary = self.observer.finish().await.context("the observer")?;
        let phases: Vec<Observed> = serde_json::from_value(summary["phases"].take())?;
        Ok(Score {
            acknowledged: writers.values().map(|writer| writer.acknowledged).sum(),
            lost: writers.values().map(|writer| writer.writes_lost).sum(),
            failed: writers.values().map(|writer| writer.errors).sum(),
            unverified: writers.values().map(|writer| writer.unverified).sum(),
            resume_error,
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
        if let Some(resume_error) = &self.resume_error {
            write!(f, "; {resume_error}")?;
        }
        // Skip the time before the first named phase, when the writers were still starting.
        for phase in self.phases.iter().skip(1) {
            let copies = phase.fewest_copies.map_or_else(|| "?".to_owned(), |copies| copies.to_string());
            write!(f, "; {}: longest stall {:.0} ms, fewest copies {copies}", phase.name, phase.longest_stall_ms)?;
        }
        Ok(())
    }
}
