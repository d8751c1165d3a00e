"""What applications see before the cut-over, on each path to the cluster. The last test cuts over."""

import http.client
import os
import signal
import socket
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import redis
from replacement import ready_ports, ready_proxy_ports, until
from servers import HOST, SCAN_ONLY
from test_follow import bridge_pid, stopped

LIBRARY = "#!lua name=shop\nredis.register_function('bump', function(keys) return redis.call('INCR', keys[1]) end)"
SHAPES = {
    "one-to-one": ("redis7", 1, 1),
    "one-to-two": ("valkey9", 1, 2),
    "three-to-two": ("valkey9", 3, 2),
    "redis8": ("redis8", 1, 1),
}
IN_CI = ["one-to-one", "three-to-two"]


@pytest.fixture(
    scope="module", params=[name if name in IN_CI else pytest.param(name, marks=pytest.mark.slow) for name in SHAPES]
)
def pair(request, module_servers, module_targets):
    """`new` has one address for all keys: a replica, or the proxy port. `old` is a client of the source."""
    kind, source_shards, shards = SHAPES[request.param]
    start = module_servers.cluster if source_shards > 1 else module_servers.standalone
    source = start(kind, "notify-keyspace-events E$", password="old")
    target = module_targets.following(source, shards=shards, copies=2)
    target.until(lambda: len(ready_ports(target.playground)) == 2 * shards)
    port = (ready_proxy_ports if shards > 1 else ready_ports)(target.playground)[-1]
    yield SimpleNamespace(source=source, target=target, port=port, old=source.client(), new=target.node(port=port))
    target.playground.end()


def connect(pair, **options):
    """Sends commands over one connection, and does not convert replies."""
    connection = pair.target.node(port=pair.port, **options).connection_pool.get_connection()

    def call(*words):
        connection.send_command(*words)
        return connection.read_response()

    return call


def subscriber(client, method, name):
    pubsub = client.pubsub()
    getattr(pubsub, method)(name)
    assert pubsub.get_message(timeout=30)["type"] == method
    return pubsub


def heard(pubsub, count):
    return [pubsub.get_message(timeout=30)["data"] for _ in range(count)]


def source_servers(pair):
    return getattr(pair.source, "servers", [pair.source])


def source_calls(pair, name):
    return sum(one.info("commandstats").get(f"cmdstat_{name}", {"calls": 0})["calls"] for one in source_servers(pair))


def test_old_and_new_clients_share_the_data(pair):
    assert pair.new.info()["loading"] == 0
    clients = [pair.old, pair.new, pair.target.client(), pair.target.client(protocol=3)]
    for key in "abcdef":
        assert [client.incr(key) for client in clients] == [1, 2, 3, 4]
    assert pair.new.mget(*"abcdef") == [b"4"] * 6
    pair.new.hset("hash", "field", b"x" * 300_000)
    assert connect(pair, protocol=3)("HGETALL", "hash") == {b"field": b"x" * 300_000}
    assert connect(pair)("HGETALL", "hash") == [b"field", b"x" * 300_000]
    assert pair.new.wait(1, 0) == 1


def test_replicas_answer_readonly_clients_from_the_source(pair):
    answers = []
    for port in ready_ports(pair.target.playground):
        pair.old.set("read", port)
        client = pair.target.node(port=port)
        client.readonly()
        try:
            answers.append(int(client.get("read")) == port)
        except redis.exceptions.MovedError:
            continue
    assert answers == [True, True]


def test_a_pipeline_keeps_its_order_and_stays_a_pipeline(pair):
    def reads():
        return sum(one.info("stats")["total_reads_processed"] for one in source_servers(pair))

    pipeline, before = pair.new.pipeline(transaction=False), reads()
    for number in range(1_000):
        pipeline.incr(f"piped{number % 10}").echo(number).get(f"piped{number % 10}")
    assert list(map(int, pipeline.execute())) == [n for i in range(1_000) for n in (i // 10 + 1, i, i // 10 + 1)]
    assert reads() - before < 1_000


def test_a_write_reaches_only_the_selected_database(pair):
    other = pair.target.node(port=pair.port, db=3)
    if pair.source.is_cluster:
        with pytest.raises(redis.ResponseError, match="out of range"):
            other.set("selected", 1)
    else:
        other.set("selected", 1)
        assert other.pipeline().incr("selected").select(4).set("selected", 7).execute() == [2, True, True]
        assert other.incr("selected") == 8
        assert [pair.source.node(db=db).get("selected") for db in (3, 4)] == [b"2", b"8"]
    assert pair.old.get("selected") is None


@pytest.mark.parametrize("event", ["nothing", "write", "reconnection"])
def test_exec_fails_if_a_watched_key_may_have_changed(pair, event):
    call = connect(pair)
    pair.old.set("watched", 1)
    call("WATCH", "watched")
    if event == "write":
        pair.old.set("watched", 1)
    for server in source_servers(pair) if event == "reconnection" else []:
        for client in server.node().client_list():
            if client["cmd"] == "watch":
                server.call("CLIENT", "KILL", "ID", client["id"])
    assert call("GET", "watched") == b"1"
    replies = [[call("MULTI"), call("PING"), call("INCR", "watched"), call("EXEC")][-1] for _ in range(2)]
    assert replies == ([[b"PONG", 2], [b"PONG", 3]] if event == "nothing" else [None, [b"PONG", 2]])


def test_scripts_and_functions_run_at_the_source(pair):
    assert pair.new.register_script("return redis.call('INCR', KEYS[1])")(["scripted"]) == 1
    assert pair.new.function_load(LIBRARY) == b"shop"
    assert [client.fcall("bump", 1, "scripted") for client in (pair.old, pair.new)] == [2, 3]
    with pytest.raises(redis.ResponseError, match="already exists"):
        pair.new.function_load(LIBRARY + " -- changed")
    assert pair.new.function_delete("shop") and pair.new.function_list() == []


def test_the_error_of_a_script_does_not_make_it_run_twice(pair):
    for error in "TRYAGAIN later", f"MOVED 1 {HOST}:{pair.source.port}":
        with pytest.raises(redis.ResponseError):
            pair.new.eval("redis.call('INCR', KEYS[1]) return {err = ARGV[1]}", 1, "once", error)
    assert pair.old.get("once") == b"2"


def test_blocking_commands_outlast_their_slices(pair):
    assert pair.new.blpop("jobs", 0.25) is None
    pair.old.xadd("events", {"n": 1}, "1-1")
    with ThreadPoolExecutor() as pool:
        popped, read = pool.submit(pair.new.brpop, "jobs"), pool.submit(pair.new.xread, {"events": "$"}, block=0)
        until(lambda: min(source_calls(pair, "brpop"), source_calls(pair, "xread")) >= 2, "no second slice", 30)
        pair.old.lpush("jobs", "one")
        pair.old.xadd("events", {"n": 2}, "2-1")
        assert popped.result() == (b"jobs", b"one")
        assert read.result() == [[b"events", [(b"2-1", {b"n": b"2"})]]]
    assert source_calls(pair, "xrevrange") == 1


def test_commands_on_all_keys_cover_each_key_once(pair):
    keys = sorted(b"key%d" % number for number in range(200))
    pair.old.set("flushed", 1)
    pair.new.pipeline(transaction=False).flushall().mset(dict.fromkeys(keys, 1)).execute()
    assert sorted(pair.old.scan_iter()) == sorted(pair.new.scan_iter()) == sorted(pair.new.keys()) == keys
    assert sorted(pair.target.client().scan_iter()) == keys
    assert pair.new.dbsize() == len(keys) and pair.new.randomkey() in keys
    slots, port = pair.target.slots()[0]
    pair.target.node(port=port).flushdb()
    assert sorted(pair.old.scan_iter()) == [key for key in keys if redis.crc.key_slot(key) not in slots]


def test_messages_travel_both_ways_once(pair):
    old = pair.source.node()
    ways = [("subscribe", "news"), ("subscribe", "news"), ("psubscribe", "ne*")]
    listeners = [subscriber(pair.new, *way) for way in ways] + [subscriber(old, *ways[0])]
    assert pair.new.pubsub_numsub("news") == [(b"news", 3)]
    assert [pair.new.publish("news", "new"), old.publish("news", "old")] == [4, 3]
    assert [heard(listener, 2) for listener in listeners] == [[b"new", b"old"]] * 4
    sharded = subscriber(pair.new, "ssubscribe", "news")
    pair.new.spublish("news", "new")
    pair.old.spublish("news", "old")
    assert heard(sharded, 2) == [b"new", b"old"]


def test_each_change_is_notified_once(pair):
    pair.new.config_set("notify-keyspace-events", "E$")
    events = subscriber(pair.new, "subscribe", "__keyevent@0__:append")
    for key in (b"notified%d" % number for number in range(50)):
        pair.old.append(key, "x")
        assert heard(events, 1) == [key]


def test_a_write_at_the_source_invalidates_client_caches_without_the_bridge(pair):
    pair.old.set("cached", "value")
    bridge = pair.target.bridge()["pid"]
    with socket.create_connection((HOST, pair.port), 30) as client, client.makefile("rb") as lines:

        def next_invalidation():
            client.sendall(b"GET cached\r\n")
            assert b"value\r\n" in lines
            pair.old.set("cached", "value")
            assert b"invalidate\r\n" in lines
            return lines.readline()

        client.sendall(b"HELLO 3\r\nCLIENT TRACKING ON\r\n")
        os.kill(bridge, signal.SIGSTOP)
        try:
            # The whole cache is invalidated until the source tracks keys.
            until(lambda: next_invalidation() == b"*1\r\n", "no single key is invalidated", 30)
        finally:
            os.kill(bridge, signal.SIGCONT)
        assert [lines.readline(), lines.readline()] == [b"$6\r\n", b"cached\r\n"]


def test_users_keep_their_limits(pair):
    pair.new.execute_command("ACL", "SETUSER", "narrow", "on", ">secret", "~own:*", "+@all")
    narrow = pair.target.node(port=pair.port, username="narrow", password="secret")
    until(
        lambda: all(pair.target.node(port=port).acl_getuser("narrow") for port in ready_ports(pair.target.playground)),
        "no user",
    )
    assert narrow.set("own:key", 1)
    for words in ["SET", "foreign", 1], ["EVAL", "return redis.call('SET', 'foreign', 1)", 0]:
        with pytest.raises(redis.exceptions.NoPermissionError):
            narrow.execute_command(*words)
    assert not pair.old.exists("foreign")


@pytest.mark.parametrize("password", ["old", pytest.param(None, marks=pytest.mark.slow)])
def test_the_scripts_of_a_restricted_user_run_under_its_own_login_at_the_source(servers, targets, password):
    rules = "~* &* +@all -@dangerous"
    source = servers.standalone("valkey9", f"user shop on >theirs {rules}", password=password)
    secret = source.secret | {"password.shop": "theirs", "password.mistaken": "wrong"}
    # Scripts cannot call this command, so the default user needs no login of its own.
    target = targets.following(source, secret=secret, config={"denied-commands": "shutdown"})
    for user in "shop", "mistaken", "unknown":
        target.call("ACL", "SETUSER", user, "on", ">ours", *rules.split())
    flush = "return redis.call('FLUSHALL')"
    for user in "mistaken", "unknown":
        with pytest.raises(redis.exceptions.NoPermissionError, match=f"password.{user}"):
            target.node(username=user, password="ours").eval(flush, 0)

    shop = target.node(username="shop", password="ours")
    for is_atomic in False, True:
        pipeline = shop.pipeline(transaction=is_atomic).set("count", 1).eval(flush, 0)
        replies = pipeline.eval("return redis.call('INCR', 'count')", 0).incr("count").execute(raise_on_error=False)
        assert "User shop has no permissions" in str(replies.pop(1))
        assert replies == [True, 2, 3]
    # This needs INFO at the source, which only the Secret's user may run.
    assert shop.wait(0, 0) == 0
    assert target.call("EVAL", flush, 0) == b"OK"


@pytest.mark.parametrize("lines", [[], SCAN_ONLY], ids=["psync", "scan"])
def test_wait_counts_our_replicas_only_once_they_have_the_write(servers, targets, lines):
    source = servers.standalone("valkey9", *lines)
    # Without PSYNC, the bridge usually delays the changes of so large a key.
    source.call("RPUSH", "jobs", os.urandom(2 << 20))
    target = targets.following(source, copies=2)
    target.until(lambda: len(ready_ports(target.playground)) == 2)
    clients = [target.node(port=port) for port in ready_ports(target.playground)]
    with stopped(bridge_pid(target)):
        for client in clients:
            assert client.rpush("jobs", "job") and client.wait(1, 300) == 0
    for client in clients:
        assert client.rpush("jobs", "job") and client.wait(1, 0) == 1
    source.kill()
    target.cut_over("--source-lost")
    assert target.call("LLEN", "jobs") == 5


@pytest.mark.parametrize("words", ["SET k v TAGS 1 t", "FLUSHTAG t", "GETEX k FILL 1", "MC.GET k v"])
def test_extensions_wait_for_the_cut_over(pair, words):
    with pytest.raises(redis.ResponseError, match="until the cut-over"):
        pair.new.execute_command(*words.split())


@pytest.mark.slow
def test_memcached_and_http_wait_for_the_cut_over(servers, targets):
    source = servers.standalone()
    target = targets.following(source, memcached=True)

    def set_by_memcached():
        with socket.create_connection((HOST, target.playground.ports.memcached), 30) as client:
            client.sendall(b"set key 0 0 1\r\nx\r\n")
            return client.makefile("rb").readline()

    def get_by_http():
        client = http.client.HTTPConnection(HOST, target.playground.ports.http_api, timeout=30)
        client.request("GET", "/keys/key")
        return client.getresponse().status

    assert set_by_memcached() == b"SERVER_ERROR this port is not available until the cut-over\r\n"
    assert get_by_http() == 503
    assert source.call("DBSIZE") == 0
    target.cut_over()
    assert [set_by_memcached(), get_by_http(), target.call("GET", "key")] == [b"STORED\r\n", 200, b"x"]


def test_a_client_that_has_finished_sending_gets_the_replies_it_wants(pair):
    with socket.create_connection(
        (HOST, ready_ports(pair.target.playground)[0] if not pair.target.is_cluster else pair.port), 30
    ) as client:
        client.sendall(b"CLIENT REPLY SKIP\r\n" + b"INCR sent\r\n" * 600)
        client.shutdown(socket.SHUT_WR)
        assert client.makefile("rb").read().split() == [b":%d" % number for number in range(2, 601)]


def test_scans_scripts_and_watches_stay_correct_across_the_cut_over(pair):
    names = {b"scanned%d" % number for number in range(600)}
    pair.new.mset(dict.fromkeys(names, 1))
    pair.new.sadd("set", *names)
    scans = [lambda at: pair.new.scan(at, "scanned*", 50), lambda at: pair.new.sscan("set", at, count=50)]
    begun = [scan(scan(0)[0])[0] for scan in scans]
    script, call = pair.new.script_load("return 7"), connect(pair)
    call("WATCH", "set")

    pair.target.cut_over()

    for scan, cursor in zip(scans, begun, strict=True):
        found = set()
        while cursor:
            cursor, page = scan(cursor)
            found.update(page)
        assert found == names
    assert pair.new.evalsha(script, 0) == 7
    assert [call("MULTI"), call("DEL", "set"), call("EXEC")][-1] is None
    assert pair.new.execute_command("SET", "tagged", 1, "TAGS", 1, "t") and not pair.old.exists("tagged")
