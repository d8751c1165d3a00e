//! The model of a subscriber that a sidecar moves to another member (ADR 0050).
//!
//! One publisher's messages reach both members in order, each with any delay. The former member sends those after the
//! handover through the sidecar to the next member, which drops the duplicates.

use crate::Violation;
use crate::collections::{List, Set};
use crate::options::Options;
use crate::search::{Model, Successors};

crate::mutation::mutations! {
    /// The former member stops once the next one has subscribed, although earlier messages are still on their way to it.
    StopsAtOnce: "messages=1 progress-every=1" => NoProgress,
    /// The next member delivers its own messages while the former one may still carry earlier ones.
    HoldsNothing: "messages=2" => WrongMessage,
    /// The next member forgets the carried messages as soon as the last one has arrived.
    ForgetsAtOnce: "messages=1" => WrongMessage,
    /// The next member does not learn which messages the former one has delivered before the handover.
    IgnoresDelivered: "messages=1" => WrongMessage,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct State {
    /// How many messages have reached the former member, the next one, and the application.
    at_former: u8,
    at_next: u8,
    delivered: u8,
    has_handed_over: bool,
    /// How many messages the next member had missed when it subscribed.
    subscribed_at: Option<u8>,
    has_former_ended: bool,
    /// The messages on their way through the sidecar.
    carried: List<u8, 3>,
    has_carry_ended: bool,
    seen: Set,
    held: List<u8, 3>,
    is_wrong: bool,
}

#[derive(Debug)]
pub(crate) enum Step {
    ReachFormer,
    ReachNext,
    HandOver,
    Subscribe,
    FormerEnds,
    Carry,
    CarryEnds,
}

pub(crate) struct CarryModel {
    messages: u8,
    mutation: Option<Mutation>,
}

impl CarryModel {
    pub(crate) fn new(mut options: Options<'_>) -> Result<Self, String> {
        let messages = options.limit("messages")?;
        let mutation = options.value("mutation")?;
        options.finish().map(|()| Self { messages, mutation })
    }

    fn has(&self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }
}

impl Model for CarryModel {
    type State = State;
    type Step = Step;

    fn initial_state(&self) -> State {
        State::default()
    }

    fn add_steps(next: &mut Successors<'_, Self>) {
        let model = next.model;
        let state = next.state;
        if state.at_former < model.messages {
            next.add(Step::ReachFormer, |next| {
                next.at_former += 1;
                if !state.has_handed_over {
                    next.deliver(state.at_former);
                } else if !state.has_former_ended {
                    next.carried.push(state.at_former);
                }
            });
        }
        if state.at_next < model.messages {
            next.add(Step::ReachNext, |next| {
                next.at_next += 1;
                if state.subscribed_at.is_none() || state.seen.contains(state.at_next) {
                    return;
                }
                if state.has_carry_ended || model.has(Mutation::HoldsNothing) {
                    next.deliver(state.at_next);
                } else {
                    next.held.push(state.at_next);
                }
            });
        }
        match (state.has_handed_over, state.subscribed_at) {
            // The ticket names the messages that were delivered last.
            (false, _) => next.add(Step::HandOver, |next| {
                next.has_handed_over = true;
                next.seen = (0..state.at_former).filter(|_| !model.has(Mutation::IgnoresDelivered)).collect();
            }),
            (true, None) => next.add(Step::Subscribe, |next| next.subscribed_at = Some(state.at_next)),
            // The members wait a second for this, and assume that no message lags further behind.
            (true, Some(missed)) if state.at_former >= missed || model.has(Mutation::StopsAtOnce) => {
                next.add(Step::FormerEnds, |next| next.has_former_ended = true);
            }
            (true, Some(_)) => {}
        }
        if state.subscribed_at.is_some() {
            next.try_add(Step::Carry, |next| next.carried.pop_first().map(|id| next.deliver(id)).is_some());
        }
        if state.has_former_ended && state.carried.is_empty() {
            next.add(Step::CarryEnds, |next| {
                next.has_carry_ended = true;
                while let Some(id) = next.held.pop_first() {
                    next.deliver(id);
                }
                if model.has(Mutation::ForgetsAtOnce) {
                    next.seen = Set::default();
                }
            });
        }
    }

    fn normalize(&self, _: &mut State) {}

    fn violation(&self, state: &State) -> Option<Violation> {
        state.is_wrong.then_some(Violation::WrongMessage)
    }

    fn recovers(&self, mut state: State) -> bool {
        self.take_all(&mut state, |_| true);
        state.delivered == self.messages
    }
}

impl State {
    fn deliver(&mut self, id: u8) {
        self.is_wrong |= id != self.delivered;
        self.delivered += 1;
        self.seen.insert(id);
        self.held.retain(|held| *held != id);
    }
}
