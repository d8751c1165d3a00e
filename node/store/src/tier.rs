//! The files of the disk tier: values are appended to one segment after the other, and segments that are mostly dead are written anew.
//!
//! Segments mean something only to the engine that names their values, so they end with its process: snapshots and the log hold all data without
//! them (docs/internals/adr/0016). A value leaves memory only after its bytes were synced, so a disk that refuses them loses nothing.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::ops::Range;
use std::sync::Arc;

use ringmaster_engine::{Engine, LaneBusy, Leaving, Locator, Segment};
use ringmaster_ring::{SLOT_COUNT, Slot};

use crate::header::{FileHeader, FileKind, HEADER_BYTES};
use crate::manifest::{file_name, serials};
use crate::segment::{self, SegmentWrite, Stored};
use crate::{FileWriter, Files, FormatError, Origin, StoreError};

/// Segments are written anew while together they are longer than so many tenths of what is live in them, and one segment.
const FILE_TENTHS_MAX: u64 = 14;
/// About how much of a segment is written anew in one step.
const STEP_BYTES: usize = 2 << 20;
/// Where values are found by their keys, one step looks at so many slots and reads so many values at most.
const STEP_SLOTS: u16 = 64;
const STEP_READS: usize = 256;
/// An error of a read may pass. The read of a value is repeated so often for it before the value counts as lost.
const REPEATS_MAX: u8 = 3;

/// Reads values. Any number of threads may do so at a time.
#[derive(Clone, Debug)]
pub struct SegmentReader {
    files: Arc<dyn Files>,
    origin: Origin,
}

/// The segments of one process.
pub struct Segments {
    reader: SegmentReader,
    segment_bytes: u32,
    /// Oldest first.
    written: Vec<Written>,
    /// The last of them, while values are appended to it.
    open: Option<Box<dyn FileWriter>>,
    next_serial: u64,
    /// The serial of the segment that is being written anew, and how far that has come.
    rewriting: Option<(u64, Progress)>,
    /// Why a live value could not be written anew, until somebody has asked.
    loss: Option<StoreError>,
    /// Why a step could not read what it was to write anew, until somebody has asked.
    read_error: Option<StoreError>,
}

/// Where the rewriting of a segment goes on.
enum Progress {
    /// At this offset. The head of each value tells where the next one begins.
    At(u32),
    /// Some bytes could not be read, so only the keys tell where live values lie.
    ByKeys(Search),
    Done,
}

/// The keys of each slot are looked at once, since that holds their lane.
#[derive(Default)]
struct Search {
    next_slot: u16,
    /// The values of earlier slots that have not been copied yet.
    waiting: VecDeque<Found>,
}

/// The slot and the hash of a key, and where its value lay. It is no [`Locator`], which would keep a dead segment from being removed.
#[derive(Clone, Copy)]
struct Found {
    owner: (Slot, u64),
    offset: u32,
    len: u32,
    repeats: u8,
}

struct Written {
    segment: Arc<Segment>,
    /// How many of its bytes are synced.
    bytes: u32,
    /// It is not written anew: its live values have been copied, as far as they can be read.
    is_done: bool,
}

impl SegmentReader {
    /// `files` is a directory that nobody else uses.
    #[must_use]
    pub fn new(files: Arc<dyn Files>, origin: Origin) -> Self {
        Self { files, origin }
    }

    /// The payload of a value, in a buffer that grows as needed.
    ///
    /// # Errors
    /// The disk fails, or has other bytes there than were written.
    pub fn read<'b>(&self, locator: &Locator, buffer: &'b mut Vec<u8>) -> Result<&'b [u8], StoreError> {
        self.read_run(&[locator], buffer)?.pop().ok_or(StoreError::OutOfOrder("a value was not read"))
    }

    /// The payloads of values that lie one behind the other in one segment, by one read of all that is between the first and the last.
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

    /// The name of the file in which a value lies.
    #[must_use]
    pub fn file_of(locator: &Locator) -> String {
        name_of(&locator.segment)
    }

    /// The payload of a value whose bytes the caller has read from that file.
    ///
    /// # Errors
    /// They are not those that were written.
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

    /// How long all segments are together.
    #[must_use]
    pub fn file_bytes(&self) -> u64 {
        self.written.iter().map(|written| u64::from(written.bytes)).sum()
    }

    /// Writes values, and then frees the memory of those that have not changed meanwhile. Returns how many these are.
    ///
    /// # Errors
    /// The disk has not taken them. They stay in memory, and the next call begins another segment.
    pub fn cool(&mut self, engine: &Engine, values: &[Leaving]) -> Result<usize, StoreError> {
        let stored =
            values.iter().map(|value| Stored { owner: Some((value.slot, value.hash)), payload: &value.payload });
        let locators = self.append(&stored.collect::<Vec<_>>())?;
        Ok(values.iter().zip(locators).map(|(value, locator)| usize::from(engine.cool(value, locator))).sum())
    }

    /// Removes the segments in which nobody names or reads a value any more.
    ///
    /// # Errors
    /// A file cannot be removed. The next call tries it again.
    pub fn remove_unused(&mut self) -> Result<(), StoreError> {
        let is_unused = |written: &Written| Arc::strong_count(&written.segment) == 1;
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

    /// Whether too much of the files is dead.
    #[must_use]
    pub fn wants_rewrite(&self) -> bool {
        self.next_to_rewrite().is_some()
    }

    /// Copies the next live values of the emptiest segment to the open one, if too much of the files is dead. Says whether it has come further.
    ///
    /// # Errors
    /// The disk does not take the copies. The values stay where they are, and the next call goes on.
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

    /// Why the rewriting could not read some bytes, if that has happened since the last call. It goes on with the live values alone, best after a
    /// pause: the error may pass, or the bytes may be those of a dead value.
    pub fn take_read_error(&mut self) -> Option<StoreError> {
        self.read_error.take()
    }

    /// Why a live value could not be written anew, if there was one since the last call. Its segment stays for as long as its key names it.
    pub fn take_loss(&mut self) -> Option<StoreError> {
        self.loss.take()
    }

    /// The segment that is to be written anew.
    fn next_to_rewrite(&self) -> Option<&Written> {
        let closed = self.written.iter().take(self.written.len().saturating_sub(self.open.is_some().into()));
        let wanted = closed.filter(|written| !written.is_done && written.bytes > 0);
        if let Some((serial, _)) = self.rewriting
            && let Some(begun) = wanted.clone().find(|written| written.segment.serial() == serial)
        {
            return Some(begun);
        }
        let sum = |of: fn(&Written) -> u64| wanted.clone().map(of).sum::<u64>();
        let allowed =
            sum(|written| written.segment.live_bytes()) * FILE_TENTHS_MAX / 10 + u64::from(self.segment_bytes);
        let emptiest =
            wanted.clone().min_by_key(|written| (written.segment.live_bytes() << 16) / u64::from(written.bytes));
        emptiest.filter(|_| sum(|written| written.bytes.into()) > allowed)
    }

    /// One step through the bytes that are left of a segment.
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
    ) -> Result<Vec<(Stored<'b>, Locator)>, StoreError> {
        let (name, salt, left) = (name_of(segment), self.reader.header(segment).salt(), (end - from) as usize);
        // A value begins with its length, and the first one may be longer than a step.
        let head = self.reader.read_bytes(&name, from, left.min(size_of::<u32>()), buffer)?;
        let Some(first) = segment::length(head).filter(|first| *first <= left) else {
            let damage = FormatError::Damaged { at: from.into(), why: "a value goes beyond the end" };
            return Err(StoreError::damaged(&name, damage));
        };
        let bytes = self.reader.read_bytes(&name, from, left.min(STEP_BYTES).max(first), buffer)?;
        let (mut rest, mut offset, mut values) = (bytes, from, Vec::new());
        while let Some((value, behind)) = segment::length(rest).and_then(|len| rest.split_at_checked(len)) {
            let stored = segment::decode(salt, offset, value).map_err(StoreError::reading(&name))?;
            let len = value.len() as u32;
            values.push((stored, Locator { segment: Arc::clone(segment), offset, len }));
            (rest, offset) = (behind, offset + len);
        }
        Ok(values)
    }

    /// One step through the keys. Each value is read by itself, so that bad bytes cost only the values that they belong to.
    fn copy_by_keys(
        &mut self,
        engine: &Engine,
        segment: &Arc<Segment>,
        search: &mut Search,
    ) -> Result<bool, StoreError> {
        let Ok(turn) = search.turn(engine, segment) else { return Ok(false) };
        let (mut buffer, mut read, mut again) = (Vec::new(), Vec::new(), Vec::new());
        for &found in &turn {
            let Found { owner: (slot, hash), offset, len, repeats } = found;
            let locator = Locator { segment: Arc::clone(segment), offset, len };
            // A value that has died since it was found is no loss.
            match engine.is_cold_at(slot, hash, &locator) {
                Ok(true) => {}
                Ok(false) => continue,
                Err(_) => return Ok(false),
            }
            match self.reader.read(&locator, &mut buffer) {
                Ok(payload) => read.push((found.owner, payload.to_vec(), locator)),
                Err(error) if error.io_kind().is_some() && repeats < REPEATS_MAX => {
                    again.push(Found { repeats: repeats + 1, ..found });
                    self.read_error = Some(error);
                }
                Err(error) => self.loss = Some(error),
            }
        }
        let values = read.iter().map(|(owner, payload, at)| (Stored { owner: Some(*owner), payload }, at.clone()));
        if !self.copy_live(engine, values.collect())? {
            return Ok(false);
        }
        search.waiting.drain(..turn.len());
        again.iter().for_each(|found| search.waiting.push_front(*found));
        Ok(again.is_empty())
    }

    /// Copies the values that are live to the open segment. False if a script holds a lane: the same values have their turn again.
    fn copy_live(&mut self, engine: &Engine, values: Vec<(Stored<'_>, Locator)>) -> Result<bool, StoreError> {
        let (mut live, mut origins) = (Vec::new(), Vec::new());
        for (stored, locator) in values {
            let Some((slot, hash)) = stored.owner else { continue };
            let Ok(is_live) = engine.is_cold_at(slot, hash, &locator) else { return Ok(false) };
            if is_live {
                live.push(stored);
                origins.push((slot, hash, locator));
            }
        }
        let mut moves = origins.into_iter().zip(self.append(&live)?);
        Ok(moves.try_for_each(|((slot, hash, from), to)| engine.relocate(slot, hash, &from, to)).is_ok())
    }

    /// Appends values and syncs them. Returns where each of them lies.
    fn append(&mut self, values: &[Stored<'_>]) -> Result<Vec<Locator>, StoreError> {
        if values.is_empty() {
            return Ok(Vec::new());
        }
        // After an error nothing more is written to that file.
        let mut file = match self.open.take() {
            Some(file) => file,
            None => self.create()?,
        };
        let Some(last) = self.written.last_mut() else { return Err(StoreError::OutOfOrder("no segment is open")) };
        let (name, header) = (name_of(&last.segment), self.reader.header(&last.segment));
        let begins = if last.bytes == 0 { header.encode() } else { Vec::new() };
        let mut write = SegmentWrite::new(header.salt(), last.bytes, begins);
        let locate = |(offset, len)| Locator { segment: Arc::clone(&last.segment), offset, len };
        let locators = values.iter().map(|value| locate(write.add(*value))).collect();
        let bytes = write.finish();
        file.write_all(&bytes).map_err(StoreError::io(&name))?;
        file.sync().map_err(StoreError::sync(&name))?;
        file.leave_cache();
        last.bytes += bytes.len() as u32;
        self.open = (last.bytes < self.segment_bytes).then_some(file);
        Ok(locators)
    }

    fn create(&mut self) -> Result<Box<dyn FileWriter>, StoreError> {
        let segment = Segment::new(self.next_serial);
        let name = name_of(&segment);
        self.next_serial += 1;
        // A call that fails may have made the file, which is then removed as any unused one.
        self.written.push(Written { segment, bytes: 0, is_done: false });
        self.reader.files.create(&name).map_err(StoreError::io(&name))
    }
}

impl Search {
    /// The first of the values that wait, after a look at further slots if they are few. They go on waiting.
    fn turn(&mut self, engine: &Engine, segment: &Segment) -> Result<Vec<Found>, LaneBusy> {
        for slot in (self.next_slot..SLOT_COUNT.min(self.next_slot + STEP_SLOTS)).filter_map(Slot::new) {
            if self.waiting.len() >= STEP_READS {
                break;
            }
            let mut of_slot = engine.cold_in(slot, segment)?;
            of_slot.sort_unstable_by_key(|(_, locator)| locator.offset);
            let found =
                |(hash, at): (u64, Locator)| Found { owner: (slot, hash), offset: at.offset, len: at.len, repeats: 0 };
            self.waiting.extend(of_slot.into_iter().map(found));
            self.next_slot += 1;
        }
        let mut bytes = 0;
        let fits = |found: &Found| {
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
