//! Tests of a single member during a slot migration, one behaviour per test. `protocol/moves.rs` tests whole
//! migrations.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::common::member::{Member, at, has};
use crate::common::{after, first, presence};
use ringmaster_replica::*;
use ringmaster_ring::*;

const SOURCE: ShardId = ShardId(0);
const TARGET: ShardId = ShardId(1);
const STREAM: StreamId = StreamId(7);

fn slots(first: u16, last: u16) -> SlotRange {
    SlotRange::new(first, last).unwrap()
}

/// A ring in which slots 0 to 99 are migrating. Members 0 and 1 hold the source shard, 2 and 3 the target, and all are
/// in sync.
fn moving() -> Arc<Ring> {
    let founder = |member: u32| FoundingMember {
        shard: Some(ShardId((member / 2) as u16)),
        template: String::new(),
        placement: Placement::default(),
        presence: presence(first(member)),
    };
    let ranges = SlotRange::split(2).into_iter().map(|range| vec![range]);
    let ring = Ring::form(&Formation {
        cluster: ClusterUuid(1),
        generation: Generation(1),
        settings: Settings::default(),
        members: (0..4).map(|member| (MemberId(member), founder(member))).collect(),
        shards: BTreeMap::from_iter([SOURCE, TARGET].into_iter().zip(ranges)),
        next_serial: MemberId(4),
        users: BTreeMap::new(),
    });
    after(&Arc::new(ring.unwrap()), &begin())
}

fn begin() -> Command {
    Command::MoveSlots { slots: slots(0, 99), from: SOURCE, to: TARGET }
}

fn take(ring: &Ring) -> Command {
    let [from, to] = [SOURCE, TARGET].map(|shard| ring.condition(shard).unwrap());
    Command::TakeSlots { slots: slots(0, 99), from, to }
}

fn shares(out: &[Output]) -> Option<(Vec<SlotRange>, Vec<SlotRange>)> {
    out.iter().rev().find_map(|output| match output {
        Output::Slots(SlotShares { served, parked, .. }) => Some((served.clone(), parked.clone())),
        _ => None,
    })
}

fn commands(out: &[Output]) -> Vec<Command> {
    out.iter()
        .filter_map(|output| if let Output::Propose(command) = output { Some(command.clone()) } else { None })
        .collect()
}

/// A shard's primary, with a lease and a subscribed replica that is up to date.
fn serving(shard: ShardId, ring: &Arc<Ring>) -> Member {
    start_serving(shard, ring).0
}

/// Like `serving`, but also returns the primary's first outputs.
fn start_serving(shard: ShardId, ring: &Arc<Ring>) -> (Member, Vec<Output>) {
    let primary = u32::from(shard.0) * 2;
    let mut member = Member::of(shard, first(primary), HeldLog::default());
    let out = member.learn(ring);
    assert!(has(&out, |output| matches!(output, Output::Serve { .. })), "{out:?}");
    member.grant(&out);
    // The initial deletion of other shards' slots completes.
    member.handle(Input::Emptied { is_done: true });
    // Skip the pause that follows a deletion.
    member.ms += 10;
    member.subscribe(first(primary + 1), 1, at(0, 0), false);
    (member, out)
}

fn request_slots(member: &mut Member, ring: &Ring, at: Option<Position>) -> Vec<Output> {
    member.handle(Input::MoveAsked {
        stream: STREAM,
        from: first(2),
        to: TARGET,
        slots: slots(0, 99),
        begun: ring.moves[0].begun,
        epoch: ShardEpoch(1),
        at,
        kept_after: Seq(0),
        log_end: member.core.position().seq,
    })
}

fn report_caught_up(member: &mut Member) -> Vec<Output> {
    member.handle(Input::MoveReached { stream: STREAM, from: first(2), is_close: true })
}

fn is_freeze(output: &Output) -> bool {
    matches!(output, Output::Freeze)
}

fn is_release(output: &Output) -> bool {
    matches!(output, Output::ReleaseMove { .. })
}

/// A source shard's primary that has just paused the slots, because the target has nearly caught up.
fn frozen() -> (Member, Arc<Ring>) {
    let ring = moving();
    let mut member = serving(SOURCE, &ring);
    member.ack(first(1), 1, 0);
    request_slots(&mut member, &ring, None);
    let out = report_caught_up(&mut member);
    assert!(has(&out, is_freeze), "{out:?}");
    (member, ring)
}

#[test]
fn a_source_parks_the_slots_before_it_waits_for_commands_that_run() {
    let ring = moving();
    let mut member = serving(SOURCE, &ring);
    let out = request_slots(&mut member, &ring, None);
    assert!(has(&out, |output| matches!(output, Output::OpenMove { start: MoveStart::Walk, .. })), "{out:?}");
    assert!(
        !has(&report_caught_up(&mut member), is_freeze),
        "its replica has not answered yet: clients would wait for it"
    );
    let out = member.ack(first(1), 1, 0);
    assert_eq!(shares(&out), Some((vec![slots(100, 8191)], vec![slots(0, 99)])));
    let index_of = |predicate: fn(&Output) -> bool| out.iter().position(predicate).unwrap();
    assert!(index_of(|output| matches!(output, Output::Slots(_))) < index_of(is_freeze));
}

/// A replica that has acknowledged nothing may hold diverged records, which would reappear if it were promoted.
#[test]
fn no_acknowledgement_is_not_the_acknowledgement_of_an_empty_log() {
    let (mut member, _) = frozen();
    let refused = member.subscribe(first(1), 2, at(2, 1), false);
    assert!(has(&refused, |output| matches!(output, Output::RefuseStream { .. })), "it comes with such a tail");
    assert!(!has(&member.handle(Input::Frozen { end: Seq(0) }), is_release));
    let (mut member, _) = frozen();
    assert!(has(&member.handle(Input::Frozen { end: Seq(0) }), is_release));
}

#[test]
fn slots_are_released_once_every_replica_has_what_ran_there() {
    let (mut member, ring) = frozen();
    assert!(!has(&member.handle(Input::Frozen { end: Seq(5) }), is_release));
    assert!(!has(&member.ack(first(1), 1, 4), is_release));
    let out = member.ack(first(1), 1, 5);
    let release = out.iter().find(|output| is_release(output));
    let Some(Output::ReleaseMove { epoch, version, last, .. }) = release else { panic!("{out:?}") };
    let now = &ring.shards[&SOURCE];
    assert_eq!((*epoch, *version, *last), (now.epoch, now.version, at(1, 5)));
    assert!(!has(&member.ack(first(1), 1, 6), is_release), "once on a stream");
}

#[test]
fn a_freeze_ends_with_a_higher_version_and_never_by_itself() {
    let (mut member, ring) = frozen();
    member.handle(Input::Frozen { end: Seq(0) });
    let out = member.run_for(100);
    let [end] = &commands(&out)[..] else { panic!("it asks for the end, and for nothing else: {out:?}") };
    assert_eq!(shares(&member.run_for(1_000)), None, "nobody answers, and the slots stay frozen");
    let ended = after(&ring, end);
    assert_eq!(
        (&ended.moves, ended.shards[&SOURCE].in_sync.len()),
        (&ring.moves, 2),
        "only the version is another one"
    );
    assert_eq!(shares(&member.learn(&ended)), Some((vec![slots(0, 8191)], vec![])));
}

/// The operator may abort a migration while the source shard waits for the ring to let it serve the paused slots again.
#[test]
fn a_late_proposal_to_end_a_freeze_does_not_revive_an_aborted_move() {
    let (mut member, ring) = frozen();
    member.handle(Input::Frozen { end: Seq(0) });
    let out = member.run_for(100);
    let aborted = after(&ring, &Command::AbortMove { slots: slots(0, 99) });
    for late in commands(&out) {
        assert!(aborted.apply(&late).is_err(), "{late:?}");
    }
}

#[test]
fn the_next_freeze_waits_for_the_barrier_of_the_one_before() {
    let (mut member, ring) = frozen();
    let again = after(&ring, &begin());
    member.learn(&again);
    let out = member.run_for(500);
    assert!(!has(&out, is_freeze), "what answers the first says nothing of the second: {out:?}");
    let out = member.handle(Input::Frozen { end: Seq(0) });
    assert!(has(&out, is_freeze) && !has(&out, is_release), "{out:?}");
}

#[test]
fn a_source_redirects_clients_and_empties_the_slots_once_they_are_taken() {
    let (mut member, ring) = frozen();
    member.handle(Input::Frozen { end: Seq(0) });
    let out = member.learn(&after(&ring, &take(&ring)));
    assert_eq!(shares(&out), Some((vec![slots(100, 8191)], vec![])));
    let left = |output: &Output| matches!(output, Output::Empty { slots: left, .. } if left == &[slots(0, 99)]);
    assert!(has(&out, left), "{out:?}");
    assert!(has(&out, |output| matches!(output, Output::CloseMove { .. })));
}

#[test]
fn a_target_resumes_only_if_its_position_is_a_prefix_of_the_log() {
    for (position, start) in
        [(at(1, 3), MoveStart::After(at(1, 3))), (at(2, 3), MoveStart::Walk), (at(1, 9), MoveStart::Walk)]
    {
        let ring = moving();
        let mut member = serving(SOURCE, &ring);
        member.handle(Input::LogEnd(Seq(5)));
        let out = request_slots(&mut member, &ring, Some(position));
        let opened =
            out.iter().find_map(|output| if let Output::OpenMove { start, .. } = output { Some(*start) } else { None });
        assert_eq!(opened, Some(start), "{position}");
    }
}

/// A target shard's primary that has imported all of the source shard's data. The import ends at its own record 4.
fn imported() -> (Member, Arc<Ring>, StreamId) {
    let ring = moving();
    let (mut member, out) = start_serving(TARGET, &ring);
    let stream = stream_of(&out);
    let out = member.handle(Input::ImportAccepted { stream, start: MoveStart::Walk });
    assert!(has(&out, |output| matches!(output, Output::BeginImport { .. })), "{out:?}");
    member.handle(Input::LogEnd(Seq(4)));
    member.handle(Input::Imported { stream, position: at(1, 9), is_whole: true, own: Seq(4) });
    (member, ring, stream)
}

fn stream_of(out: &[Output]) -> StreamId {
    let asked =
        out.iter().find_map(|output| if let Output::Import { stream, .. } = output { Some(*stream) } else { None });
    asked.unwrap_or_else(|| panic!("it asks nobody: {out:?}"))
}

fn released(ring: &Ring, stream: StreamId, last: Position) -> Input {
    let now = &ring.shards[&SOURCE];
    Input::MoveReleased { stream, epoch: now.epoch, version: now.version, last }
}

#[test]
fn a_target_takes_the_slots_once_its_copies_hold_what_the_source_released() {
    let (mut member, ring, stream) = imported();
    member.ack(first(3), 1, 3);
    assert_eq!(commands(&member.handle(released(&ring, stream, at(1, 9)))), [], "its replica lacks the record");
    let out = member.ack(first(3), 1, 4);
    assert_eq!(commands(&out), [take(&ring)]);
    assert_eq!(shares(&out), Some((vec![slots(8192, 16_383)], vec![slots(0, 99)])), "it does not serve them yet");
    let out = member.learn(&after(&ring, &take(&ring)));
    assert_eq!(shares(&out), Some((vec![slots(0, 99), slots(8192, 16_383)], vec![])));
}

#[test]
fn a_target_that_lacks_the_end_of_the_log_takes_nothing() {
    let (mut member, ring, stream) = imported();
    member.ack(first(3), 1, 4);
    assert_eq!(commands(&member.handle(released(&ring, stream, at(1, 10)))), []);
    let rest = Input::Imported { stream, position: at(1, 10), is_whole: true, own: Seq(4) };
    assert_eq!(commands(&member.handle(rest)), [take(&ring)]);
}

/// The stream may have ended because a chunk failed to apply, which invalidates the data imported before it.
#[test]
fn data_from_an_ended_stream_counts_only_once_the_next_stream_confirms_it() {
    let (mut member, ring, stream) = imported();
    member.ack(first(3), 1, 3);
    member.handle(released(&ring, stream, at(1, 9)));
    member.handle(Input::ImportLost { stream });
    assert_eq!(commands(&member.ack(first(3), 1, 5)), []);
    let again = stream_of(&member.run_for(50));
    member.handle(Input::ImportAccepted { stream: again, start: MoveStart::After(at(1, 9)) });
    member.handle(Input::Imported { stream: again, position: at(1, 9), is_whole: true, own: Seq(5) });
    assert_eq!(commands(&member.handle(released(&ring, again, at(1, 9)))), [take(&ring)]);
}

#[test]
fn slots_are_parked_before_the_ring_is_asked_for_them() {
    let (mut member, ring, stream) = imported();
    member.ack(first(3), 1, 4);
    let out = member.handle(released(&ring, stream, at(1, 9)));
    let index_of = |predicate: fn(&Output) -> bool| out.iter().position(predicate).unwrap();
    let asks = |output: &Output| matches!(output, Output::Propose(Command::TakeSlots { .. }));
    assert!(index_of(|output| matches!(output, Output::Slots(_))) < index_of(asks), "{out:?}");
}

#[test]
fn an_import_restarts_only_once_the_outcome_of_the_pending_proposal_is_known() {
    let (mut member, ring, stream) = imported();
    member.ack(first(3), 1, 4);
    member.handle(released(&ring, stream, at(1, 9)));
    member.handle(Input::ImportLost { stream });
    let again = stream_of(&member.run_for(50));
    let begins = |output: &Output| matches!(output, Output::BeginImport { .. });
    assert!(!has(&member.handle(Input::ImportAccepted { stream: again, start: MoveStart::Walk }), begins));
    assert!(!has(&member.run_for(500), begins), "a timeout is no outcome");
    assert!(has(&member.learn(&after(&ring, &begin())), begins), "the versions are higher: it cannot pass any more");
}

#[test]
fn nothing_is_imported_while_the_slots_are_emptied() {
    let ring = moving();
    let mut member = Member::of(TARGET, first(2), HeldLog::default());
    let aborted = after(&ring, &Command::AbortMove { slots: slots(0, 99) });
    let out = member.learn(&aborted);
    let foreign = |output: &Output| matches!(output, Output::Empty { slots: all, .. } if all == &[slots(0, 8191)]);
    assert!(has(&out, foreign), "{out:?}");
    let asks = |output: &Output| matches!(output, Output::Import { .. });
    assert!(!has(&member.learn(&after(&aborted, &begin())), asks));
    assert!(has(&member.handle(Input::Emptied { is_done: true }), asks));
}

#[test]
fn an_import_that_is_aborted_right_after_other_slots_were_emptied_is_emptied_too() {
    let idle = after(&moving(), &Command::AbortMove { slots: slots(0, 99) });
    let mut member = Member::of(TARGET, first(2), HeldLog::default());
    member.learn(&idle);
    member.handle(Input::Emptied { is_done: true });
    let begun = after(&idle, &begin());
    assert!(has(&member.learn(&begun), |output| matches!(output, Output::Import { .. })));
    let mut out = member.learn(&after(&begun, &Command::AbortMove { slots: slots(0, 99) }));
    member.ms += 10;
    out.extend(member.handle(Input::Tick));
    let left = |output: &Output| matches!(output, Output::Empty { slots: left, .. } if left == &[slots(0, 99)]);
    assert!(has(&out, left), "{out:?}");
}

#[test]
fn the_members_of_a_dissolved_shard_discard_their_data_and_still_reply() {
    let all = slots(0, 8191);
    let ring = moving();
    let mut member = serving(SOURCE, &ring);
    member.handle(Input::LogEnd(Seq(3)));
    member.ack(first(1), 1, 3);
    let aborted = after(&ring, &Command::AbortMove { slots: slots(0, 99) });
    let everything = after(&aborted, &Command::MoveSlots { slots: all, from: SOURCE, to: TARGET });
    let [from, to] = [SOURCE, TARGET].map(|shard| everything.condition(shard).unwrap());
    let empty = after(&everything, &Command::TakeSlots { slots: all, from, to });
    let ShardCondition { shard, epoch: if_epoch, version: if_version } = empty.condition(SOURCE).unwrap();
    let ended = after(&empty, &Command::DissolveShard { shard, if_epoch, if_version });
    member.learn(&ended);
    let out = member.handle(Input::Barrier { end: Seq(3) });
    assert!(has(&out, |output| matches!(output, Output::Discard)), "{out:?}");
    assert_eq!((member.gate().phase, member.gate().replica_mark), (Phase::Retired, Seq(3)));
}

#[test]
fn a_member_reports_its_termination_before_its_shard_exists() {
    let ring = moving();
    let third = ring.next_shard();
    let if_next_serial = ring.next_serial;
    let template = String::new();
    let reserve = ReserveMember { if_next_serial, shard: Some(third), template, replaces: None, reason: None };
    let announced = crate::common::announced(&after(&ring, &Command::ReserveMember(reserve)), first(4));
    let mut member = Member::of(third, first(4), HeldLog::default());
    assert_eq!(commands(&member.learn(&announced)), []);
    assert_eq!(commands(&member.handle(Input::Leave)), [Command::Leave(first(4))]);
    let founded = after(&announced, &Command::FoundShard { shard: third, on: first(4) });
    assert!(has(&member.learn(&founded), |output| matches!(output, Output::Serve { .. })));
}

#[test]
fn slots_are_frozen_only_once_the_read_leases_have_expired() {
    let ring = moving();
    let before = Arc::new(Ring { epoch: RingEpoch(ring.epoch.0 - 1), moves: Vec::new(), ..Ring::clone(&ring) });
    let mut member = serving(SOURCE, &before);
    member.ack(first(1), 1, 0);
    assert!(crate::reads::ask(&mut member, 1, 1).is_some());
    member.learn(&ring);
    request_slots(&mut member, &ring, None);
    let mut out = member.handle(Input::MoveReached { stream: STREAM, from: first(2), is_close: true });
    out.extend(member.run_for(200));
    assert!(!has(&out, |output| matches!(output, Output::Freeze)));
    assert_eq!(crate::reads::ask(&mut member, 1, 1), None);
    assert!(has(&member.run_for(50), |output| matches!(output, Output::Freeze)));
}
