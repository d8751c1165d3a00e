//! A test fixture that feeds inputs to one `MemberCore`.

use std::sync::Arc;

use ringmaster_replica::*;
use ringmaster_ring::*;

use super::{SHARD, at_ms, first, ring};

/// One member, with its clock.
pub struct Member {
    pub core: MemberCore,
    pub ms: u64,
}

impl Member {
    pub fn new(me: Holder, held: HeldLog) -> Self {
        Self::of(SHARD, me, held)
    }

    pub fn of(shard: ShardId, me: Holder, held: HeldLog) -> Self {
        let config = MemberCoreConfig { me: me.member, boot: me.boot, shard, drift_ppm: 1_000, held };
        Self { core: MemberCore::new(config), ms: 1_000 }
    }

    pub fn handle(&mut self, input: Input) -> Vec<Output> {
        let mut out = Vec::new();
        self.core.handle(input, at_ms(self.ms), &mut out);
        out
    }

    pub fn learn(&mut self, ring: &Arc<Ring>) -> Vec<Output> {
        self.handle(Input::Ring(ring.clone()))
    }

    /// Advances time by `ms`, with a tick every 50 ms, and grants every lease request.
    pub fn run_for(&mut self, ms: u64) -> Vec<Output> {
        let mut all = Vec::new();
        for _ in 0..ms / 50 {
            self.ms += 50;
            let out = self.handle(Input::Tick);
            all.extend(self.grant(&out));
            all.extend(out);
        }
        all
    }

    pub fn grant(&mut self, out: &[Output]) -> Vec<Output> {
        let asks = out.iter().filter_map(|o| if let Output::AskLease { ask, .. } = o { Some(*ask) } else { None });
        let asks: Vec<AskId> = asks.collect();
        let grant = |ask| Input::LeaseGranted { ask, prev_over: false, is_long: false };
        asks.into_iter().flat_map(|ask| self.handle(grant(ask))).collect()
    }

    /// Delivers a replica's request for a stream in epoch 1.
    pub fn subscribe(&mut self, from: Holder, stream: u64, last: Position, may_discard: bool) -> Vec<Output> {
        self.handle(Input::Subscribe {
            stream: StreamId(stream),
            from,
            epoch: ShardEpoch(1),
            last,
            may_discard,
            kept_after: Seq(0),
            log_end: self.core.position().seq,
        })
    }

    pub fn ack(&mut self, from: Holder, stream: u64, seq: u64) -> Vec<Output> {
        self.handle(Input::Ack { stream: StreamId(stream), from, epoch: ShardEpoch(1), seq: Seq(seq) })
    }

    pub fn gate(&self) -> GateState {
        self.core.gate_state()
    }
}

/// The primary of a ring of `members`, with a lease.
pub fn primary(members: u32) -> (Member, Arc<Ring>) {
    let ring = ring(members, Settings::default());
    let mut member = Member::new(first(0), HeldLog::default());
    let out = member.learn(&ring);
    assert!(matches!(out.as_slice(), [Output::Serve { .. }, ..]), "{out:?}");
    member.grant(&out);
    (member, ring)
}

pub fn at(epoch: u64, seq: u64) -> Position {
    Position { epoch: ShardEpoch(epoch), seq: Seq(seq) }
}

pub fn proposed(out: &[Output]) -> Vec<ShardChange> {
    let change = |output: &Output| match output {
        Output::Propose(Command::Shard { change, .. }) => Some(change.clone()),
        _ => None,
    };
    out.iter().filter_map(change).collect()
}

pub fn follow_of(out: &[Output]) -> (StreamId, Position, bool) {
    let follow = out.iter().find_map(|output| match output {
        Output::Follow { stream, last, may_discard, .. } => Some((*stream, *last, *may_discard)),
        _ => None,
    });
    follow.unwrap_or_else(|| panic!("it follows nobody: {out:?}"))
}

pub fn has(out: &[Output], predicate: impl Fn(&Output) -> bool) -> bool {
    out.iter().any(predicate)
}

/// A log of epoch 1 up to `seq`.
pub fn held(seq: u64) -> HeldLog {
    let mut history = History::new();
    history.begin(ShardEpoch(1), Seq(1));
    HeldLog { history, end: Seq(seq) }
}
