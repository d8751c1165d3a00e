//! The files (*segments*) of the disk tier. Values are appended to one segment at a time. A value is *live* while a key
//! still references it, and *dead* afterwards. Mostly dead segments are compacted by rewriting their live values.
//!
//! Only the engine in memory knows which key each value belongs to, so segments are valid only while its process runs.
//! Snapshots and the log hold all data without them (docs/internals/adr/0016). A value leaves memory only after it is
//! synced, so a failed write loses nothing.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::ops::Range;
use std::sync::Arc;

use ringmaster_engine::{Engine, LaneBusy, Locator, OutgoingValue, Segment};
use ringmaster_ring::{SLOT_COUNT, Slot};

use crate::header::{FileHeader, FileKind, HEADER_BYTES};
use crate::manifest::{file_name, serials};
use crate::segment::{self, SegmentEntry, SegmentWrite};
use crate::{FileWriter, Files, FormatError, Origin, StoreError};

/// Segment files are compacted while their total size exceeds `live bytes * FILE_TENTHS_MAX / 10` plus the size of one
/// segment.
const FILE_TENTHS_MAX: u64 = 14;
/// Roughly how many bytes of a segment are rewritten in one step.
const STEP_BYTES: usize = 2 << 20;
/// When values are located through their keys, one step scans at most this many slots and reads at most `STEP_READS`
/// values.
const STEP_SLOTS: u16 = 64;
const STEP_READS: usize = 256;
/// A read error may be transient, so a value's read is retried this many times before the value counts as lost.
const RETRIES_MAX: u8 = 3;

/// Reads values from segments. Any number of threads may use it concurrently.
#[derive(Clone, Debug)]
pub struct SegmentReader {
    files: Arc<dyn Files>,
    origin: Origin,
}

/// The disk tier's files (segments) that this process has written.
pub struct Segments {
    reader: SegmentReader,
    segment_bytes: u32,
    /// Oldest first.
    written: Vec<SegmentFile>,
    /// The last segment's file, while values are appended to it.
    open: Option<Box<dyn FileWriter>>,
    next_serial: u64,
    /// The serial number of the segment that is being rewritten, and the progress of the rewrite.
    rewriting: Option<(u64, Progress)>,
    /// Why a live value could not be rewritten. Cleared by [`Segments::take_loss`].
    loss: Option<StoreError>,
    /// Why a rewrite step could not read its input. Cleared by [`Segments::take_read_error`].
    read_error: Option<StoreError>,
}

/// Where the rewrite of a segment continues.
enum Progress {
    /// At this offset. Each value's head gives the offset of the next value.
    At(u32),
    /// Some bytes were unreadable, so live values have to be located through their keys.
    ByKeys(Search),
    Done,
}

/// A search for a segment's live values by key. Each slot is scanned only once, because scanning holds its lane.
#[derive(Default)]
struct Search {
    next_slot: u16,
    /// The values of earlier slots that have not been copied yet.
    waiting: VecDeque<LiveValue>,
}

/// A key's slot and hash, and the position of its value. Not a [`Locator`], which would keep a dead segment from being
/// removed.
#[derive(Clone, Copy)]
struct LiveValue {
    owner: (Slot, u64),
    offset: u32,
    len: u32,
    retries: u8,
}

struct SegmentFile {
    segment: Arc<Segment>,
    /// How many of the segment's bytes are synced.
    bytes: u32,
    /// The segment needs no more rewriting: all its readable live values have been copied.
    is_done: bool,
}

impl SegmentReader {
    /// `files` must be a directory that nothing else uses.
    #[must_use]
    pub fn new(files: Arc<dyn Files>, origin: Origin) -> Self {
        Self { files, origin }
    }

    /// Reads a value's payload into `buffer`, which grows as needed.
    ///
    /// # Errors
    /// The read fails, or returns different bytes than were written.
    pub fn read<'b>(&self, locator: &Locator, buffer: &'b mut Vec<u8>) -> Result<&'b [u8], StoreError> {
        self.read_run(&[locator], buffer)?.pop().ok_or(StoreError::OutOfOrder("a value was not read"))
    }

    /// Reads the payloads of values in one segment, in ascending order of offset, with a single read from the first to
    /// the last.
    ///
    /// # Errors
    /// As [`read`](Self::read), for any of them.
    pub fn read_run<'b>(&self, run: &[&Locator], buffer: &'b mut Vec<u8>) -> Result<Vec<&'b [u8]>, StoreError> {
        let Some((first, last)) = run.first().zip(run.last()) else { return Ok(Vec::new()) };
        let len = (last.offset + last.len).saturating_sub(first.offset);
        let bytes = self.read_bytes(&Self::file_of(first), first.offset, len as usize, buffer)?;
        let payload = |locator: &&Locator| {
            let Locator { segment, offset, len } = locator;
            let at = offset.checked_sub(first.offset).filter(|_| segment.serial() == first.segment.serial());
            let value = at.and_then(|at| bytes.get(at as usize..)?.get(..*len as usize));
            let value = value.ok_or(StoreError::OutOfOrder("values that are read at once do not follow each other"))?;
            self.payload(locator, value)
        };
        run.iter().map(payload).collect()
    }

    /// The name of the file that contains a value.
    #[must_use]
    pub fn file_of(locator: &Locator) -> String {
        name_of(&locator.segment)
    }

    /// Verifies a value that the caller has read from that file, and returns its payload.
    ///
    /// # Errors
    /// The bytes differ from those that were written.
    pub fn payload<'b>(&self, locator: &Locator, bytes: &'b [u8]) -> Result<&'b [u8], StoreError> {
        let stored = segment::decode(self.header(&locator.segment).salt(), locator.offset, bytes);
        Ok(stored.map_err(|error| StoreError::reading(&Self::file_of(locator))(error))?.payload)
    }

    fn read_bytes<'b>(
        &self,
        name: &str,
        offset: u32,
        len: usize,
        buffer: &'b mut Vec<u8>,
    ) -> Result<&'b [u8], StoreError> {
        self.files.read_at(name, offset.into(), len, buffer).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => StoreError::damaged(name, "it ends early"),
            _ => StoreError::reading(name)(error.into()),
        })
    }

    fn header(&self, segment: &Segment) -> FileHeader {
        FileHeader { kind: FileKind::Segment, origin: self.origin, serial: segment.serial() }
    }
}

impl Segments {
    /// Removes the segments of earlier processes. A segment is closed once it has `segment_bytes`.
    ///
    /// # Errors
    /// The directory cannot be read or changed.
    pub fn begin(reader: SegmentReader, segment_bytes: u32) -> Result<Self, StoreError> {
        for serial in serials(&*reader.files, FileKind::Segment)? {
            let name = file_name(FileKind::Segment, serial);
            reader.files.remove(&name).map_err(StoreError::io(&name))?;
        }
        Ok(Self {
            reader,
            segment_bytes,
            written: Vec::new(),
            open: None,
            next_serial: 1,
            rewriting: None,
            loss: None,
            read_error: None,
        })
    }

    /// The total size of all segments.
    #[must_use]
    pub fn file_bytes(&self) -> u64 {
        self.written.iter().map(|written| u64::from(written.bytes)).sum()
    }

    /// Writes values to disk, then frees the memory of those that have not changed meanwhile. Returns how many were
    /// freed.
    ///
    /// # Errors
    /// The write failed. The values stay in memory, and the next call starts a new segment.
    pub fn make_cold(&mut self, engine: &Engine, values: &[OutgoingValue]) -> Result<usize, StoreError> {
        let stored =
            values.iter().map(|value| SegmentEntry { owner: Some((value.slot, value.hash)), payload: &value.payload });
        let locators = self.append(&stored.collect::<Vec<_>>())?;
        Ok(values
            .iter()
            .zip(locators)
            .map(|(value, locator)| usize::from(engine.lanes.make_cold(value, locator)))
            .sum())
    }

    /// Removes the segments that no key or reader references any more.
    ///
    /// # Errors
    /// A file cannot be removed. The next call retries it.
    pub fn remove_unused(&mut self) -> Result<(), StoreError> {
        let is_unused = |written: &SegmentFile| Arc::strong_count(&written.segment) == 1;
        while let Some((at, unused)) = self.written.iter().enumerate().find(|(_, written)| is_unused(written)) {
            if at + 1 == self.written.len() {
                self.open = None;
            }
            let name = name_of(&unused.segment);
            match self.reader.files.remove(&name) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(StoreError::io(&name)(error)),
                Ok(()) | Err(_) => drop(self.written.remove(at)),
            }
        }
        Ok(())
    }

    /// Whether the segments contain enough dead bytes to need a rewrite.
    #[must_use]
    pub fn wants_rewrite(&self) -> bool {
        self.next_to_rewrite().is_some()
    }

    /// If a rewrite is needed, copies the next live values of the emptiest segment to the open one. Returns whether it
    /// made progress.
    ///
    /// # Errors
    /// Writing the copies failed. The values stay where they are, and the next call retries.
    pub fn rewrite_some(&mut self, engine: &Engine) -> Result<bool, StoreError> {
        let Some((segment, end)) = self.next_to_rewrite().map(|of| (Arc::clone(&of.segment), of.bytes)) else {
            return Ok(false);
        };
        let begun = self.rewriting.take().filter(|(serial, _)| *serial == segment.serial());
        let mut progress = begun.map_or(Progress::At(HEADER_BYTES as u32), |(_, progress)| progress);
        let copied = match progress {
            Progress::At(from) => self.copy_in_order(engine, &segment, from..end, &mut progress),
            Progress::ByKeys(ref mut search) => self.copy_by_keys(engine, &segment, search),
            Progress::Done => Ok(true),
        };
        let is_done = match &progress {
            Progress::At(_) => false,
            Progress::ByKeys(search) => search.next_slot == SLOT_COUNT && search.waiting.is_empty(),
            Progress::Done => true,
        };
        if let Some(written) = self.written.iter_mut().find(|written| written.segment.serial() == segment.serial()) {
            written.is_done = is_done;
        }
        self.rewriting = Some((segment.serial(), progress));
        copied
    }

    /// The rewrite's read error since the last call, if any. The rewrite continues by reading only live values,
    /// preferably after a pause: the error may be transient, or the bad bytes may belong to a dead value.
    pub fn take_read_error(&mut self) -> Option<StoreError> {
        self.read_error.take()
    }

    /// The error, if a live value could not be rewritten since the last call. The value's segment stays for as long as
    /// its key references it.
    pub fn take_loss(&mut self) -> Option<StoreError> {
        self.loss.take()
    }

    /// The segment to rewrite next.
    fn next_to_rewrite(&self) -> Option<&SegmentFile> {
        let closed = self.written.iter().take(self.written.len().saturating_sub(self.open.is_some().into()));
        let candidates = closed.filter(|written| !written.is_done && written.bytes > 0);
        if let Some((serial, _)) = self.rewriting
            && let Some(begun) = candidates.clone().find(|written| written.segment.serial() == serial)
        {
            return Some(begun);
        }
        let sum = |of: fn(&SegmentFile) -> u64| candidates.clone().map(of).sum::<u64>();
        let allowed =
            sum(|written| written.segment.live_bytes()) * FILE_TENTHS_MAX / 10 + u64::from(self.segment_bytes);
        let emptiest =
            candidates.clone().min_by_key(|written| (written.segment.live_bytes() << 16) / u64::from(written.bytes));
        emptiest.filter(|_| sum(|written| written.bytes.into()) > allowed)
    }

    /// One rewrite step that reads the segment's remaining bytes sequentially.
    fn copy_in_order(
        &mut self,
        engine: &Engine,
        segment: &Arc<Segment>,
        Range { start: from, end }: Range<u32>,
        progress: &mut Progress,
    ) -> Result<bool, StoreError> {
        let mut buffer = Vec::new();
        let values = match self.read_in_order(segment, from..end, &mut buffer) {
            Ok(values) => values,
            Err(error) => {
                (*progress, self.read_error) = (Progress::ByKeys(Search::default()), Some(error));
                return Ok(false);
            }
        };
        let offset = values.last().map_or(from, |(_, last)| last.offset + last.len);
        let is_copied = self.copy_live(engine, values)?;
        if is_copied {
            *progress = if offset < end { Progress::At(offset) } else { Progress::Done };
        }
        Ok(is_copied)
    }

    /// The first values in these bytes of a segment, live or dead.
    fn read_in_order<'b>(
        &self,
        segment: &Arc<Segment>,
        Range { start: from, end }: Range<u32>,
        buffer: &'b mut Vec<u8>,
    ) -> Result<Vec<(SegmentEntry<'b>, Locator)>, StoreError> {
        let name = name_of(segment);
        let salt = self.reader.header(segment).salt();
        let left = (end - from) as usize;
        // A value begins with its length, and the first one may be longer than a step.
        let head = self.reader.read_bytes(&name, from, left.min(size_of::<u32>()), buffer)?;
        let Some(first) = segment::length(head).filter(|first| *first <= left) else {
            let damage = FormatError::Damaged { at: from.into(), why: "a value goes beyond the end" };
            return Err(StoreError::damaged(&name, damage));
        };
        let bytes = self.reader.read_bytes(&name, from, left.min(STEP_BYTES).max(first), buffer)?;
        let mut rest = bytes;
        let mut offset = from;
        let mut values = Vec::new();
        while let Some((value, behind)) = segment::length(rest).and_then(|len| rest.split_at_checked(len)) {
            let stored = segment::decode(salt, offset, value).map_err(StoreError::reading(&name))?;
            let len = value.len() as u32;
            values.push((stored, Locator { segment: Arc::clone(segment), offset, len }));
            (rest, offset) = (behind, offset + len);
        }
        Ok(values)
    }

    /// One rewrite step that locates values through their keys. Each value is read separately, so that bad bytes affect
    /// only the values that contain them.
    fn copy_by_keys(
        &mut self,
        engine: &Engine,
        segment: &Arc<Segment>,
        search: &mut Search,
    ) -> Result<bool, StoreError> {
        let Ok(batch) = search.next_batch(engine, segment) else { return Ok(false) };
        let mut buffer = Vec::new();
        let mut read = Vec::new();
        let mut again = Vec::new();
        for &found in &batch {
            let LiveValue { owner: (slot, hash), offset, len, retries } = found;
            let locator = Locator { segment: Arc::clone(segment), offset, len };
            // A value that has become dead since it was found does not count as lost.
            match engine.lanes.is_cold_at(slot, hash, &locator) {
                Ok(true) => {}
                Ok(false) => continue,
                Err(_) => return Ok(false),
            }
            match self.reader.read(&locator, &mut buffer) {
                Ok(payload) => read.push((found.owner, payload.to_vec(), locator)),
                Err(error) if error.io_kind().is_some() && retries < RETRIES_MAX => {
                    again.push(LiveValue { retries: retries + 1, ..found });
                    self.read_error = Some(error);
                }
                Err(error) => self.loss = Some(error),
            }
        }
        let values =
            read.iter().map(|(owner, payload, at)| (SegmentEntry { owner: Some(*owner), payload }, at.clone()));
        if !self.copy_live(engine, values.collect())? {
            return Ok(false);
        }
        search.waiting.drain(..batch.len());
        again.iter().for_each(|found| search.waiting.push_front(*found));
        Ok(again.is_empty())
    }

    /// Copies the live values to the open segment. Returns `false` if a script holds a lane, in which case the same
    /// values are retried.
    fn copy_live(&mut self, engine: &Engine, values: Vec<(SegmentEntry<'_>, Locator)>) -> Result<bool, StoreError> {
        let mut live = Vec::new();
        let mut origins = Vec::new();
        for (stored, locator) in values {
            let Some((slot, hash)) = stored.owner else { continue };
            let Ok(is_live) = engine.lanes.is_cold_at(slot, hash, &locator) else { return Ok(false) };
            if is_live {
                live.push(stored);
                origins.push((slot, hash, locator));
            }
        }
        let mut moves = origins.into_iter().zip(self.append(&live)?);
        Ok(moves.try_for_each(|((slot, hash, from), to)| engine.lanes.relocate(slot, hash, &from, to)).is_ok())
    }

    /// Appends values and syncs them. Returns the location of each.
    fn append(&mut self, values: &[SegmentEntry<'_>]) -> Result<Vec<Locator>, StoreError> {
        if values.is_empty() {
            return Ok(Vec::new());
        }
        // After an error nothing more is written to that file.
        let mut file = match self.open.take() {
            Some(file) => file,
            None => self.create()?,
        };
        let Some(last) = self.written.last_mut() else { return Err(StoreError::OutOfOrder("no segment is open")) };
        let name = name_of(&last.segment);
        let header = self.reader.header(&last.segment);
        let begins = if last.bytes == 0 { header.encode() } else { Vec::new() };
        let mut write = SegmentWrite::new(header.salt(), last.bytes, begins);
        let locate = |(offset, len)| Locator { segment: Arc::clone(&last.segment), offset, len };
        let locators = values.iter().map(|value| locate(write.add(*value))).collect();
        let bytes = write.finish();
        file.write_all(&bytes).map_err(StoreError::io(&name))?;
        file.sync().map_err(StoreError::sync(&name))?;
        file.drop_cache();
        last.bytes += bytes.len() as u32;
        self.open = (last.bytes < self.segment_bytes).then_some(file);
        Ok(locators)
    }

    fn create(&mut self) -> Result<Box<dyn FileWriter>, StoreError> {
        let segment = Segment::new(self.next_serial);
        let name = name_of(&segment);
        self.next_serial += 1;
        // A failed call may still have created the file, which is then removed like any unused segment.
        self.written.push(SegmentFile { segment, bytes: 0, is_done: false });
        self.reader.files.create(&name).map_err(StoreError::io(&name))
    }
}

impl Search {
    /// Returns the first waiting values without dequeuing them. If few are waiting, it scans more slots first.
    fn next_batch(&mut self, engine: &Engine, segment: &Segment) -> Result<Vec<LiveValue>, LaneBusy> {
        for slot in (self.next_slot..SLOT_COUNT.min(self.next_slot + STEP_SLOTS)).filter_map(Slot::new) {
            if self.waiting.len() >= STEP_READS {
                break;
            }
            let mut of_slot = engine.lanes.cold_in(slot, segment)?;
            of_slot.sort_unstable_by_key(|(_, locator)| locator.offset);
            let found = |(hash, at): (u64, Locator)| LiveValue {
                owner: (slot, hash),
                offset: at.offset,
                len: at.len,
                retries: 0,
            };
            self.waiting.extend(of_slot.into_iter().map(found));
            self.next_slot += 1;
        }
        let mut bytes = 0;
        let fits = |found: &LiveValue| {
            let has_room = bytes < STEP_BYTES;
            bytes += found.len as usize;
            has_room
        };
        Ok(self.waiting.iter().copied().take(STEP_READS).take_while(fits).collect())
    }
}

fn name_of(segment: &Segment) -> String {
    file_name(FileKind::Segment, segment.serial())
}
