//! Exports a cluster as one RDB file, to standard output.
//!
//! The export reads all slots twice. The first pass only counts: it chooses the file's version, and rejects a lossy
//! export before anything is written. The second pass writes the keys. The end marker, without which no server loads
//! the file, is written only after the last check.

mod dialect;
mod parts;
mod progress;

use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use dialect::Dialect;
use parts::Parts;
use ringmaster_client::members::Cluster;
use ringmaster_engine::UnixMs;
use ringmaster_engine::export::{ExportError, RdbFile, RdbVersion, Summary, check_serving};
use ringmaster_plan::Timestamp;
use ringmaster_plan::backups::size;
use ringmaster_ring::{Database, Feature, Ring};

const WRITE_BYTES: usize = 1 << 20;

#[derive(Debug, Args)]
pub(crate) struct ExportOptions {
    /// The server that will load the file, such as redis-7.0, redis-8, valkey-8 or valkey-9. Default: a file that all
    /// of them load, or valkey-9 if hash fields have TTLs.
    #[arg(long = "for", value_name = "SERVER")]
    dialect: Option<Dialect>,
    /// Export even if the file cannot hold everything, such as buckets, tags, memcached flags or Bloom filters.
    #[arg(long)]
    lossy: bool,
    /// Export this bucket. Default: the keys outside buckets.
    #[arg(long, value_name = "NAME")]
    bucket: Option<String>,
    /// Export a cluster that still follows a source, to rescue its copy after the source has lost its data.
    #[arg(long)]
    source_lost: bool,
}

pub(crate) async fn run(mut cluster: impl Cluster, options: &ExportOptions) -> anyhow::Result<()> {
    ensure!(!io::stdout().is_terminal(), "an RDB file is binary: redirect the output, for example with `> dump.rdb`");
    let ring = cluster.newest_ring().await?;
    ensure!(
        ring.has(Feature::ExportSnapshots),
        "some members are too old to export a snapshot: set spec.image to a newer version, or use their version's plugin"
    );
    match check_serving(&ring) {
        Err(ExportError::Following) if options.source_lost => {
            eprintln!("Warning: this copy may lack the source's last writes, and is partial if it had not caught up.");
        }
        Err(error @ ExportError::Following) => bail!("{error}. If the source has lost its data, pass --source-lost"),
        serving => serving?,
    }
    let pads_lengths = options.dialect.is_some_and(|dialect| dialect.pads_lengths);
    let mut parts = Parts::new(cluster, ring.clone(), options.database(&ring)?, pads_lengths);

    let mut survey = parts.read_all(None, |_, _| Ok(())).await?;
    if options.dialect.is_some_and(|dialect| dialect.is_redis) {
        survey.drop_valkey_libraries();
    }
    let version = options.dialect.map_or_else(|| survey.default_version(), |dialect| dialect.version);
    options.check_losses(&survey, version)?;
    let hint = if options.dialect.is_none() { " For another server, use --for." } else { "" };
    eprintln!("Exporting about {} keys for {}.{hint}", survey.keys, version.readers());
    if survey.has_documents {
        eprintln!("The file has JSON documents, so the server also needs a JSON module. Redis 8 has one built in.");
    }

    let libraries = survey.libraries.iter().map(|library| library.code.as_slice());
    let (mut file, header) = RdbFile::begin(version, UnixMs(Timestamp::now().as_millisecond().try_into()?), libraries);
    let mut bytes = write(&header)?;
    let written = parts.read_all(Some(version), |entries, so_far| {
        options.check_losses(so_far, version)?;
        bytes += copy(entries, &mut file)?;
        Ok(())
    });
    let written = written.await?;
    options.check_same_data(&ring, &*parts.newest_ring().await?)?;
    bytes += write(&file.end())?;

    survey.affected.extend(written.affected);
    survey.losses(version).iter().for_each(|loss| eprintln!("Warning: {loss}."));
    if let Some(key) = written.unportable_stream {
        let readers = if pads_lengths { "before" } else { "since" };
        eprintln!(
            "Warning: because of a value in the stream {key}, this file suits only releases {readers} Redis 8.8 and \
             Valkey 9.1. For another server, export again and name its release with --for."
        );
    }
    eprintln!("Exported {} keys, {}.", written.keys, size(bytes));
    Ok(())
}

impl ExportOptions {
    /// The first database to export: database 0, or the first database of the chosen bucket.
    fn database(&self, ring: &Ring) -> anyhow::Result<Database> {
        let buckets = &ring.buckets.buckets;
        let names = Vec::from_iter(buckets.keys().map(String::as_str)).join(", ");
        let Some(name) = &self.bucket else {
            if !buckets.is_empty() {
                let advice = format!("a file cannot hold the buckets as well. Export each with --bucket: {names}");
                ensure!(self.lossy, "{advice}. For the keys outside buckets, pass --lossy");
                eprintln!("Warning: {advice}.");
            }
            return Ok(Database::ZERO);
        };
        let names = if buckets.is_empty() { "none" } else { &names };
        Ok(buckets.get(name).with_context(|| format!("there is no bucket {name}: the cluster has {names}"))?.database())
    }

    fn check_losses(&self, summary: &Summary, version: RdbVersion) -> anyhow::Result<()> {
        let losses = summary.losses(version).join("\n  ");
        ensure!(
            self.lossy || losses.is_empty(),
            "the file cannot hold everything. Pass --lossy to accept:\n  {losses}"
        );
        Ok(())
    }

    /// Fails if data was lost during the export. Reading a shard that restarted empty, or a deleted bucket, would give
    /// no error.
    fn check_same_data(&self, first: &Ring, last: &Ring) -> anyhow::Result<()> {
        let losses_before = |id| first.shards.get(id).map_or(0, |shard| shard.losses);
        let has_lost = last.shards.iter().any(|(id, shard)| shard.losses > losses_before(id));
        ensure!(
            first.generation == last.generation && !has_lost,
            "the cluster lost data during the export: see `ringmaster status`, and export again"
        );
        let [before, after] = [first, last].map(|ring| Some(&ring.buckets.buckets.get(self.bucket.as_ref()?)?.uid));
        ensure!(before == after, "the bucket was deleted during the export");
        Ok(())
    }
}

fn copy(entries: &mut dyn Read, file: &mut RdbFile) -> anyhow::Result<u64> {
    let mut entries = BufReader::with_capacity(WRITE_BYTES, entries);
    let mut total = 0;
    while let bytes @ [_, ..] = entries.fill_buf()? {
        file.add(bytes);
        total += write(bytes)?;
        entries.consume(entries.buffer().len());
    }
    Ok(total)
}

fn write(bytes: &[u8]) -> anyhow::Result<u64> {
    let mut out = io::stdout().lock();
    out.write_all(bytes).and_then(|()| out.flush()).context("cannot write the file")?;
    Ok(bytes.len() as u64)
}
