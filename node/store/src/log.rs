//! Reads log files, to verify them and find their end, and to return their records.

use std::fmt;
use std::io::BufReader;
use std::sync::Arc;

use ringmaster_engine::Batch;
use ringmaster_ring::Seq;

use crate::block::{BlockReader, Head, Kind};
use crate::header::FileKind;
use crate::manifest::{LogFile, file_name};
use crate::{FileReader, Files, FormatError, StoreError};

/// How many bytes of a file are read at a time.
pub(crate) const READ_BYTES: usize = 256 << 10;

type Blocks = BlockReader<BufReader<Box<dyn FileReader>>>;

fn open(files: &dyn Files, log: &LogFile) -> Result<Blocks, FormatError> {
    let file = files.open(&file_name(FileKind::Log, log.serial))?;
    let blocks = BlockReader::new(BufReader::with_capacity(READ_BYTES, file), FileKind::Log)?;
    if blocks.header.serial != log.serial {
        return Err(FormatError::Damaged { at: 0, why: "another file's header stands" });
    }
    Ok(blocks)
}

/// The result of verifying a log file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogCheck {
    /// The part that is readable.
    pub(crate) whole: LogFile,
    /// The part for which an fsync is known to have succeeded. The rest may be only in the page cache.
    pub(crate) durable: LogFile,
    /// How many bytes follow the last block that can be read.
    pub(crate) torn_bytes: u64,
}

/// Verifies every block of a file, and calls `on_records` with the head of each block that contains records.
///
/// In the file that was still being appended to, a bad block is treated as the end, because a power cut can tear the
/// tail. It counts as damage if the manifest or a later block shows that it was durable.
pub(crate) fn check(
    files: &dyn Files,
    log: &LogFile,
    mut on_records: impl FnMut(&Head),
) -> Result<LogCheck, FormatError> {
    let mut blocks = open(files, log)?;
    let mut whole = LogFile { last: log.after, bytes: blocks.at, ..*log };
    let mut durable = *log;
    while log.is_open || whole.last < log.last {
        let head = match blocks.block() {
            Ok((head, _)) => head,
            Err(bad @ FormatError::Damaged { .. }) => {
                let torn_bytes = if whole.last < log.last { None } else { blocks.torn_bytes()? };
                return torn_bytes.map(|torn_bytes| LogCheck { whole, durable, torn_bytes }).ok_or(bad);
            }
            Err(error) => return Err(error),
        };
        match head.kind {
            Kind::Synced if whole.last > durable.last => durable = whole,
            Kind::Synced => {}
            Kind::Records if head.first == whole.last.next() && head.first <= head.last => {
                (whole.last, whole.bytes) = (head.last, blocks.at);
                on_records(&head);
            }
            _ => return Err(FormatError::Damaged { at: whole.bytes, why: "records do not follow each other" }),
        }
    }
    Ok(LogCheck { whole: *log, durable: *log, torn_bytes: 0 })
}

/// The durable records of a store at one instant. Any thread may read them while the store keeps writing.
#[derive(Clone, Debug)]
pub struct Logs {
    pub(crate) files: Arc<dyn Files>,
    pub(crate) logs: Vec<LogFile>,
}

impl Logs {
    /// Whether the logs contain the record that follows `after`.
    #[must_use]
    pub fn has_after(&self, after: Seq) -> bool {
        self.logs.iter().any(|log| log.after <= after && after < log.last)
    }

    /// The approximate size of the records after `after`. The file that contains `after` is counted proportionally.
    #[must_use]
    pub fn bytes_after(&self, after: Seq) -> u64 {
        let part = |log: &LogFile| {
            let lacks = log.last.0.saturating_sub(after.max(log.after).0);
            let has = log.last.0 - log.after.0;
            (u128::from(log.bytes) * u128::from(lacks) / u128::from(has.max(1))) as u64
        };
        self.logs.iter().map(part).fold(0, u64::saturating_add)
    }

    #[must_use]
    pub fn read_after(self, after: Seq) -> LogReader {
        LogReader { logs: self, after, open: None }
    }
}

pub struct LogReader {
    logs: Logs,
    /// The last record that was returned.
    after: Seq,
    open: Option<(LogFile, Blocks)>,
}

impl LogReader {
    /// The next batch of records, or `None` if the logs do not contain it.
    ///
    /// # Errors
    /// A file cannot be read, is damaged, or was removed after a snapshot.
    pub fn next_batch(&mut self) -> Result<Option<Batch>, StoreError> {
        let after = self.after;
        let Some(log) = self.logs.logs.iter().copied().find(|log| log.after <= after && after < log.last) else {
            return Ok(None);
        };
        let batch = self.read(log);
        let batch = batch.map_err(|error| StoreError::reading(&file_name(FileKind::Log, log.serial))(error))?;
        self.after = batch.last;
        Ok(Some(batch))
    }

    fn read(&mut self, log: LogFile) -> Result<Batch, FormatError> {
        let mut blocks = match self.open.take() {
            Some((of, blocks)) if of == log => blocks,
            _ => open(&*self.logs.files, &log)?,
        };
        loop {
            let (head, unread) = blocks.head()?;
            if head.kind != Kind::Records || head.last <= self.after {
                blocks.skip(unread)?;
                continue;
            }
            let batch = head.batch(blocks.payload(unread)?).between(self.after, log.last);
            let batch = batch.filter(|batch| batch.first == self.after.next() && batch.first <= batch.last);
            let batch = batch.ok_or(blocks.damaged("records do not follow each other"))?;
            self.open = Some((log, blocks));
            return Ok(batch);
        }
    }
}

impl fmt::Debug for LogReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LogReader(after {})", self.after)
    }
}
