//! The model of a cut-over: two shards that forward writes to the source server, and the bridge that switches them to
//! their own data. The bridge first starts a *hold*, during which the primaries stop forwarding writes.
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
    /// The bridge reads the source's log position before the primaries have confirmed that they hold writes back.
    PositionBeforeHold: "writes=1" => LostWrite,
    /// A primary confirms that it holds writes back while a forwarded write is still in flight.
    HoldIgnoresRequests: "writes=1" => LostWrite,
    /// A primary's confirmation that it holds writes back also counts if it stems from an earlier cut-over attempt.
    HoldIgnoresVersion: "writes=1 aborts=1" => LostWrite,
    /// The bridge does not wait until the shards have copied the source's writes up to its log position.
    NoBarrier: "writes=1" => LostWrite,
    /// The cut-over commits even if the settings' version has changed since it was proposed.
    CommitIgnoresVersion: "writes=1 aborts=1" => LostWrite,
    /// The cut-over commits even if a shard's primary has changed since the attempt began.
    CommitIgnoresEpochs: "writes=1 losses=1" => LostWrite,
    /// Writes are held back for the cut-over while a former primary may still relay the source's replies.
    HoldBeforeSettled: "writes=1 failovers=1" => LostWrite,
    /// A former primary relays the source's reply to its client however late that reply arrives.
    ReplyWithoutLease: "writes=1 failovers=1" => LostWrite,
}

/// A set of writes, one bit each.
type Writes = u8;
type Epochs = [u8; 2];

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct State {
    /// The version of the ring's settings. Primaries forward writes at even versions (stage `Forwarding`), and hold
    /// them back at odd versions (stage `Holding`).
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
        self.take_all(&mut state, |_| true);
        state.is_serving
    }
}
