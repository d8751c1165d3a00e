"""Forwarded requests while the stage, the members or the source's primaries change. No client here retries."""

import contextlib
import itertools
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from replacement import ready_ports, ready_proxy_ports, replace, until
from servers import HOST
from tripwire import Tripwire


@contextlib.contextmanager
def repeating(*steps):
    """Calls each step with 1, 2, 3… on a thread of its own, from before the block until after it."""
    stop, done = threading.Event(), [0] * len(steps)

    def repeat(index):
        while not stop.wait(0.002):
            steps[index](done[index] + 1)
            done[index] += 1

    def make_progress():
        before = list(done)
        until(lambda: all(run.done() or done[at] > before[at] + 3 for at, run in enumerate(runs)), "no progress", 60)

    with ThreadPoolExecutor(len(steps)) as pool:
        runs = [pool.submit(repeat, index) for index in range(len(steps))]
        try:
            make_progress()
            yield make_progress
            make_progress()
        finally:
            stop.set()
        for run in runs:
            run.result()


def counters(client, tag):
    """Steps that notice a lost, doubled or reordered write."""
    a, b, c, d = (f"{{{tag}}}{name}" for name in "abcd")
    script = client.register_script("return redis.call('INCR', KEYS[1])")

    def pipelined(n):
        replies = client.pipeline(transaction=False).incr(a).mget(a, b).incr(b).get(b).execute()
        assert replies == [n, [b"%d" % n, b"%d" % (n - 1) if n > 1 else None], n, b"%d" % n]

    def transaction(n):
        assert client.pipeline().incr(c).incr(c).execute() == [2 * n - 1, 2 * n]

    def scripted(n):
        assert script([d]) == n

    return pipelined, transaction, scripted


def messages(client, name):
    pubsub = client.pubsub()
    pubsub.subscribe(name)
    assert pubsub.get_message(timeout=30)

    def step(n):
        sent = [b"%d.%d" % (n, part) for part in range(5)]
        for message in sent:
            client.publish(name, message)
        assert [pubsub.get_message(timeout=30)["data"] for _ in sent] == sent

    return step


@pytest.mark.parametrize("shards", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_no_request_fails_across_an_aborted_hold_and_the_cut_over(servers, targets, shards):
    wire = Tripwire(servers.standalone())
    target = targets.following(wire, shards=shards, copies=2)
    target.until(lambda: len(ready_ports(target.playground)) == 2 * shards)
    ports = (ready_proxy_ports if shards > 1 else ready_ports)(target.playground)
    one, other = target.node(port=ports[0]), target.node(port=ports[-1], socket_timeout=90)
    wire.actions[rb"PAUSE\r\n\$\d\r\n[1-9]"] = lambda: False
    with ThreadPoolExecutor() as pool:
        blocked = pool.submit(other.blpop, "queue")
        with repeating(*counters(one, "a"), *counters(other, "b"), messages(one, "a"), messages(other, "b")):
            target.cut_over()
        one.rpush("queue", "job")
        assert blocked.result() == (b"queue", b"job")
    assert not wire.actions and int(wire.source.call("GET", "{a}a")) < int(one.get("{a}a"))


@pytest.mark.slow
@pytest.mark.parametrize("cluster_mode", [False, True])
def test_no_request_fails_while_the_primary_is_replaced(servers, targets, cluster_mode):
    source = servers.standalone()
    target = targets.following(source, cluster_mode=cluster_mode, copies=2)
    target.until(lambda: len(ready_ports(target.playground)) == 2)
    primary, replica = (one for role in ("Primary", "Copy") for one in target.playground.members() if one.role == role)
    port = replica.proxy_port if cluster_mode else replica.port
    direct, indirect = target.client(port=primary.port), target.node(port=port, socket_timeout=90)
    script = indirect.script_load("return 7")

    def count(n):
        assert direct.incr("direct") == n

    with ThreadPoolExecutor() as pool:
        blocked = pool.submit(indirect.blpop, "queue")
        with repeating(count, *counters(indirect, "a"), messages(indirect, "a")):
            replace(target.playground, {primary.name})
        source.call("RPUSH", "queue", "job")
        assert blocked.result() == (b"queue", b"job")
    assert indirect.evalsha(script, 0) == 7


@pytest.mark.slow
def test_no_request_fails_while_the_source_migrates_a_slot(servers, targets):
    source = servers.cluster(shards=2)
    client, slot = targets.following(source).node(), redis.crc.key_slot(b"b")
    with repeating(*counters(client, "b")) as make_progress:
        for old, new in itertools.permutations(source.servers):
            old_id, new_id = old.call("CLUSTER", "MYID"), new.call("CLUSTER", "MYID")
            new.call("CLUSTER", "SETSLOT", slot, "IMPORTING", old_id)
            old.call("CLUSTER", "SETSLOT", slot, "MIGRATING", new_id)
            for key in old.call("CLUSTER", "GETKEYSINSLOT", slot, 10):
                old.call("MIGRATE", HOST, new.port, key, 0, 30_000)
                time.sleep(0.1)
            make_progress()
            for server in new, old:
                server.call("CLUSTER", "SETSLOT", slot, "NODE", new_id)
            make_progress()
    errors = {name for server in source.servers for name in server.info("errorstats")}
    assert {"errorstat_ASK", "errorstat_TRYAGAIN"} <= errors


@pytest.mark.slow
def test_wait_counts_the_replicas_of_the_source_and_clients_follow_its_failover(servers, targets):
    source = servers.with_sentinel(password="old", tls=True, down_after_ms=2_000)
    client, replica = targets.following(source).node(), source.servers[1]
    exchange_messages = messages(client, "news")
    replica.process.send_signal(signal.SIGSTOP)
    assert [client.incr("count"), client.wait(1, 200)] == [1, 0]
    replica.process.send_signal(signal.SIGCONT)
    assert [client.wait(1, 0), client.wait(2, 0)] == [1, 1]

    source.fail_over()
    assert client.incr("count") == 2
    until(lambda: replica.call("PUBSUB", "NUMSUB", "news")[1], "the subscription is gone", 30)
    exchange_messages(1)


@pytest.mark.slow
def test_clients_follow_an_address_that_moves_to_another_primary(servers, targets):
    old = servers.standalone()
    new, wire = servers.standalone("valkey9", f"replicaof {HOST} {old.port}"), Tripwire(old)
    client = targets.following(wire).node()
    assert client.incr("count") == 1
    until(lambda: new.is_replicating() and new.call("GET", "count"), new.log, 60)
    new.call("REPLICAOF", "NO", "ONE")
    old.call("REPLICAOF", HOST, new.port)
    wire.source = new
    assert client.pipeline(transaction=False).incr("count").get("count").execute() == [2, b"2"]


@pytest.mark.slow
def test_only_reads_are_sent_again_after_a_broken_connection(servers, targets):
    wire = Tripwire(servers.standalone())
    target = targets.following(wire, copies=2)
    target.until(lambda: len(ready_ports(target.playground)) == 2)
    for port in ready_ports(target.playground):
        client = target.node(port=port)
        wire.actions = {rb"INCR": lambda: False, rb"STRLEN": lambda: False}
        with pytest.raises(redis.ConnectionError):
            client.incr("count")
        assert client.strlen("count") == 0 and not wire.actions

    wire.source.kill()
    with pytest.raises(redis.ResponseError, match="not executed: .*the source at"):
        client.get("count")
