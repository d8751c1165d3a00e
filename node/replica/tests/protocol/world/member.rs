//! The simulated I/O driver of a member: it turns packets into inputs, and performs the outputs.

use ringmaster_replica::*;
use ringmaster_ring::*;

use super::data::Data;
use super::{Connection, Envelope, Frame, MS, OutStream, Packet, TICK, World, presence};

impl World {
    /// Handles a packet for a process that is down or was replaced: the sender's connection is refused.
    pub(super) fn refuse(&mut self, envelope: Envelope) {
        let Envelope { from, to, packet, .. } = envelope;
        match packet {
            Packet::Subscribe { stream, .. } | Packet::MoveAsk { stream, .. } => {
                self.send(to, from, Packet::StreamLost { stream })
            }
            Packet::Probe => {
                let member = MemberId(to as u32);
                self.send(to, from, Packet::Probed { member, result: Probe::Refused });
            }
            _ => {}
        }
    }

    pub(super) fn deliver(&mut self, envelope: Envelope) {
        let Envelope { from, to, packet, .. } = envelope;
        let member = MemberId(from as u32);
        match packet {
            Packet::Tick => self.tick(to),
            Packet::LogEnd => {
                let end = Seq(self.nodes[to].log.len() as u64);
                self.input(to, Input::LogEnd(end));
            }
            Packet::Barrier => {
                let end = Seq(self.nodes[to].log.len() as u64);
                self.input(to, Input::Barrier { end });
            }
            Packet::Applied { last } => self.input(to, Input::Applied { last }),
            Packet::Discarded => {
                let node = &mut self.nodes[to];
                node.log.clear();
                node.data = Data::EMPTY;
                node.kept_after = 0;
                self.input(to, Input::Discarded);
            }
            Packet::Frozen => {
                let end = Seq(self.nodes[to].log.len() as u64);
                self.input(to, Input::Frozen { end });
            }
            Packet::Empty { regions, ring, epoch } => self.empty(to, &regions, ring, epoch),
            Packet::Pump => {
                self.pump(to);
                self.pump_moves(to);
            }
            Packet::Flush => self.flush(to),
            Packet::RoundChecked { round, leadership } => {
                let confirmed = self.leader == Some(to) && self.leadership == leadership;
                let delay = self.delay();
                self.local(to, delay, Packet::RoundResult { round, confirmed });
            }
            Packet::RoundResult { round, confirmed } => {
                let input =
                    if confirmed { LeadInput::QuorumConfirmed { round } } else { LeadInput::QuorumFailed { round } };
                self.lead_input(to, input);
            }
            Packet::LeadRing { index } => {
                let ring = self.rings[index].clone();
                self.nodes[to].known = self.nodes[to].known.max(index);
                self.lead_input(to, LeadInput::Ring(ring));
            }
            Packet::Leading { leadership } => {
                if self.leader == Some(to) && self.leadership == leadership {
                    let ring = self.ring().clone();
                    self.lead_input(to, LeadInput::Ring(ring));
                    self.nodes[to].leads_in = leadership;
                    self.lead_input(to, LeadInput::Leading);
                }
            }
            Packet::NotLeading => {
                if self.leader != Some(to) {
                    self.lead_input(to, LeadInput::NotLeading);
                }
            }
            Packet::Restart => self.boot_again(to),
            Packet::Loaded => self.loaded(to),
            Packet::Stored(step) => self.stored(to, step),
            Packet::Synced { lineage, seq } => self.synced(to, lineage, seq),
            Packet::Learn { index } => {
                let ring = self.rings[index].clone();
                self.nodes[to].known = self.nodes[to].known.max(index);
                if self.nodes[to].shard.is_some() {
                    self.input(to, Input::Ring(ring));
                }
                self.announce(to);
            }
            Packet::LeaseAsk { ask, shard, epoch, holder } => {
                let route = RouteId(from as u64);
                self.lead_input(to, LeadInput::LeaseAsk { route, ask, shard, epoch, holder });
            }
            Packet::LeaseAnswer { ask, granted, prev_over, is_long } => {
                if granted {
                    self.input(to, Input::LeaseGranted { ask, prev_over, is_long });
                }
            }
            Packet::Suspect(suspicion) => self.lead_input(to, LeadInput::Suspected(suspicion)),
            Packet::Grant { boot, epoch, asked_at } => {
                self.input(to, Input::Granted { from: Holder { member, boot }, epoch, asked_at });
            }
            Packet::Propose { command, leadership } => {
                if Some(to) == self.leader && leadership.is_none_or(|leadership| leadership == self.leadership) {
                    self.commit(&command);
                }
            }
            Packet::Probe => {
                let node = &self.nodes[to];
                let shard_epoch = node.replica.gate_state().epoch;
                let position = node.replica.position();
                let stale = node.replica.stale_position();
                let result = Probe::Alive { boot: node.boot, shard_epoch, position, stale };
                self.send(to, from, Packet::Probed { member: MemberId(to as u32), result });
            }
            Packet::Probed { member, result } => self.lead_input(to, LeadInput::Probed { member, result }),
            Packet::Subscribe { stream, boot, epoch, last, may_discard } => {
                let from = Holder { member, boot };
                let log_end = Seq(self.nodes[to].log.len() as u64);
                let kept_after = Seq(self.nodes[to].kept_after);
                self.input(to, Input::Subscribe { stream, from, epoch, last, may_discard, kept_after, log_end });
            }
            Packet::Ack { stream, boot, epoch, seq, disk } => {
                let from = Holder { member, boot };
                self.input(
                    to,
                    match disk {
                        None => Input::Ack { stream, from, epoch, seq },
                        Some(disk) => Input::AckWithDisk { stream, from, epoch, seq, disk },
                    },
                );
            }
            Packet::ReplicaLost { stream, boot } => {
                let from = Holder { member, boot };
                if self.nodes[to].out.get(&member).is_some_and(|out| out.to == from && out.stream == stream) {
                    self.nodes[to].out.remove(&member);
                }
                self.nodes[to].exports.retain(|export| (export.stream, export.to) != (stream, from));
                self.input(to, Input::MoveLost { stream, from });
                self.input(to, Input::ReplicaLost { stream, from });
            }
            Packet::StreamLost { stream } => {
                self.nodes[to].imports.retain(|import| import.stream != stream);
                self.input(to, Input::ImportLost { stream });
                self.input(to, Input::StreamLost { stream });
            }
            Packet::MoveAsk { stream, boot, to: shard, slots, begun, epoch, at } => {
                let node = &self.nodes[to];
                let log_end = Seq(node.log.len() as u64);
                let kept_after = Seq(node.kept_after);
                let from = Holder { member, boot };
                let asked = Input::MoveAsked { stream, from, to: shard, slots, begun, epoch, at, kept_after, log_end };
                self.input(to, asked);
            }
            Packet::MoveAck { stream, boot, seq } => self.move_acked(to, stream, Holder { member, boot }, seq),
            Packet::MoveStream { stream, what } => self.on_move_frame(to, stream, what),
            Packet::Stream { stream, what } => self.frame(to, stream, what),
        }
    }

    pub(super) fn tick(&mut self, to: usize) {
        self.local(to, TICK, Packet::Tick);
        if self.nodes[to].shard.is_some() {
            self.input(to, Input::Tick);
            self.heartbeats(to);
            self.ask_for_grants(to);
            self.apply_imports(to);
            self.flush(to);
        }
        self.lead_input(to, LeadInput::Tick);
        self.announce(to);
    }

    pub(super) fn announce(&mut self, index: usize) {
        let boot = self.nodes[index].boot;
        let known = self.nodes[index].known;
        let id = MemberId(index as u32);
        let Some(member) = self.rings[known].members.get(&id).filter(|m| m.is_active()) else { return };
        let disk = self.nodes[index].replica.disk_claim();
        let presence = Presence { disk, ..presence(index, boot, self.level) }.at_level(self.rings[known].feature_level);
        let is_new = member.present.as_ref() != Some(&presence);
        if is_new && self.now >= self.nodes[index].announced_at + 20 * MS {
            self.nodes[index].announced_at = self.now;
            let command = Command::Announce { member: id, if_version: member.version, presence };
            self.propose(index, command);
        }
    }

    pub(super) fn propose(&mut self, from: usize, command: Command) {
        if let Some(to) = self.believed_leader[from] {
            self.send(from, to, Packet::Propose { command, leadership: None });
        }
    }

    pub(super) fn frame(&mut self, to: usize, stream: StreamId, what: Frame) {
        match what {
            Frame::Accepted { epoch, start } => self.input(to, Input::Accepted { stream, epoch, start }),
            Frame::Refused { reason } => self.input(to, Input::Refused { stream, reason }),
            Frame::Scan { .. } if self.nodes[to].scan_allowed != Some(stream) => {
                self.nodes[to].scan_waiting = Some((stream, what));
            }
            Frame::Scan { epoch, entries, end, history } => {
                let node = &mut self.nodes[to];
                node.data = Data::of(&entries);
                node.log = entries;
                node.kept_after = end.seq.0;
                node.scan_allowed = None;
                self.input(to, Input::ScanDone { stream, epoch, end, history });
            }
            Frame::Records { epoch, first, entries, committed } => {
                let last = Seq(first.0 + entries.len() as u64 - 1);
                let entry_epoch = entries[0].epoch;
                let numbered = entries.into_iter().enumerate();
                self.nodes[to].records = numbered.map(|(n, entry)| (Seq(first.0 + n as u64), entry)).collect();
                self.input(to, Input::Records { stream, epoch, entry_epoch, first, last, committed });
            }
            Frame::Heartbeat { epoch, end, committed } => {
                self.input(to, Input::Heartbeat { stream, epoch, end, committed });
            }
            Frame::AskGrant(request) => self.input(to, Input::GrantAsked { stream, request }),
            Frame::AskSync(seq) => self.input(to, Input::SyncAwaited(seq)),
            Frame::Release { epoch, last } => self.input(to, Input::Release { stream, epoch, last }),
        }
    }

    pub fn input(&mut self, index: usize, input: Input) {
        let now = self.clock(index);
        let mut outputs = Vec::new();
        self.nodes[index].replica.handle(input, now, &mut outputs);
        for output in outputs {
            self.output(index, output);
        }
        self.store(index);
    }

    pub(super) fn output(&mut self, index: usize, output: Output) {
        if self.trace.is_some() {
            self.log_trace(|| format!("      {index}: {output:?}"));
        }
        let boot = self.nodes[index].boot;
        let node_of = |holder: Holder| holder.member.0 as usize;
        match output {
            Output::AskLease { ask, shard, epoch, holder } => {
                if let Some(leader) = self.believed_leader[index] {
                    self.send(index, leader, Packet::LeaseAsk { ask, shard, epoch, holder });
                }
            }
            Output::Suspect(suspicion) => {
                if let Some(leader) = self.believed_leader[index] {
                    self.send(index, leader, Packet::Suspect(suspicion));
                }
            }
            Output::SendGrant { stream, to, epoch, asked_at } => {
                self.send_on_stream(index, node_of(to), (index, boot), stream, Packet::Grant { boot, epoch, asked_at });
            }
            Output::Propose(command) => self.propose(index, command),
            Output::Publish(state) => {
                let before = self.nodes[index].gate.committed();
                let wake = self.nodes[index].gate.publish(&state);
                if wake {
                    let delay = self.rng.below(3) * 100_000;
                    self.local(index, delay, Packet::Flush);
                }
                if state.committed != before {
                    self.heartbeats(index);
                }
            }
            Output::Serve { epoch, start } => {
                assert_eq!(start.seq.0, self.nodes[index].log.len() as u64, "serves from another end than the log's");
                self.nodes[index].log_epoch = epoch;
            }
            Output::Barrier => {
                let delay = self.rng.below(1_000) * 1_000;
                self.local(index, delay, Packet::Barrier);
            }
            Output::OpenStream { stream, to, epoch, start } => {
                let (needs_scan, next) = match start {
                    StreamStart::After(seq) => (false, seq.0 + 1),
                    StreamStart::Walk => (true, 0),
                };
                let out = OutStream { stream, to, epoch, needs_scan, next, release: None };
                self.nodes[index].out.insert(to.member, out);
                self.frame_to(index, to, stream, Frame::Accepted { epoch, start });
                self.local(index, 100_000, Packet::Pump);
            }
            Output::RefuseStream { stream, to, reason } => self.frame_to(index, to, stream, Frame::Refused { reason }),
            Output::AskSync { stream, to, seq } => self.frame_to(index, to, stream, Frame::AskSync(seq)),
            Output::CloseStream { stream, to } => {
                if self.nodes[index].out.get(&to.member).is_some_and(|out| out.stream == stream) {
                    self.nodes[index].out.remove(&to.member);
                }
                let packet = Packet::StreamLost { stream };
                self.send_on_stream(index, node_of(to), (node_of(to), to.boot), stream, packet);
            }
            Output::Release { stream, to, epoch, last } => {
                if let Some(out) = self.nodes[index].out.get_mut(&to.member).filter(|out| out.stream == stream) {
                    out.epoch = epoch;
                    out.release = Some((epoch, last));
                }
                self.pump(index);
            }
            Output::Follow { stream, primary, epoch, last, may_discard } => {
                self.nodes[index].scan_allowed = None;
                let connection = Connection { alive: true, last_at: [0; 2] };
                self.connections.insert((index, boot, stream), connection);
                let packet = Packet::Subscribe { stream, boot, epoch, last, may_discard };
                self.send_on_stream(index, node_of(primary), (index, boot), stream, packet);
            }
            Output::Unfollow { stream } => {
                self.nodes[index].scan_allowed = None;
                let primary = (0..self.nodes.len()).find(|n| {
                    let out = self.nodes[*n].out.get(&MemberId(index as u32));
                    out.is_some_and(|out| out.stream == stream && out.to.boot == boot)
                });
                if let Some(primary) = primary {
                    self.send_on_stream(index, primary, (index, boot), stream, Packet::ReplicaLost { stream, boot });
                }
                self.connections.remove(&(index, boot, stream));
            }
            Output::BeginScan { stream } => {
                self.nodes[index].scan_allowed = Some(stream);
                if let Some((waiting, frame)) = self.nodes[index].scan_waiting.take()
                    && waiting == stream
                {
                    let envelope = Packet::Stream { stream, what: frame };
                    self.local(index, 1_000, envelope);
                }
            }
            Output::Apply { stream: _, first, last } => {
                let node = &mut self.nodes[index];
                for (seq, entry) in std::mem::take(&mut node.records) {
                    assert!(first <= seq && seq <= last && seq.0 == node.log.len() as u64 + 1, "applied out of order");
                    node.data.apply(&entry.op);
                    node.log.push(entry);
                }
                let epoch = node.log.last().map_or(ShardEpoch(0), |entry| entry.epoch);
                let delay = self.rng.below(4) * 50_000;
                self.local(index, delay, Packet::Applied { last: Position { epoch, seq: last } });
            }
            Output::SendAck { stream, to, epoch, seq, disk } => {
                let packet = Packet::Ack { stream, boot, epoch, seq, disk };
                self.send_on_stream(index, node_of(to), (index, boot), stream, packet);
            }
            Output::Discard => {
                let delay = self.rng.below(5) * MS;
                self.local(index, delay, Packet::Discarded);
            }
            other => self.on_move_output(index, other),
        }
    }

    pub(super) fn frame_to(&mut self, from: usize, to: Holder, stream: StreamId, what: Frame) {
        let copy = to.member.0 as usize;
        self.send_on_stream(from, copy, (copy, to.boot), stream, Packet::Stream { stream, what });
    }

    pub(super) fn heartbeats(&mut self, index: usize) {
        let end = Seq(self.nodes[index].log.len() as u64);
        let committed = self.nodes[index].gate.committed();
        for out in self.nodes[index].out.values().cloned().collect::<Vec<_>>() {
            self.frame_to(index, out.to, out.stream, Frame::Heartbeat { epoch: out.epoch, end, committed });
        }
    }

    fn ask_for_grants(&mut self, index: usize) {
        let Some(request) = self.nodes[index].replica.grant_request(self.clock(index)) else { return };
        for out in self.nodes[index].out.values().filter(|out| !out.needs_scan).cloned().collect::<Vec<_>>() {
            self.frame_to(index, out.to, out.stream, Frame::AskGrant(request));
        }
    }

    /// Sends each replica the records that it lacks.
    pub(super) fn pump(&mut self, index: usize) {
        let committed = self.nodes[index].gate.committed();
        for member in self.nodes[index].out.keys().copied().collect::<Vec<_>>() {
            loop {
                let node = &mut self.nodes[index];
                let Some(out) = node.out.get_mut(&member) else { break };
                let to = out.to;
                let stream = out.stream;
                let epoch = out.epoch;
                let what = if out.needs_scan {
                    out.needs_scan = false;
                    out.next = node.log.len() as u64 + 1;
                    let end = node.log.last().map_or(Position::default(), |entry| Position {
                        epoch: entry.epoch,
                        seq: Seq(node.log.len() as u64),
                    });
                    let history = node.replica.history().clone();
                    Frame::Scan { epoch, entries: node.log.clone(), end, history }
                } else if let Some(entry_epoch) = node.log.get(out.next as usize - 1).map(|entry| entry.epoch) {
                    let rest = &node.log[out.next as usize - 1..];
                    let entries: Vec<_> = rest.iter().take_while(|e| e.epoch == entry_epoch).take(4).cloned().collect();
                    let first = Seq(out.next);
                    out.next += entries.len() as u64;
                    Frame::Records { epoch, first, entries, committed }
                } else if let Some((epoch, last)) = out.release.take() {
                    Frame::Release { epoch, last }
                } else {
                    break;
                };
                self.frame_to(index, to, stream, what);
            }
        }
    }

    pub(super) fn lead_input(&mut self, index: usize, input: LeadInput) {
        let now = self.clock(index);
        let mut outputs = Vec::new();
        self.nodes[index].lead.handle(input, now, &mut outputs);
        for output in outputs {
            match output {
                LeadOutput::ConfirmQuorum { round } => {
                    let delay = self.delay();
                    let leadership = self.nodes[index].leads_in;
                    self.local(index, delay, Packet::RoundChecked { round, leadership });
                }
                LeadOutput::Answer { route, ask, granted, prev_over, is_long } => {
                    self.send(index, route.0 as usize, Packet::LeaseAnswer { ask, granted, prev_over, is_long });
                }
                LeadOutput::Propose(command) => {
                    let leadership = Some(self.nodes[index].leads_in);
                    self.send(index, index, Packet::Propose { command, leadership });
                }
                LeadOutput::Probe { member } => self.send(index, member.0 as usize, Packet::Probe),
            }
        }
    }
}
