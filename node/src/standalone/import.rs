//! Loads the files that a Redis or Valkey has left in the folder, as a restore of the shard. It never changes them.

use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, bail, ensure};
use ringmaster_cluster::backup::{self, RestoreState};
use ringmaster_cluster::control::Driver;
use ringmaster_engine::{Pieces, RdbReader, SourcePosition, SourceState, UnixMs};
use ringmaster_replay::{Rewriter, Router, compile, part_names};
use ringmaster_ring::SlotRange;
use ringmaster_runtime::env::{RealEnv, wall_now_ms};
use ringmaster_runtime::jobs::backup::PieceId;

use super::SHARD;

const BUFFER_BYTES: usize = 128 << 10;

/// Where Redis keeps its data.
#[derive(Clone, Debug)]
pub(super) struct RedisFiles {
    /// `None` if there is no folder to look in.
    pub(super) dir: Option<PathBuf>,
    pub(super) snapshot: String,
    pub(super) log_folder: String,
    pub(super) log: String,
    /// The setting `appendonly`, if it is given.
    pub(super) is_append_only: Option<bool>,
}

impl Default for RedisFiles {
    fn default() -> Self {
        let [snapshot, log_folder, log] = ["dump.rdb", "appendonlydir", "appendonly.aof"].map(str::to_owned);
        Self { dir: None, snapshot, log_folder, log, is_append_only: None }
    }
}

/// The files to load, in order.
#[derive(Debug, Default)]
pub(super) struct Import {
    pub(super) paths: Vec<PathBuf>,
    is_append_only: bool,
}

impl RedisFiles {
    /// `appendonly` decides as in Redis, but a snapshot is better than nothing. Without that setting, the newer kind wins.
    pub(super) fn find(&self) -> anyhow::Result<Import> {
        let Some(dir) = &self.dir else { return Ok(Import::default()) };
        let snapshot = Vec::from_iter(existing(dir.join(&self.snapshot))?);
        let log = self.log_parts(dir)?;
        let is_append_only =
            !log.is_empty() && self.is_append_only.unwrap_or_else(|| modified(&log) >= modified(&snapshot));
        Ok(Import { paths: if is_append_only { log } else { snapshot }, is_append_only })
    }

    /// Fails if this user cannot open a file that would be loaded.
    pub(super) fn check_readable(&self) -> anyhow::Result<()> {
        self.find()?.paths.iter().try_for_each(|path| File::open(path).map(drop).with_context(|| unreadable(path)))
    }

    /// Whether the folder has any of Redis's files, also ones that the settings leave out.
    pub(super) fn exist(&self) -> bool {
        self.dir
            .iter()
            .any(|dir| [&self.snapshot, &self.log_folder, &self.log].iter().any(|name| dir.join(name).exists()))
    }

    fn log_parts(&self, dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
        if self.is_append_only == Some(false) {
            return Ok(Vec::new());
        }
        let folder = dir.join(&self.log_folder);
        let Some(manifest) = existing(folder.join(format!("{}.manifest", self.log)))? else {
            let single = existing(dir.join(&self.log))?;
            let has_parts = || folder.read_dir().is_ok_and(|mut parts| parts.next().is_some());
            ensure!(single.is_some() || !has_parts(), "{} has no {}.manifest", folder.display(), self.log);
            return Ok(Vec::from_iter(single));
        };
        let text = std::fs::read(&manifest).with_context(|| unreadable(&manifest))?;
        let names = part_names(&text).with_context(|| format!("{} is damaged", manifest.display()))?;
        Ok(names.into_iter().map(|name| folder.join(name)).collect())
    }
}

fn existing(path: PathBuf) -> anyhow::Result<Option<PathBuf>> {
    match path.try_exists() {
        Err(error) if error.kind() == ErrorKind::NotADirectory => Ok(None),
        exists => Ok(exists.with_context(|| unreadable(&path))?.then_some(path)),
    }
}

fn modified(paths: &[PathBuf]) -> Option<SystemTime> {
    paths.iter().filter_map(|path| path.metadata().ok()?.modified().ok()).max()
}

fn unreadable(path: &Path) -> String {
    format!("cannot read {}{}", path.display(), super::advice_about_owner(path))
}

impl Import {
    /// Replaces the shard's data. `first` is the restore's piece 0. Blocks until all is in memory.
    pub(super) fn run(&self, driver: &Driver<RealEnv>, first: PieceId) -> anyhow::Result<()> {
        let mut loader = Loader { driver, state: RestoreState::default(), next: first };
        loader.write(&[])?;
        for (index, path) in self.paths.iter().enumerate() {
            let file = File::open(path).with_context(|| unreadable(path))?;
            let loaded = loader.load(&mut BufReader::with_capacity(BUFFER_BYTES, file), self.is_append_only);
            if loaded.with_context(|| format!("cannot load {}", path.display()))? {
                tracing::info!("loaded {}", path.display());
                continue;
            }
            // A crash can cut off the last file, and Redis loads such a file too.
            let is_last = self.paths.iter().skip(index + 1).all(|later| later.metadata().is_ok_and(|it| it.len() == 0));
            ensure!(is_last, "{} ends within a command or a transaction", path.display());
            tracing::warn!("loaded {}, except the incomplete command or transaction at its end", path.display());
        }
        Ok(())
    }
}

struct Loader<'a> {
    driver: &'a Driver<RealEnv>,
    state: RestoreState,
    next: PieceId,
}

impl Loader<'_> {
    /// Returns whether the file's last command is complete.
    fn load(&mut self, input: &mut dyn BufRead, is_append_only: bool) -> anyhow::Result<bool> {
        if !is_append_only {
            return self.load_snapshot(input, Some(UnixMs(wall_now_ms()))).map(|()| true);
        }
        if !matches!(input.fill_buf()?, [] | [b'*' | b'#', ..]) {
            // Expired keys stay, because a later command may extend their TTL.
            self.load_snapshot(input, None)?;
        }
        self.replay(input)
    }

    /// Leaves out the keys that have expired at `now`.
    fn load_snapshot(&mut self, input: &mut dyn BufRead, now: Option<UnixMs>) -> anyhow::Result<()> {
        let mut reader = RdbReader::new(input)?;
        let mut pieces = Pieces::new([(SHARD, &[SlotRange::ALL][..])]);
        while let Some(key) = reader.next_key()? {
            if key.expires_at.zip(now).is_none_or(|(at, now)| at >= now) {
                let mut written = Ok(());
                reader.read_value(&mut pieces, &mut |_, piece| {
                    if written.is_ok() {
                        written = self.write(&piece);
                    }
                })?;
                written?;
            }
        }
        // No library's code runs before the file's checksum is verified.
        for code in reader.libraries() {
            pieces.put_library(&compile(code)?);
        }
        pieces.take_all().into_iter().try_for_each(|(_, piece)| self.write(&piece))
    }

    fn replay(&mut self, input: &mut dyn BufRead) -> anyhow::Result<bool> {
        // A piece that reaches the shard's present position would be skipped as a repeat, so no two files may share one.
        let slots = vec![SlotRange::ALL];
        let offset = rand::random::<u64>() >> 1;
        let start = SourcePosition { slots, state: SourceState::Copying, offset, ..SourcePosition::default() };
        let mut router = Router::new(Rewriter { skip_keys: Vec::new(), cluster_mode: false }, vec![start]);
        loop {
            if !router.has_more() {
                let bytes = input.fill_buf()?;
                let count = bytes.len();
                if count == 0 {
                    return Ok(router.is_complete());
                }
                router.feed(bytes);
                input.consume(count);
            }
            for (steps, to) in router.next_pieces()?.into_iter().filter(|(steps, _)| !steps.is_empty()) {
                backup::follow(self.driver, self.next.fence(), &steps.into_piece(None, &to)).or_else(explain)?;
            }
        }
    }

    fn write(&mut self, piece: &[u8]) -> anyhow::Result<()> {
        self.state.apply(self.driver, self.next, piece).or_else(explain)?;
        self.next.piece += 1;
        Ok(())
    }
}

fn explain(error: backup::PieceError) -> anyhow::Result<()> {
    match error {
        backup::PieceError::NoRoom(_) => bail!("the data does not fit into the container's memory"),
        error => Err(error.into()),
    }
}
