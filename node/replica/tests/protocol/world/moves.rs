//! Simulated slot migration: what the source shard sends, and what the target shard writes to its log.

use std::collections::VecDeque;

use ringmaster_replica::*;
use ringmaster_ring::*;

use super::data::{Entry, ImportState, Op, Payload, Region, ScanData, Shares, regions_in, slots_of};
use super::{Connection, MS, Packet, World};
use crate::protocol::ledger::Writes;

/// A message from the source shard on a slot migration stream.
#[derive(Clone, Debug)]
pub enum MoveFrame {
    Accepted { start: MoveStart },
    Refused,
    Scan { scanned: Box<ScanData>, end: Position },
    Log { ops: Vec<Op>, end: Position },
    Released { epoch: ShardEpoch, version: Version, last: Position },
}

/// The source shard's end of a slot migration stream.
#[derive(Clone, Debug)]
pub(super) struct ExportStream {
    pub(super) stream: StreamId,
    pub(super) to: Holder,
    region: Region,
    needs_scan: bool,
    next: u64,
    release: Option<(ShardEpoch, Version, Position)>,
}

/// The target shard's end of a slot migration stream.
#[derive(Clone, Debug)]
pub(super) struct ImportStream {
    pub(super) stream: StreamId,
    source: usize,
    region: Region,
    begun: RingEpoch,
    /// The epoch in which the import may write.
    epoch: ShardEpoch,
    to_begin: bool,
    may_write: bool,
    frames: VecDeque<MoveFrame>,
}

impl World {
    /// The position of a member's record.
    fn position_at(&self, index: usize, seq: u64) -> Position {
        let entry = seq.checked_sub(1).and_then(|before| self.nodes[index].log.get(before as usize));
        entry.map_or(Position::default(), |entry| Position { epoch: entry.epoch, seq: Seq(seq) })
    }

    /// Writes a record as primary.
    pub(super) fn append(&mut self, index: usize, op: Op) -> Seq {
        let node = &mut self.nodes[index];
        node.data.apply(&op);
        node.log.push(Entry { epoch: node.log_epoch, op });
        let end = Seq(node.log.len() as u64);
        let delay = self.rng.below(3) * 50_000;
        self.local(index, delay, Packet::LogEnd);
        self.local(index, delay, Packet::Pump);
        end
    }

    /// Whether a task started in `epoch` may write. It may have been suspended while the member was deposed and
    /// promoted again.
    fn permits(&self, index: usize, epoch: ShardEpoch) -> bool {
        let node = &self.nodes[index];
        let admission = node.gate.may_execute(Access::Write, self.clock(index));
        admission == Admission::Yes && node.replica.gate_state().epoch == epoch
    }

    pub(super) fn on_move_output(&mut self, index: usize, output: Output) {
        let boot = self.nodes[index].boot;
        match output {
            Output::Slots(shares) => {
                self.nodes[index].shares = Some(Shares::of(&shares));
                if !Rule::EmptyByLog.holds() {
                    self.empty_by_own_view(index);
                }
            }
            Output::Freeze => {
                let delay = self.rng.below(1_000) * 1_000;
                self.local(index, delay, Packet::Frozen);
            }
            Output::OpenMove { stream, to, slots, start } => {
                let (needs_scan, next) = match start {
                    MoveStart::After(at) => (false, at.seq.0 + 1),
                    MoveStart::Walk => (true, 0),
                };
                let region = regions_in(&[slots])[0];
                self.nodes[index].exports.retain(|export| export.region != region);
                self.nodes[index].exports.push(ExportStream { stream, to, region, needs_scan, next, release: None });
                self.send_move_frame(index, to, stream, MoveFrame::Accepted { start });
                self.local(index, 100_000, Packet::Pump);
            }
            Output::RefuseMove { stream, to } => self.send_move_frame(index, to, stream, MoveFrame::Refused),
            Output::CloseMove { stream, to } => {
                self.nodes[index].exports.retain(|export| (export.stream, export.to) != (stream, to));
                self.send_move_frame(index, to, stream, MoveFrame::Refused);
            }
            Output::ReleaseMove { stream, to, slots: _, epoch, version, last } => {
                let mut streams = self.nodes[index].exports.iter_mut();
                if let Some(export) = streams.find(|export| (export.stream, export.to) == (stream, to)) {
                    export.release = Some((epoch, version, last));
                }
                self.pump_moves(index);
            }
            Output::Import { stream, slots, begun, from, source, epoch } => {
                let region = regions_in(&[slots])[0];
                let own = self.nodes[index].replica.gate_state().epoch;
                let note = self.nodes[index].data.imports[region].filter(|note| note.begun == begun);
                let unlogged =
                    self.unlogged_imports.get(&(region, begun)).copied().filter(|_| !Rule::ImportInLog.holds());
                let at = unlogged.or(note.and_then(|note| note.position));
                let source = source.member.0 as usize;
                self.nodes[index].imports.push(ImportStream {
                    stream,
                    source,
                    region,
                    begun,
                    epoch: own,
                    to_begin: false,
                    may_write: false,
                    frames: VecDeque::new(),
                });
                self.connections.insert((index, boot, stream), Connection { alive: true, last_at: [0; 2] });
                let to = self.nodes[index].shard.unwrap();
                let packet = Packet::MoveAsk { stream, boot, to, slots, begun, epoch, at };
                self.log_trace(|| format!("      {index} asks {source} for slots of {from} after {at:?}"));
                self.send_on_stream(index, source, (index, boot), stream, packet);
            }
            Output::StopImport { stream } => self.hang_up(index, stream),
            Output::BeginImport { stream } => {
                let mut streams = self.nodes[index].imports.iter_mut();
                if let Some(import) = streams.find(|import| import.stream == stream) {
                    import.to_begin = true;
                }
                self.apply_imports(index);
            }
            Output::Empty { slots, ring } => {
                let regions = regions_in(&slots);
                let epoch = self.nodes[index].replica.gate_state().epoch;
                let delay = self.rng.below(5) * MS;
                self.local(index, delay, Packet::Empty { regions, ring, epoch });
            }
            other => panic!("this is of no move: {other:?}"),
        }
    }

    fn hang_up(&mut self, index: usize, stream: StreamId) {
        let boot = self.nodes[index].boot;
        let Some(at) = self.nodes[index].imports.iter().position(|import| import.stream == stream) else { return };
        let import = self.nodes[index].imports.remove(at);
        self.send_on_stream(index, import.source, (index, boot), stream, Packet::ReplicaLost { stream, boot });
        self.connections.remove(&(index, boot, stream));
    }

    fn send_move_frame(&mut self, from: usize, to: Holder, stream: StreamId, what: MoveFrame) {
        let target = to.member.0 as usize;
        self.send_on_stream(from, target, (target, to.boot), stream, Packet::MoveStream { stream, what });
    }

    /// Sends each migration's target the data that it lacks.
    pub(super) fn pump_moves(&mut self, index: usize) {
        for at in 0..self.nodes[index].exports.len() {
            loop {
                let end = self.nodes[index].log.len() as u64;
                let log_end = self.position_at(index, end);
                let node = &mut self.nodes[index];
                let export = &mut node.exports[at];
                let to = export.to;
                let stream = export.stream;
                let region = export.region;
                let what = if export.needs_scan {
                    (export.needs_scan, export.next) = (false, end + 1);
                    let set = node.data.set.intersection(&Writes::of(region));
                    let keys = node.data.keys.intersection(&Writes::of(region));
                    MoveFrame::Scan { scanned: Box::new(ScanData { set, keys }), end: log_end }
                } else if export.next <= end {
                    let first = export.next as usize - 1;
                    let entries = &node.log[first..(first + 4).min(end as usize)];
                    let of_region = |op: &&Op| matches!(op, Op::Write { id, .. } if Writes::of(region).has(*id));
                    let ops = entries.iter().map(|entry| &entry.op).filter(of_region).cloned().collect();
                    export.next += entries.len() as u64;
                    let last = export.next - 1;
                    MoveFrame::Log { ops, end: self.position_at(index, last) }
                } else if let Some((epoch, version, last)) = export.release.take() {
                    MoveFrame::Released { epoch, version, last }
                } else {
                    break;
                };
                self.send_move_frame(index, to, stream, what);
            }
        }
    }

    pub(super) fn on_move_frame(&mut self, index: usize, stream: StreamId, what: MoveFrame) {
        let Some(at) = self.nodes[index].imports.iter().position(|import| import.stream == stream) else { return };
        match what {
            MoveFrame::Accepted { start } => {
                self.input(index, Input::ImportAccepted { stream, start });
                if let MoveStart::After(position) = start {
                    let own = Seq(self.nodes[index].log.len() as u64);
                    if let Some(import) = self.nodes[index].imports.iter_mut().find(|import| import.stream == stream) {
                        import.may_write = true;
                    }
                    self.input(index, Input::Imported { stream, position, is_whole: true, own });
                    self.report_progress(index, stream, position);
                }
            }
            MoveFrame::Refused => {
                self.nodes[index].imports.remove(at);
                self.input(index, Input::ImportLost { stream });
            }
            what => {
                self.nodes[index].imports[at].frames.push_back(what);
                self.apply_imports(index);
            }
        }
    }

    /// Writes the data received on migration streams to the log, as far as the gate permits.
    pub(super) fn apply_imports(&mut self, index: usize) {
        for stream in self.nodes[index].imports.iter().map(|import| import.stream).collect::<Vec<_>>() {
            while self.apply_import_frame(index, stream) {}
        }
    }

    fn apply_import_frame(&mut self, index: usize, stream: StreamId) -> bool {
        let ring = self.nodes[index].shares.as_ref().map_or(RingEpoch(0), |shares| shares.ring);
        let Some(at) = self.nodes[index].imports.iter().position(|import| import.stream == stream) else {
            return false;
        };
        if !self.permits(index, self.nodes[index].imports[at].epoch) {
            return false;
        }
        let node = &mut self.nodes[index];
        let import = &mut node.imports[at];
        let region = import.region;
        let begun = import.begun;
        let note = |position| ImportState { region, begun, position, ring };
        if std::mem::take(&mut import.to_begin) {
            import.may_write = true;
            self.append(index, Op::Import { note: note(None), payload: Payload::Nothing });
            return true;
        }
        let is_parked = node.shares.as_ref().is_some_and(|shares| shares.parked[region]);
        if !import.may_write || (is_parked && Rule::ImportStandsWhileTaking.holds()) {
            return false;
        }
        let (payload, position) = match import.frames.pop_front() {
            None => return false,
            Some(MoveFrame::Scan { scanned, end }) => (Payload::Scan(scanned), end),
            Some(MoveFrame::Log { ops, end }) => (Payload::Log(ops), end),
            Some(MoveFrame::Released { epoch, version, last }) => {
                self.input(index, Input::MoveReleased { stream, epoch, version, last });
                return true;
            }
            Some(other) => panic!("{other:?} is no data"),
        };
        let own = self.append(index, Op::Import { note: note(Some(position)), payload });
        self.unlogged_imports.insert((region, begun), position);
        self.input(index, Input::Imported { stream, position, is_whole: true, own });
        self.report_progress(index, stream, position);
        true
    }

    /// Reports this member's import progress to the source shard.
    fn report_progress(&mut self, index: usize, stream: StreamId, position: Position) {
        let boot = self.nodes[index].boot;
        let source =
            self.nodes[index].imports.iter().find(|import| import.stream == stream).map(|import| import.source);
        if let Some(source) = source {
            let packet = Packet::MoveAck { stream, boot, seq: position.seq };
            self.send_on_stream(index, source, (index, boot), stream, packet);
        }
    }

    pub(super) fn move_acked(&mut self, index: usize, stream: StreamId, from: Holder, seq: Seq) {
        let is_close = self.nodes[index].log.len() as u64 <= seq.0 + 2;
        self.input(index, Input::MoveReached { stream, from, is_close });
    }

    pub(super) fn empty(&mut self, index: usize, regions: &[Region], ring: RingEpoch, epoch: ShardEpoch) {
        let is_done = self.permits(index, epoch);
        let full: Vec<Region> = regions.iter().copied().filter(|region| self.nodes[index].data.has(*region)).collect();
        if is_done && !full.is_empty() && Rule::EmptyByLog.holds() {
            self.append(index, Op::Empty { regions: full, ring });
        }
        self.input(index, Input::Emptied { is_done });
    }

    /// Used only when a test disables the rule that slots are emptied through the log.
    fn empty_by_own_view(&mut self, index: usize) {
        let node = &self.nodes[index];
        let shard = node.shard;
        let epoch = node.shares.as_ref().map(|shares| shares.ring);
        let Some(ring) = self.rings.iter().find(|ring| Some(ring.epoch) == epoch).cloned() else { return };
        for region in 0..super::data::REGIONS {
            let slots = slots_of(region);
            let owner = ring.shard_of_slot(slots.first).map(|(id, _)| id);
            if owner != shard && !ring.moves.iter().any(|other| other.slots == slots) {
                self.nodes[index].data.clear(region);
            }
        }
    }
}
