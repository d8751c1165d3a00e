//! Tests bucket isolation at one member: no command lets a bucket's user see or change the data of other tenants.

use std::io::Read;
use std::sync::Arc;

use ringmaster_engine::{Arity, CommandSpec, Flags, Handler, Keys, UnixMs, commands};
use ringmaster_node::serve::{ProxyPort, ServeConfig, maintain_buckets};
use ringmaster_ring::{BootId, Bucket, BucketPlacement, Database, Holder, MemberId, Ring, Slot, SlotRange};

use super::forwarding::Pair;
use super::harness::{Client, ME, Node, SILENCE, until_reply, with_secrets};
use crate::support::buckets::{PASSWORD, bucket};

const SHOP: u8 = 16;
const BLOG: u8 = 17;

fn put(ring: &mut Ring, name: &str, bucket: Bucket) {
    Arc::make_mut(&mut ring.buckets).buckets.insert(name.to_owned(), bucket);
}

fn node_with(shop: Bucket) -> Node {
    Node::with_first_ring(
        |config| config.cluster_mode = false,
        |ring| {
            put(ring, "shop", shop);
            put(ring, "blog", bucket(BLOG));
        },
    )
}

/// Logs in as the bucket `name`. It retries, because a member applies a ring shortly after it is published.
fn client_of(node: &Node, name: &str) -> Client {
    let mut client = node.connect();
    until_reply(&mut client, &format!("AUTH {name} {PASSWORD}"), "OK");
    client
}

/// Lists every command and subcommand, with the words of its name.
fn all_commands() -> Vec<(&'static CommandSpec, Vec<&'static str>)> {
    let of = |spec: &'static CommandSpec| match spec.subcommands().next() {
        None => vec![(spec, vec![spec.name])],
        Some(_) => spec.subcommands().map(|subcommand| (spec, vec![spec.name, subcommand])).collect(),
    };
    commands().flat_map(of).collect()
}

/// Builds requests for a command's minimum length and, if it is variadic, a few longer ones. The arguments are other
/// tenants' keys, database numbers, counts and patterns.
fn requests(spec: &CommandSpec, name: &[&str]) -> Vec<String> {
    let (least, most) = match spec.arity {
        _ if name.len() > 1 => (2, 6),
        Arity::Exactly(count) => (count, count),
        Arity::AtLeast(count) => (count, count + 2),
    };
    let arg_sets =
        [["k", "k", "k"], ["k", "0", "1"], ["k", "1", "17"], ["1", "k", "0"], ["*", "0", "*"], ["0", "17", "k"]];
    let request = |count: usize, args: [&str; 3]| {
        name.iter().copied().chain(args.into_iter().cycle()).take(count).collect::<Vec<_>>().join(" ")
    };
    let mut all: Vec<String> = (least..=most).flat_map(|count| arg_sets.map(|args| request(count, args))).collect();
    all.dedup();
    all
}

/// The commands that a bucket may use, apart from those that name their keys in the request.
const PERMITTED_WITHOUT_KEYS: &str = "asking auth client|caching client|capa client|forwarded client|getname client|getredir client|id client|info client|list \
    client|maint_notifications client|no-touch client|reply client|setinfo client|setname client|tracking client|trackinginfo \
    cluster|info cluster|keyslot cluster|myid cluster|myshardid cluster|nodes cluster|replicas cluster|shards \
    cluster|slaves cluster|slots clusterscan command|count command|docs command|getkeys command|getkeysandflags command|help command|info command|list config|get config|set dbsize discard echo \
    eval eval_ro evalsha evalsha_ro \
    exec flushall flushdb flushtag ft._list ft.create ft.dropindex ft.info ft.search hello info keys module|list multi ping psubscribe publish \
    pubsub|channels pubsub|help pubsub|numpat pubsub|numsub pubsub|shardchannels pubsub|shardnumsub punsubscribe quit randomkey readonly readwrite reset scan \
    script|exists script|flush script|help script|load script|show select \
    spublish ssubscribe subscribe sunsubscribe time unsubscribe unwatch wait waitaof watch";
const REFUSED_WITH_KEYS: &str = "memory|doctor memory|help memory|malloc-stats memory|purge memory|stats";

#[test]
fn a_bucket_may_use_commands_on_its_own_keys_and_a_short_list_of_others() {
    let node = node_with(bucket(SHOP));
    let mut permitted = Vec::new();
    let mut refused = Vec::new();
    for (spec, name) in all_commands() {
        // Use MULTI: queuing checks the user's permissions, but executes nothing before EXEC.
        let mut shop = client_of(&node, "shop");
        shop.ask("MULTI");
        let mut replies = requests(spec, &name).into_iter().map(|request| shop.ask(&request));
        let reply = replies.find(|reply| !reply.starts_with("-ERR wrong number")).unwrap();
        let has_keys = spec.keys != Keys::None && matches!(spec.handler, Handler::Data(_));
        match (reply.starts_with("-NOPERM User shop has no permissions to run"), has_keys) {
            (false, false) => permitted.push(name.join("|")),
            (true, true) => refused.push(name.join("|")),
            _ => {}
        }
    }
    assert_eq!(permitted, PERMITTED_WITHOUT_KEYS.split_ascii_whitespace().collect::<Vec<_>>());
    assert_eq!(refused.join(" "), REFUSED_WITH_KEYS);
}

#[test]
fn no_reply_depends_on_neighbours_and_no_request_changes_them() {
    let crowded = node_with(bucket(SHOP));
    let alone = node_with(bucket(SHOP));
    let mut neighbours = [client_of(&crowded, "blog"), crowded.connect()];
    for neighbour in &mut neighbours {
        for request in [
            "SET k secret TAGS 2 k 1",
            "HSET 1 secret secret",
            "RPUSH 0 secret",
            "SADD 17 secret",
            "CLIENT SETNAME secret",
        ] {
            assert!(!neighbour.ask(request).starts_with('-'), "{request}");
        }
        neighbour.ask("SUBSCRIBE blog:secret");
    }
    let digests =
        || ["k", "0", "1", "17", "*"].map(|key| crowded.engine.lanes.slot_digest(Slot::of_key(key.as_bytes())));
    let before = digests();
    let mut clients = [&crowded, &alone].map(|node| client_of(node, "shop"));
    for (spec, name) in all_commands() {
        // These commands return the time, the member's address or the client ID.
        let may_differ = ["client", "cluster", "hello", "info", "time"].contains(&spec.name);
        for request in requests(spec, &name) {
            let [with_neighbours, without] = match spec.handler {
                Handler::Session(_) => [&crowded, &alone].map(|node| client_of(node, "shop").ask(&request)),
                // Use a transaction, in which blocking commands do not block.
                Handler::Data(_) if spec.flags.has(Flags::BLOCKING) => clients.each_mut().map(|client| {
                    client.send("MULTI").send(&request).send("EXEC");
                    [(); 3].map(|()| client.reply()).join(" ")
                }),
                Handler::Data(_) => clients.each_mut().map(|client| client.ask(&request)),
            };
            assert!(
                !with_neighbours.contains("secret") && !with_neighbours.contains("blog"),
                "{request}: {with_neighbours}"
            );
            assert!(may_differ || with_neighbours == without, "{request}: {with_neighbours} is not {without}");
        }
        clients.iter_mut().for_each(|client| drop(client.ask("DEL k 0 1 17 *")));
    }
    for client in &mut clients {
        // The peak is sampled, so give it a value that no earlier sample exceeds.
        assert_eq!(client.ask("SETRANGE k 999999 v"), "1000000");
        client.ask("INFO memory");
        assert_eq!(client.ask("FLUSHALL"), "OK");
    }
    assert_eq!(digests(), before);
    neighbours[0].expect_silence();
    let counts =
        clients.map(|mut client| client.ask("INFO memory persistence replication stats clients keyspace commandstats"));
    assert_eq!(counts[0], counts[1]);
}

#[test]
fn no_database_number_gives_access_into_or_out_of_a_bucket() {
    let node = node_with(bucket(SHOP));
    let mut shop = client_of(&node, "shop");
    let mut owner = node.connect();
    assert_eq!(["SET k shop", "SELECT 0", "GET k"].map(|request| shop.ask(request)), ["OK", "OK", "shop"]);
    for request in
        ["SELECT 16", "SELECT 17", "COPY k k DB 0", "COPY k l DB 17", "MOVE k 0", "SWAPDB 0 16", "SWAPDB 0 1"]
    {
        assert!(shop.ask(request).starts_with('-'), "{request}");
    }
    for request in ["SELECT 16", "SWAPDB 0 16", "COPY k k DB 16"] {
        assert_eq!(owner.ask(request), "-ERR DB index is out of range");
    }
    assert_eq!(
        ["GET k", "DBSIZE", "FLUSHDB", "ACL USERS"].map(|request| owner.ask(request)),
        ["nil", "0", "OK", "[default]"]
    );
    assert_eq!(["MULTI", "SELECT 0", "GET k", "EXEC"].map(|request| shop.ask(request))[3], "[OK shop]");
    // A client leaves the bucket by logging in as another user, which is refused inside a transaction.
    let exec = ["MULTI", "AUTH default any", "GET k", "EXEC"].map(|request| shop.ask(request));
    assert_eq!(exec[3], "-EXECABORT Transaction discarded because of previous errors.");
    assert_eq!(["AUTH default any", "GET k"].map(|request| shop.ask(request)), ["OK", "nil"]);
    let mut shop = client_of(&node, "shop");
    assert_eq!(["RESET", "GET k"].map(|request| shop.ask(request)), ["RESET", "nil"]);
}

#[test]
fn a_buckets_writes_send_no_invalidations_or_notifications_to_other_users() {
    let node = node_with(bucket(SHOP));
    let mut shop = client_of(&node, "shop");
    let mut owner = node.connect();
    for request in ["HELLO 3", "CONFIG SET notify-keyspace-events KEA", "CLIENT TRACKING ON BCAST", "PSUBSCRIBE *"] {
        assert!(!owner.ask(request).starts_with('-'), "{request}");
    }
    assert_eq!(["SET k v", "FLUSHDB"].map(|request| shop.ask(request)), ["OK", "OK"]);
    owner.expect_silence();
    node.connect().ask("SET own v");
    assert!(owner.reply().contains("own"));
}

#[test]
fn requests_above_the_rate_limit_wait_or_are_refused_while_other_buckets_are_served() {
    // This shard has half of the slots, so it admits one request every two seconds.
    let node = node_with(Bucket { requests_per_s: Some(1), ..bucket(SHOP) });
    let mut delayed = client_of(&node, "shop");
    let mut rejected = client_of(&node, "shop");
    assert_eq!(rejected.ask("CLIENT FORWARDED IMPATIENT"), "OK");
    let refusal = (0..1_000).map(|_| rejected.ask("GET k")).find(|reply| reply != "nil").unwrap();
    assert!(refusal.starts_with("-THROTTLED "), "{refusal}");
    (0..100).for_each(|_| _ = delayed.send("INCR n"));
    let mut blog = client_of(&node, "blog");
    (1..=200).for_each(|n| assert_eq!(blog.ask("INCR n"), n.to_string()));
    assert_eq!(delayed.reply(), "1");
    assert!(client_of(&node, "shop").ask("CLIENT ID").parse::<u64>().is_ok(), "its clients can still connect");
    assert_eq!((0..99).map_while(|_| delayed.reply_within(std::time::Duration::from_millis(20))).nth(98), None);
}

#[test]
fn a_recreated_bucket_inherits_neither_the_connections_nor_the_keys_of_the_deleted_one() {
    let mut node = node_with(bucket(SHOP));
    let mut shop = client_of(&node, "shop");
    let mut blog = client_of(&node, "blog");
    assert_eq!([&mut shop, &mut blog].map(|client| client.ask("SET k v")), ["OK", "OK"]);
    node.publish_ring(|ring| put(ring, "shop", bucket(18)));
    shop.expect_closed();
    assert_eq!(client_of(&node, "shop").ask("GET k"), "nil");
    let ring = Arc::new(node.ring.clone());
    maintain_buckets(&node.engine, &|| Some(Arc::clone(&ring)), (UnixMs(1), 100), &|_| true);
    assert!(node.engine.bucket_uses().into_keys().eq([BLOG]));
    assert_eq!(blog.ask("GET k"), "v");
}

#[test]
fn a_member_with_a_stale_ring_forwards_no_client_into_a_recreated_bucket() {
    let modes: [fn(&mut ServeConfig); 2] =
        [|_| {}, |config| (config.cluster_mode, config.proxy_port) = (true, ProxyPort::At(0))];
    for mode in modes {
        let mut pair = Pair::with_services(with_secrets, mode);
        pair.publish_ring(|ring| put(ring, "shop", bucket(SHOP)));
        for node in [&pair.first, &pair.second] {
            client_of(node, "shop");
        }
        let port = pair.second.handle.as_ref().unwrap().proxy_port().unwrap_or(pair.second.port());
        let mut far = Client::connect(port);
        let mut near = client_of(&pair.first, "shop");
        assert_eq!([far.ask(&format!("AUTH shop {PASSWORD}")), far.ask("SET b first")], ["OK", "OK"]);
        pair.hand_over();
        assert_eq!(far.ask("SET b first"), "OK", "its own bucket takes it at the next primary");
        assert_eq!(client_of(&pair.second, "shop").ask("GET b"), "first");

        let port = pair.first.handle.as_ref().unwrap().proxy_port();
        if let Some(port) = port {
            near = Client::connect(port);
            assert_eq!(near.ask(&format!("AUTH shop {PASSWORD}")), "OK");
        }
        assert_eq!(near.ask("GET b"), "first");
        let mut witness = client_of(&pair.second, "shop");
        pair.second.publish_ring(|ring| put(ring, "shop", bucket(18)));
        witness.expect_closed();
        assert_eq!(client_of(&pair.second, "shop").ask("SET b second"), "OK");
        let mut received = Vec::new();
        near.send("GET b").stream.set_read_timeout(Some(SILENCE * 3)).unwrap();
        let _ = near.stream.read_to_end(&mut received);
        assert!(!String::from_utf8_lossy(&received).contains("second"));
    }
}

#[test]
fn a_flush_reaches_a_shard_whose_first_slots_migrate_away_meanwhile() {
    let configure = |config: &mut ServeConfig| config.proxy_port = ProxyPort::At(0);
    let holder = Holder { member: MemberId(3), boot: BootId(103) };
    let [mut source, mut target] = [ME, holder].map(|me| Node::as_member(me, with_secrets(), configure, |_| {}));
    let ports = [(MemberId(1), source.port()), (holder.member, target.port())];
    for node in [&mut source, &mut target] {
        node.publish_ring(|ring| {
            put(ring, "shop", bucket(SHOP));
            for (member, port) in ports {
                ring.members.get_mut(&member).unwrap().present.as_mut().unwrap().address.client_port = port;
            }
        });
        client_of(node, "shop");
    }
    let mut client = Client::connect(source.handle.as_ref().unwrap().proxy_port().unwrap());
    assert_eq!([client.ask(&format!("AUTH shop {PASSWORD}")), client.ask("SET c v")], ["OK", "OK"]);
    // On the upstream connection the flush is queued behind a request for the migrating slots, and is returned
    // unexecuted along with it. The slot of `c` does not migrate.
    let leaving = SlotRange::new(0, 3_999).unwrap();
    source.park_slots(&[leaving]);
    client.send("GET b").send("FLUSHDB").expect_silence();
    source.move_slots(leaving);
    target.publish_ring(|ring| ring.shards = source.ring.shards.clone());
    assert_eq!([client.reply(), client.reply()], ["nil", "OK"]);
    assert_eq!(source.engine.dbsize(Database::from_byte(SHOP)), 0);
}

#[test]
fn a_client_of_a_bucket_is_shown_in_database_0() {
    let node = node_with(bucket(SHOP));
    let info = client_of(&node, "shop").ask("CLIENT INFO");
    assert!(info.contains(" db=0 "), "{info}");
}

/// A node in cluster mode, with the bucket `jobs` in slot 544.
fn node_with_jobs() -> Node {
    let jobs = Bucket { placement: BucketPlacement::OneShard, ..bucket(16) };
    Node::with_first_ring(
        |_| {},
        |ring| {
            put(ring, "jobs", jobs);
        },
    )
}

#[test]
fn a_pipeline_that_enters_or_leaves_a_bucket_writes_to_the_right_slot() {
    let node = node_with_jobs();
    let mut client = client_of(&node, "jobs");
    for user in ["default", "jobs"] {
        client.send_bytes(&redis::pipe().cmd("AUTH").arg(user).arg(PASSWORD).set("b", user).get_packed_pipeline());
        assert_eq!([client.reply(), client.reply(), client.ask("GET b")], ["OK", "OK", user]);
    }
}

#[test]
fn keyless_requests_of_a_bucket_on_one_shard_wait_for_its_frozen_slot_and_follow_it() {
    let mut node = node_with_jobs();
    let slot = SlotRange::new(544, 544).unwrap();
    let mut clients = [(); 3].map(|()| client_of(&node, "jobs"));
    for (client, request) in clients.iter_mut().zip(["EVAL redis.call('rpush','q','x') 0", "SCRIPT LOAD return(1)"]) {
        assert_eq!([client.ask("MULTI"), client.ask(request)], ["OK", "QUEUED"]);
    }
    node.park_slots(&[slot]);
    for (client, request) in clients.iter_mut().zip(["EXEC", "EXEC", "DBSIZE"]) {
        client.send(request).expect_silence();
    }
    node.move_slots(slot);
    assert_eq!(clients.each_mut().map(Client::reply), ["-MOVED 544 127.0.0.1:7003"; 3]);
    assert_eq!(node.engine.lanes.key_count(), 0);
}
