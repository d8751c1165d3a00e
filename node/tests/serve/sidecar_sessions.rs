//! A property: a session behind the sidecar sees what an undisturbed one sees, or one of the documented closes.
//!
//! Each drawn session runs twice: at a cluster that moves or loses it and changes its primary, and directly at one where
//! nothing happens. The differential test compares the second kind with Valkey.

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use ringmaster_ring::ShardId;

use super::faulty_network::{Direction, FaultySite};
use super::harness::{Client, until};
use super::sidecar_site::{ONE_SERVER, TWO_SHARDS};
use crate::support::cluster::{InProcessCluster, Member, Shape};

/// Set it to draw more sessions.
const SESSIONS_VARIABLE: &str = "RINGMASTER_TEST_SESSIONS";
const SESSIONS: u64 = 80;
const LARGE_BYTES: usize = 100_000;
/// So many large values or messages do not fit into the sockets of a client that does not read.
const BACKLOG: usize = 60;

/// Requests that belong together. A session changes each key that it watches, so a lost watch does not show.
const PHRASES: [&str; 36] = [
    "INCR a",
    "INCR b",
    "GET a",
    "RPUSH {a}l x y",
    "BLPOP {a}l 0.01",
    "INCR {a}l",
    "MSET b 5 {a}m 6",
    "EVAL \"return redis.call('incr', KEYS[1])\" 1 a",
    "SET a",
    "NONSENSE",
    "MULTI",
    "MULTI|INCR a",
    "MULTI|INCR a|SET a",
    "MULTI|INCR a|GET a|EXEC",
    "MULTI|SELECT 2|EXEC",
    "MULTI|CLIENT SETNAME queued|EXEC",
    "EXEC",
    "DISCARD",
    "WATCH a|INCR a",
    "WATCH a|INCR a|DISCARD",
    "WATCH a|INCR a|EXEC",
    "UNWATCH",
    "SELECT 2",
    "SELECT 99999",
    "CLIENT SETNAME shop",
    "CLIENT SETNAME 'my app'",
    "HELLO 3",
    "HELLO 4",
    "HELLO 2 AUTH guest guest SETNAME 'my app'",
    "AUTH guest guest",
    "AUTH guest wrong",
    "HELLO 3|CLIENT TRACKING ON",
    "HELLO 3|SUBSCRIBE news",
    "SUBSCRIBE news",
    "UNSUBSCRIBE news",
    "RESET",
];
/// Begins each session. A replica pins the connection after most of these.
const OPENINGS: [&str; 4] = ["PING", "HELLO 3|CLIENT TRACKING ON", "HELLO 3|SUBSCRIBE news", "BLPOP {a}l 0.01"];
/// Ends each session, and shows its state and its data.
const PROBE: &str = "INCR a|EXEC|MULTI|INCR a|EXEC|UNSUBSCRIBE other|ACL WHOAMI|CLIENT GETNAME|MGET a {a}m|GET b|RESET|\
                     MGET a {a}m|GET b|EXISTS {a}l";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    None,
    /// The primaries change between the requests and the reading of their replies.
    Handover,
    /// The sidecar loses its member, which may also stop being the primary.
    Loss {
        direction: Direction,
        hands_over: bool,
    },
}

#[derive(Debug)]
struct Step {
    pipeline: Vec<&'static str>,
    /// How many messages are published first, and read only after the fault.
    messages: usize,
    fault: Fault,
    /// Where the Service leads during the step.
    member: u32,
}

impl Step {
    fn hands_over(&self) -> bool {
        matches!(self.fault, Fault::Handover | Fault::Loss { hands_over: true, .. })
    }
}

fn draw(rng: &mut StdRng, has_losses: bool) -> Vec<Step> {
    let mut phrases = vec![*OPENINGS.choose(rng).unwrap()];
    phrases.extend((0..rng.gen_range(2..8)).map(|_| *PHRASES.choose(rng).unwrap()).chain([PROBE]));
    let mut requests = phrases.iter().flat_map(|phrase| phrase.split('|')).peekable();
    let mut steps = Vec::new();
    while requests.peek().is_some() {
        let fault = match rng.gen_range(0..20) {
            0 => Fault::Handover,
            1..=4 if has_losses => {
                let direction = *[Direction::Requests, Direction::Replies].choose(rng).unwrap();
                Fault::Loss { direction, hands_over: rng.gen_ratio(1, 5) }
            }
            _ => Fault::None,
        };
        let (pipeline, messages) = match rng.gen_range(0..100) {
            0 => (vec!["GET {a}large"; BACKLOG], 0),
            // Messages may be repeated around a loss.
            1..=3 if !matches!(fault, Fault::Loss { .. }) => (vec!["PING"; 4], BACKLOG),
            4..=25 => (requests.by_ref().take(rng.gen_range(2..6)).collect(), 0),
            _ => (requests.by_ref().take(1).collect(), 0),
        };
        steps.push(Step { pipeline, messages, fault, member: rng.gen_range(1..=4) });
    }
    steps
}

/// One run of a session.
struct Run {
    client: Client,
    admin: Client,
    messages: Vec<String>,
}

impl Run {
    fn new(client: Client, mut admin: Client) -> Self {
        assert_eq!(admin.ask("FLUSHALL"), "OK");
        assert_eq!(admin.ask(&format!("SETRANGE {{a}}large {LARGE_BYTES} x")), (LARGE_BYTES + 1).to_string());
        Self { client, admin, messages: Vec::new() }
    }

    fn send(&mut self, step: &Step, is_subscribed: bool) {
        for number in (0..step.messages).filter(|_| is_subscribed) {
            self.admin.ask(&format!("PUBLISH news {number:03}{}", "x".repeat(LARGE_BYTES)));
        }
        self.client.send_bytes(format!("{}\r\n", step.pipeline.join("\r\n")).as_bytes());
    }

    /// The replies to a step, and then its messages. Ends early if the connection does.
    fn receive(&mut self, step: &Step, is_subscribed: bool) -> Vec<String> {
        let mut replies = Vec::new();
        while replies.len() < step.pipeline.len() || is_subscribed && self.messages.len() < step.messages {
            let Some(mut reply) = self.client.reply_unless_closed() else { return replies };
            if reply.len() > 300 || reply.contains("server ") {
                // A reply to HELLO names its member.
                reply.truncate(20);
            }
            match reply {
                _ if reply.starts_with("[invalidate ") => {}
                // With a lost watch, the transaction is aborted before it is examined.
                _ if reply.contains("cannot use SELECT after WATCH") => replies.push("nil".to_owned()),
                _ if reply.starts_with("[message ") => self.messages.push(reply),
                _ => replies.push(reply),
            }
        }
        replies.append(&mut self.messages);
        replies
    }
}

/// Runs a session at both clusters. Returns false if it was closed.
fn compare(steps: &[Step], site: &FaultySite, reference: &Member, seed: u64) -> bool {
    let connect = || Client::connect(reference.proxy_port());
    site.route_to(steps[0].member);
    let mut undisturbed = Run::new(connect(), connect());
    let mut run = Run::new(site.connect(), site.direct());
    let hand_over = || site.cluster.ring().shards.keys().for_each(|shard| site.cluster.hand_over(*shard));
    let mut history = String::new();
    for step in steps {
        let is_subscribed = step.messages > 0 && undisturbed.admin.ask("PUBSUB NUMSUB news") == "[news 1]";
        undisturbed.send(step, is_subscribed);
        let expected = undisturbed.receive(step, is_subscribed);
        site.route_to(step.member);
        let held = if let Fault::Loss { direction, .. } = step.fault { Some(site.hold(direction)) } else { None };
        run.send(step, is_subscribed);
        held.iter().for_each(|held| held.until_lost());
        if step.hands_over() {
            hand_over();
        }
        held.iter().for_each(|held| held.cut());
        let replies = run.receive(step, is_subscribed);
        history += &format!("\n{:?} at {}: {:.200}", step.fault, step.member, step.pipeline.join("|"));
        assert_eq!(replies, expected[..replies.len().min(expected.len())], "seed {seed}:{history}");
        if replies.len() < expected.len() {
            let reasons = site.take_closes();
            let has = |reason| reasons.contains(&reason);
            let is_pipeline = step.pipeline.len() > 1;
            let is_listed = held.is_some()
                && (is_pipeline && (has("overtaken") || has("partial_reply"))
                    || step.pipeline.contains(&"EXEC") && (has("command") || has("long_reply"))
                    || expected[replies.len()..].iter().any(|reply| reply.starts_with('-')) && has("error"));
            assert!(is_listed, "seed {seed}: closed after {replies:?}, for {reasons:?}:{history}");
            return false;
        }
        held.into_iter().for_each(|held| held.deliver_late());
    }
    true
}

fn check(shape: Shape, has_losses: bool) {
    let site = FaultySite::new(Shape { moves_after_requests: (!has_losses).then_some(3), ..shape }, Member::port);
    let undisturbed = InProcessCluster::new("reference", Shape { members: 1, copies: 1, ..shape });
    let reference = undisturbed.primary_of(ShardId(0));
    for cluster in [&site.cluster, &undisturbed] {
        let mut admin = Client::connect(cluster.primary_of(ShardId(0)).proxy_port());
        until("a user", || admin.ask("ACL SETUSER guest on >guest ~* &* +@all") == "OK");
        for member in &cluster.members {
            until("the user is known", || Client::connect(member.port()).ask("AUTH guest guest") == "OK");
        }
    }
    let sessions = std::env::var(SESSIONS_VARIABLE).map_or(SESSIONS, |count| count.parse().unwrap());
    let is_whole = |seed: &u64| compare(&draw(&mut StdRng::seed_from_u64(*seed), has_losses), &site, reference, *seed);
    let whole = (0..sessions).filter(is_whole).count() as u64;
    assert!(whole >= sessions * 3 / 4, "only {whole} sessions were not closed");
}

#[test]
fn moves_show_nothing_with_one_server() {
    check(ONE_SERVER, false);
}

#[test]
fn moves_show_nothing_with_two_shards() {
    check(TWO_SHARDS, false);
}

#[test]
fn losses_show_only_the_listed_closes_with_one_server() {
    check(ONE_SERVER, true);
}

#[test]
fn losses_show_only_the_listed_closes_with_two_shards() {
    check(TWO_SHARDS, true);
}
