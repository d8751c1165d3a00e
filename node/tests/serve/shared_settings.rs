//! Tests that CONFIG SET at one member applies to all members, because the ring stores the settings.

use std::sync::mpsc::{Receiver, channel};

use ringmaster_node::peer::ProposalOutcome;
use ringmaster_node::serve::OnProposed;
use ringmaster_ring::{Author, Command, ConfigChange, Rejection, Ring};

use super::control_plane::FakeProposals;
use super::forwarding::Pair;
use super::harness::{Client, Node, SILENCE, TIMEOUT, until_reply};

const EVENTS: &str = "CONFIG GET notify-keyspace-events";

/// Two members, and the commands that they propose to the ring. The test acts as the ring's leader.
pub struct PairWithFakeLeader {
    pub pair: Pair,
    pub proposals: Receiver<(Command, OnProposed)>,
}

impl PairWithFakeLeader {
    pub fn new() -> Self {
        let pair = Pair::new();
        let (propose, proposals) = channel();
        for node in [&pair.first, &pair.second] {
            let propose = propose.clone();
            node.shared.attach(FakeProposals(propose));
        }
        Self { pair, proposals }
    }

    pub fn ring(&self) -> &Ring {
        &self.pair.first.ring
    }

    /// Waits for the next proposal, and commits or rejects it.
    pub fn decide_next(&mut self) {
        let proposal = self.proposals.recv_timeout(TIMEOUT).unwrap();
        self.decide(proposal);
    }

    /// Commits or rejects a proposal. The proposer gets the outcome before the members get the new ring.
    pub fn decide(&mut self, (command, answer): (Command, OnProposed)) {
        match self.ring().apply(&command) {
            Ok(next) => {
                answer(ProposalOutcome::Applied(next.epoch));
                self.publish(&next);
            }
            Err(rejection) => answer(ProposalOutcome::Rejected(rejection)),
        }
    }

    pub fn publish(&mut self, next: &Ring) {
        self.pair.publish_ring(|ring| {
            ring.config = next.config.clone();
            ring.users = next.users.clone();
        });
    }

    /// Sends CONFIG SET, commits the resulting proposal, and returns the reply.
    fn set(&mut self, client: &mut Client, words: &str) -> String {
        client.send(&format!("CONFIG SET {words}"));
        self.decide_next();
        client.reply()
    }

    pub fn expect_no_proposal(&self) {
        assert!(self.proposals.recv_timeout(SILENCE).is_err(), "there is nothing to commit");
    }
}

#[test]
fn config_set_at_one_member_applies_to_all() {
    let mut cluster = PairWithFakeLeader::new();
    let mut client = cluster.pair.second.connect();
    assert_eq!(cluster.set(&mut client, "notify-keyspace-events Ex slowlog-max-len 7"), "OK");
    assert_eq!(client.ask(EVENTS), "[notify-keyspace-events xE]", "at the primary");
    cluster.pair.hand_over();
    until_reply(&mut client, EVENTS, "[notify-keyspace-events xE]");
    until_reply(&mut client, "CONFIG GET slowlog-max-len", "[slowlog-max-len 7]");
    // Applications repeat their CONFIG SET at each start, which must not cause a proposal.
    assert_eq!(client.ask("CONFIG SET notify-keyspace-events Ex"), "OK");
    // Setting a fixed option to its current value is allowed, and causes no proposal either.
    assert_eq!(client.ask("CONFIG SET appendonly no"), "OK");
    cluster.expect_no_proposal();
}

#[test]
fn a_new_member_has_the_settings_before_it_serves_its_first_client() {
    let mut cluster = PairWithFakeLeader::new();
    let mut client = cluster.pair.first.connect();
    cluster.set(&mut client, "notify-keyspace-events Ex");
    let config = cluster.ring().config.clone();
    let node = Node::with_first_ring(|_| {}, |ring| ring.config = config);
    assert_eq!(node.connect().ask(EVENTS), "[notify-keyspace-events xE]");
}

#[test]
fn two_concurrent_config_sets_both_succeed() {
    let mut cluster = PairWithFakeLeader::new();
    let mut one = cluster.pair.first.connect();
    let mut other = cluster.pair.second.connect();
    one.send("CONFIG SET notify-keyspace-events Ex");
    other.send("CONFIG SET timeout 100");
    // Both proposals are based on the same ring, so one of them is rejected and proposed again.
    let both = [(); 2].map(|()| cluster.proposals.recv_timeout(TIMEOUT).unwrap());
    both.into_iter().for_each(|proposal| cluster.decide(proposal));
    cluster.decide_next();
    assert_eq!((one.reply(), other.reply()), ("OK".into(), "OK".into()));
    assert_eq!(cluster.ring().config.settings.len(), 2);
    cluster.expect_no_proposal();
}

#[test]
fn clients_cannot_change_a_setting_of_the_resource_and_removing_it_restores_the_default() {
    let mut cluster = PairWithFakeLeader::new();
    let mut client = cluster.pair.first.connect();
    let configure = |cluster: &mut PairWithFakeLeader, settings: &[(&str, &str)]| {
        let settings = settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let if_version = cluster.ring().config.version;
        let change = ConfigChange { if_version, author: Author::Resource, settings };
        let next = cluster.ring().apply(&Command::Config(change)).unwrap();
        cluster.publish(&next);
    };
    let before = client.ask("CONFIG GET timeout");
    configure(&mut cluster, &[("notify-keyspace-events", "KEA"), ("timeout", "77"), ("of-a-later-version", "1")]);
    until_reply(&mut client, "CONFIG GET timeout", "[timeout 77]");
    let refused = "-ERR CONFIG SET failed - the CacheCluster sets notify-keyspace-events: change it there";
    assert_eq!(client.ask("CONFIG SET notify-keyspace-events Ex"), refused);
    for (line, reply) in [("MULTI", "OK"), ("CONFIG SET timeout 1", "QUEUED")] {
        assert_eq!(client.ask(line), reply);
    }
    assert!(client.ask("EXEC").contains("the CacheCluster sets timeout"));
    assert_eq!(client.ask("CONFIG GET timeout"), "[timeout 77]", "nor for this member alone");
    // Applications may set the same values at each start, spelled differently.
    assert_eq!(client.ask("CONFIG SET notify-keyspace-events AKE timeout 77"), "OK");
    cluster.expect_no_proposal();
    configure(&mut cluster, &[("notify-keyspace-events", "KEA")]);
    until_reply(&mut client, "CONFIG GET timeout", &before);
}

#[test]
fn config_set_fails_without_a_leader() {
    let cluster = PairWithFakeLeader::new();
    let mut client = cluster.pair.first.connect();
    client.send("CONFIG SET timeout 5").expect_silence();
    cluster.proposals.recv_timeout(TIMEOUT).unwrap().1(ProposalOutcome::Unknown);
    assert_eq!(client.reply(), "-ERR CONFIG SET failed - the ring has no leader at present: try again");
    assert_eq!(client.ask("PING"), "PONG");
}

#[test]
fn a_transaction_does_not_wait_for_the_ring() {
    let mut cluster = PairWithFakeLeader::new();
    let mut client = cluster.pair.first.connect();
    for (line, reply) in [("MULTI", "OK"), ("CONFIG SET timeout 9", "QUEUED"), ("EXEC", "[OK]")] {
        assert_eq!(client.ask(line), reply);
    }
    assert_eq!(client.ask("CONFIG GET timeout"), "[timeout 9]");
    cluster.decide_next();
    assert_eq!(cluster.ring().config.settings["timeout"].value, "9");
}

/// Runs CONFIG SET for each of `settings` in one transaction.
fn set_in_transaction(client: &mut Client, settings: &[&str]) -> String {
    assert_eq!(client.ask("MULTI"), "OK");
    settings.iter().for_each(|words| assert_eq!(client.ask(&format!("CONFIG SET {words}")), "QUEUED"));
    client.ask("EXEC")
}

impl PairWithFakeLeader {
    fn decide_until(&mut self, name: &str, value: &str) {
        while self.ring().config.settings.get(name).is_none_or(|set| set.value != value) {
            self.decide_next();
        }
    }
}

#[test]
fn all_settings_of_a_transaction_reach_the_ring_even_if_it_has_no_leader_at_first() {
    let mut cluster = PairWithFakeLeader::new();
    let mut client = cluster.pair.first.connect();
    assert_eq!(set_in_transaction(&mut client, &["timeout 900", "notify-keyspace-events Ex"]), "[OK OK]");
    cluster.proposals.recv_timeout(TIMEOUT).unwrap().1(ProposalOutcome::Unknown);
    let stale = cluster.proposals.recv_timeout(TIMEOUT).unwrap();
    let if_version = cluster.ring().config.version;
    let settings = [("hz".to_owned(), "10".to_owned())].into();
    cluster.decide((Command::Config(ConfigChange { if_version, author: Author::Client, settings }), Box::new(drop)));
    cluster.decide(stale);
    cluster.decide_until("timeout", "900");
    cluster.decide_until("notify-keyspace-events", "xE");
}

#[test]
fn the_last_value_wins_even_if_the_ring_had_it_before_the_transaction() {
    let mut cluster = PairWithFakeLeader::new();
    let mut client = cluster.pair.first.connect();
    assert_eq!(cluster.set(&mut client, "timeout 500"), "OK");
    assert_eq!(set_in_transaction(&mut client, &["timeout 900"]), "[OK]");
    let delayed = cluster.proposals.recv_timeout(TIMEOUT).unwrap();
    assert_eq!(client.ask("CONFIG SET timeout 500"), "OK");
    cluster.decide(delayed);
    cluster.decide_until("timeout", "500");
    assert_eq!(client.ask("CONFIG GET timeout"), "[timeout 500]");
}

#[test]
fn a_transactions_setting_is_rolled_back_if_the_ring_rejects_it() {
    let cluster = PairWithFakeLeader::new();
    let mut client = cluster.pair.first.connect();
    let before = client.ask("CONFIG GET timeout");
    assert_eq!(set_in_transaction(&mut client, &["timeout 900"]), "[OK]");
    let too_many = Rejection::BadSettings { why: "too many".to_owned() };
    cluster.proposals.recv_timeout(TIMEOUT).unwrap().1(ProposalOutcome::Rejected(too_many));
    until_reply(&mut client, "CONFIG GET timeout", &before);
}
