//! The model of a cut-over: two shards that forward writes to a source, and the bridge that switches them to their own
//! data.
//!
//! Each shard has one copy here, because the model `shard` already shows that a new primary has everything that its
//! predecessor committed. The source is never paused or fenced, because writes through the cluster must be safe without
//! that.

mod bridge;
mod shards;

use crate::Violation;
use crate::options::Options;
use crate::search::{Model, Successors};

crate::mutation::mutations! {
    /// The bridge reads the source's position before the primaries have confirmed the hold.
    PositionBeforeHold: "writes=1" => LostWrite,
    /// A primary confirms the hold while a request is in flight.
    HoldIgnoresRequests: "writes=1" => LostWrite,
    /// A primary confirms the hold by the ring of an earlier one.
    HoldIgnoresVersion: "writes=1 aborts=1" => LostWrite,
    /// The bridge does not wait until the shards have the source's position.
    NoBarrier: "writes=1" => LostWrite,
    /// The commit is not conditional on the settings' version.
    CommitIgnoresVersion: "writes=1 aborts=1" => LostWrite,
    /// The commit is not conditional on the shards' epochs.
    CommitIgnoresEpochs: "writes=1 losses=1" => LostWrite,
    /// The hold begins while a former primary may still pass on replies.
    HoldBeforeSettled: "writes=1 failovers=1" => LostWrite,
    /// A former primary passes on a reply however late it arrives.
    ReplyWithoutLease: "writes=1 failovers=1" => LostWrite,
}

/// A set of writes, one bit each.
type Writes = u8;
type Epochs = [u8; 2];

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct State {
    /// The settings' version. The stage is `Forwarding` at even versions, and `Holding` at odd versions.
    version: u8,
    is_serving: bool,
    shards: [shards::Shard; 2],
    bridge: bridge::Bridge,
    /// A proposed cut-over. It can still commit after the bridge has crashed.
    proposal: Option<(u8, Epochs)>,
    at_source: Writes,
    remaining: Limits,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Limits {
    writes: u8,
    failovers: u8,
    losses: u8,
    crashes: u8,
    aborts: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Shard(usize, shards::Step),
    Bridge(bridge::Step),
}

pub(crate) struct CutOverModel {
    limits: Limits,
    mutation: Option<Mutation>,
}

fn is_holding(version: u8) -> bool {
    version % 2 == 1
}

impl CutOverModel {
    pub(crate) fn new(mut options: Options<'_>) -> Result<Self, String> {
        let limits = Limits {
            writes: options.limit("writes")?,
            failovers: options.limit("failovers")?,
            losses: options.limit("losses")?,
            crashes: options.limit("crashes")?,
            aborts: options.limit("aborts")?,
        };
        let mutation = options.value("mutation")?;
        options.finish().map(|()| Self { limits, mutation })
    }

    fn has(&self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }
}

impl Model for CutOverModel {
    type State = State;
    type Step = Step;

    fn initial_state(&self) -> State {
        State { remaining: self.limits, ..State::default() }
    }

    fn add_steps(next: &mut Successors<'_, Self>) {
        for (index, shard) in next.state.shards.into_iter().enumerate() {
            shards::add_steps(next, index, shard);
        }
        bridge::add_steps(next);
    }

    fn normalize(&self, _: &mut State) {}

    fn violation(&self, state: &State) -> Option<Violation> {
        let lacks_write = state.shards.iter().any(|shard| shard.acknowledged & !shard.copied != 0);
        (state.is_serving && lacks_write).then_some(Violation::LostWrite)
    }

    fn recovers(&self, mut state: State) -> bool {
        state.remaining = Limits::default();
        while self.take_step(&mut state, |_| true) {}
        state.is_serving
    }
}
