//! Tests refill tokens over sockets: with waits, transactions, scripts and ACL users, and across handovers and slot
//! migrations.

use ringmaster_ring::{ShardId, Slot, SlotRange};

use super::forwarding::Pair;
use super::harness::{Client, Node, until};
use crate::support::cluster::{InProcessCluster, SHAPE, Shape};

/// Requests a refill token for `b`, a key of the first shard.
const GET_TOKEN: &str = "GETEX b FILL 600 WAIT 600";
const FIRST: ShardId = ShardId(0);

fn token_in(reply: &str) -> String {
    let token = reply.trim_matches(['[', ']']).strip_prefix("nil ").filter(|token| token.starts_with('t'));
    token.unwrap_or_else(|| panic!("no token in {reply}")).to_owned()
}

fn refill(client: &mut Client, token: &str) -> String {
    client.ask(&format!("SET b row IFTOKEN {token}"))
}

#[test]
fn a_refill_wait_ends_with_a_timeout_the_next_token_or_the_value() {
    let node = Node::primary();
    let [mut first, mut second, mut third] = [(); 3].map(|()| node.connect());
    let old = token_in(&first.ask(GET_TOKEN));
    assert_eq!(second.ask("GETEX b FILL 600 WAIT 0.01"), "[nil nil]");
    for (client, count) in [(&mut second, 1), (&mut third, 2)] {
        client.send(GET_TOKEN);
        until("it waits", || node.engine.lanes.waiter_count() == count);
    }
    assert_eq!(first.ask("DEL b"), "0");
    let new = token_in(&second.reply());
    assert_eq!(refill(&mut first, &old), "nil");
    assert_eq!(refill(&mut second, &new), "OK");
    assert_eq!(third.reply(), "[row nil]");
    assert!(first.ask("INFO stats").contains("refill_keys:0\r\nrefill_tokens:2\r\nrefills_refused:1"));
}

#[test]
fn transactions_and_scripts_use_tokens_and_never_wait() {
    let node = Node::primary();
    let mut client = node.connect();
    let call = "redis.call('GETEX',KEYS[1],'FILL',600,'WAIT',0)";
    let token = token_in(&client.ask(&format!("EVAL return({call}) 1 b")));
    assert_eq!(client.ask(&format!("EVAL return({call}) 1 b")), "[nil nil]");
    let set = format!("SET b row IFTOKEN {token}");
    for request in ["MULTI", GET_TOKEN, &set, "DEL b", &set] {
        client.ask(request);
    }
    assert_eq!(client.ask("EXEC"), "[[nil nil] OK 1 nil]");
    let through_json = format!("cjson.decode(cjson.encode({call}))[2]");
    assert_eq!(client.ask(&format!("EVAL return(redis.call('SET',KEYS[1],1,'IFTOKEN',{through_json})) 1 b")), "OK");
}

#[test]
fn a_user_who_may_not_write_a_key_neither_holds_nor_stores_its_refill() {
    let node = Node::primary();
    let mut admin = node.connect();
    let mut reader = node.connect();
    assert_eq!(admin.ask("ACL SETUSER reader on nopass +@all %R~*"), "OK");
    assert_eq!(reader.ask("AUTH reader any"), "OK");
    assert!(reader.ask(GET_TOKEN).starts_with("-NOPERM"));
    let token = token_in(&admin.ask(GET_TOKEN));
    assert!(refill(&mut reader, &token).starts_with("-NOPERM"));
    assert_eq!(refill(&mut admin, &token), "OK");
}

#[test]
fn with_cluster_mode_off_a_forwarded_wait_continues_at_the_next_primary() {
    let mut pair = Pair::with(|_| {});
    let mut holder = pair.first.connect();
    let mut waiter = pair.second.connect();
    assert_eq!([holder.ask("SELECT 3"), waiter.ask("SELECT 3")], ["OK"; 2]);
    token_in(&holder.ask(GET_TOKEN));
    waiter.send(GET_TOKEN);
    until("it waits", || pair.first.engine.lanes.waiter_count() == 1);
    pair.hand_over();
    let token = token_in(&waiter.reply());
    holder.send(GET_TOKEN);
    until("it waits", || pair.second.engine.lanes.waiter_count() == 1);
    assert_eq!(refill(&mut pair.first.connect(), &token), "nil", "in another database");
    assert_eq!(refill(&mut waiter, &token), "OK");
    assert_eq!(holder.reply(), "[row nil]");
}

/// Moves the key to another member and back, and checks that older tokens are refused. The key is deleted while the
/// other member serves it, which leaves no record for the first member. Both clients connect to `port`.
fn check_round_trip(cluster: &InProcessCluster, port: u16, there: impl Fn(), back: impl Fn()) {
    let mut holder = Client::connect(port);
    let mut waiter = Client::connect(port);
    let home = cluster.primary_of(FIRST);
    let before = token_in(&holder.ask(GET_TOKEN));
    waiter.send(GET_TOKEN);
    until("it waits", || home.engine.lanes.waiter_count() == 1);
    assert_eq!(holder.ask("GET b"), "nil", "the wait does not block other clients");
    there();
    let between = token_in(&waiter.reply());
    assert_eq!(refill(&mut holder, &before), "nil");
    assert_eq!(holder.ask("DEL b"), "0");
    back();
    assert_eq!(cluster.primary_of(FIRST).id, home.id);
    let after = token_in(&holder.ask("GETEX b FILL 600"));
    assert_eq!([before, between, after].map(|token| refill(&mut holder, &token)), ["nil", "nil", "OK"]);
}

#[test]
fn a_primary_that_comes_back_accepts_no_old_token() {
    let cluster = InProcessCluster::new("tokens-handover", Shape { shards: 2, members: 2, ..SHAPE });
    let hand_over = || cluster.hand_over(FIRST);
    // The former primary forwards the requests of these clients.
    check_round_trip(&cluster, cluster.primary_of(FIRST).port(), hand_over, hand_over);
}

#[test]
fn a_slot_that_comes_back_accepts_no_old_token() {
    let cluster = InProcessCluster::new("tokens-move", Shape { shards: 2, ..SHAPE });
    let slots = SlotRange { first: Slot::new(3_200).unwrap(), last: Slot::of_key(b"b") };
    let there = || cluster.move_slots(slots, FIRST, ShardId(1));
    let back = || cluster.move_slots(slots, ShardId(1), FIRST);
    check_round_trip(&cluster, cluster.members[0].proxy_port(), there, back);
}
