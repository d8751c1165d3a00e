//! The files of the disk tier: values are appended to one segment after the other, and segments that are mostly dead are written anew.
//!
//! Segments mean something only to the engine that names their values, so they end with its process: snapshots and the log hold all data without
//! them (docs/adr/0016). A value leaves memory only after its bytes were synced, so a disk that refuses them loses nothing.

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
/// An error of a read may pass. So many steps in one segment are repeated for it before a value counts as lost.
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
}

/// Where the rewriting of a segment goes on.
#[derive(Clone, Copy)]
enum Progress {
    /// At this offset. The head of each value tells where the next one begins.
    At(u32),
    /// Some bytes could not be read, so only the keys tell where live values lie.
    ByKeys(Search),
    Done,
}

/// The values of earlier slots have had their turn, and so have those of this slot before the offset.
#[derive(Clone, Copy, Default)]
struct Search {
    slot: u16,
    offset: u32,
    repeats: u8,
}

/// The slot and the hash of a key, and where its value lies.
type Found = ((Slot, u64), Locator);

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
        let (name, salt) = (name_of(&first.segment), self.header(&first.segment).salt());
        let len = (last.offset + last.len).saturating_sub(first.offset);
        let bytes = self.read_bytes(&name, first.offset, len as usize, buffer)?;
        let payload = |locator: &&Locator| {
            let Locator { segment, offset, len } = locator;
            let at = offset.checked_sub(first.offset).filter(|_| segment.serial() == first.segment.serial());
            let value = at.and_then(|at| bytes.get(at as usize..)?.get(..*len as usize));
            let value = value.ok_or(StoreError::OutOfOrder("values that are read at once do not follow each other"))?;
            Ok(segment::decode(salt, *offset, value).map_err(StoreError::reading(&name))?.payload)
        };
        run.iter().map(payload).collect()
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
        Ok(Self { reader, segment_bytes, written: Vec::new(), open: None, next_serial: 1, rewriting: None, loss: None })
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
    /// The disk fails, or has other bytes than were written. The values stay where they are, and the next call goes on: after an error of a read,
    /// with the live values alone. [`take_loss`](Self::take_loss) tells of those that cannot be read.
    pub fn rewrite_some(&mut self, engine: &Engine) -> Result<bool, StoreError> {
        let Some((segment, mut progress, end)) =
            self.next_to_rewrite().map(|(of, progress)| (Arc::clone(&of.segment), progress, of.bytes))
        else {
            return Ok(false);
        };
        let copied = match progress {
            Progress::At(from) => self.copy_in_order(engine, &segment, from..end, &mut progress),
            Progress::ByKeys(search) => self.copy_by_keys(engine, &segment, search, &mut progress),
            Progress::Done => Ok(true),
        };
        self.rewriting = Some((segment.serial(), progress));
        if let Some(written) = self.written.iter_mut().find(|written| written.segment.serial() == segment.serial()) {
            written.is_done = matches!(progress, Progress::Done);
        }
        copied
    }

    /// Why a live value could not be written anew, if there was one since the last call. Its segment stays for as long as its key names it.
    pub fn take_loss(&mut self) -> Option<StoreError> {
        self.loss.take()
    }

    /// The segment that is to be written anew, and from where on.
    fn next_to_rewrite(&self) -> Option<(&Written, Progress)> {
        let closed = self.written.iter().take(self.written.len().saturating_sub(self.open.is_some().into()));
        let wanted = closed.filter(|written| !written.is_done && written.bytes > 0);
        if let Some((serial, from)) = self.rewriting
            && let Some(begun) = wanted.clone().find(|written| written.segment.serial() == serial)
        {
            return Some((begun, from));
        }
        let sum = |of: fn(&Written) -> u64| wanted.clone().map(of).sum::<u64>();
        let allowed =
            sum(|written| written.segment.live_bytes()) * FILE_TENTHS_MAX / 10 + u64::from(self.segment_bytes);
        let emptiest =
            wanted.clone().min_by_key(|written| (written.segment.live_bytes() << 16) / u64::from(written.bytes));
        emptiest
            .filter(|_| sum(|written| written.bytes.into()) > allowed)
            .map(|written| (written, Progress::At(HEADER_BYTES as u32)))
    }

    /// One step through the bytes that are left of a segment.
    fn copy_in_order(
        &mut self,
        engine: &Engine,
        segment: &Arc<Segment>,
        Range { start: from, end }: Range<u32>,
        progress: &mut Progress,
    ) -> Result<bool, StoreError> {
        // This holds if the function ends early, which only an error of a read makes it do.
        *progress = Progress::ByKeys(Search::default());
        let (name, salt, left) = (name_of(segment), self.reader.header(segment).salt(), (end - from) as usize);
        let mut buffer = Vec::new();
        let mut bytes = self.reader.read_bytes(&name, from, left.min(STEP_BYTES), &mut buffer)?;
        let Some(first) = segment::length(bytes).filter(|first| *first <= left) else {
            let damage = FormatError::Damaged { at: from.into(), why: "a value goes beyond the end" };
            return Err(StoreError::damaged(&name, damage));
        };
        if first > bytes.len() {
            bytes = self.reader.read_bytes(&name, from, first, &mut buffer)?;
        }
        let (mut rest, mut offset, mut values) = (bytes, from, Vec::new());
        while let Some((value, behind)) = segment::length(rest).and_then(|len| rest.split_at_checked(len)) {
            let stored = segment::decode(salt, offset, value).map_err(StoreError::reading(&name))?;
            let len = value.len() as u32;
            values.push((stored, Locator { segment: Arc::clone(segment), offset, len }));
            (rest, offset) = (behind, offset + len);
        }
        let copied = self.copy_live(engine, values);
        *progress = match copied {
            Ok(true) if offset < end => Progress::At(offset),
            Ok(true) => Progress::Done,
            Ok(false) | Err(_) => Progress::At(from),
        };
        copied
    }

    /// One step through the keys. Each value is read by itself, so that bad bytes cost only the values that they belong to.
    fn copy_by_keys(
        &mut self,
        engine: &Engine,
        segment: &Segment,
        search: Search,
        progress: &mut Progress,
    ) -> Result<bool, StoreError> {
        let Ok((found, next)) = search.step(engine, segment) else { return Ok(false) };
        let (mut buffer, mut read, mut failure) = (Vec::new(), Vec::new(), None);
        for (owner, locator) in found {
            match self.reader.read(&locator, &mut buffer) {
                Ok(payload) => read.push((owner, payload.to_vec(), locator)),
                Err(error) if error.io_kind().is_some() && search.repeats < REPEATS_MAX => failure = Some(error),
                Err(error) => self.loss = Some(error),
            }
        }
        let values = read.iter().map(|(owner, payload, at)| (Stored { owner: Some(*owner), payload }, at.clone()));
        let is_copied = self.copy_live(engine, values.collect())?;
        if let Some(error) = failure {
            *progress = Progress::ByKeys(Search { repeats: search.repeats + 1, ..search });
            return Err(error);
        }
        if is_copied {
            *progress = if next.slot < SLOT_COUNT { Progress::ByKeys(next) } else { Progress::Done };
        }
        Ok(is_copied)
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
    /// The values of the segment whose turn it is, and the search that finds those after them.
    fn step(self, engine: &Engine, segment: &Segment) -> Result<(Vec<Found>, Self), LaneBusy> {
        let (mut found, mut bytes, end) = (Vec::new(), 0, SLOT_COUNT.min(self.slot + STEP_SLOTS));
        for slot in (self.slot..end).filter_map(Slot::new) {
            let mut of_slot = engine.cold_in(slot, segment)?;
            of_slot.retain(|(_, locator)| (slot.number(), locator.offset) >= (self.slot, self.offset));
            of_slot.sort_unstable_by_key(|(_, locator)| locator.offset);
            for (hash, locator) in of_slot {
                if bytes >= STEP_BYTES || found.len() >= STEP_READS {
                    return Ok((found, Self { slot: slot.number(), offset: locator.offset, ..self }));
                }
                bytes += locator.len as usize;
                found.push(((slot, hash), locator));
            }
        }
        Ok((found, Self { slot: end, offset: 0, ..self }))
    }
}

fn name_of(segment: &Segment) -> String {
    file_name(FileKind::Segment, segment.serial())
}
