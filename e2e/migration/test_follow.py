"""Following by PSYNC: what the bridge copies, when it resumes, and when it stops."""

import contextlib
import itertools
import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from dataset import assert_same, content, fill, pipelined
from redis.crc import key_slot
from replacement import ready_ports, replace_everybody, until
from servers import HOST
from workload import ACROSS_DATABASES, ACROSS_SLOTS, WRITES, write

slow = pytest.mark.slow


def full_syncs(server):
    return server.info("stats")["sync_full"]


def bridge_pid(target):
    return target.until(lambda: target.bridge()["pid"])


def kill_bridge(target):
    pid = bridge_pid(target)
    os.kill(pid, signal.SIGKILL)
    target.until(lambda: target.bridge()["pid"] not in (None, pid))


def kill_primary(target):
    os.kill(next(one.pid for one in target.playground.members() if one.role == "Primary"), signal.SIGKILL)


@contextlib.contextmanager
def stopped(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def problem(target, reason):
    def message():
        found = target.report().get("problem")
        return found and found["reason"] == reason and found["message"]

    return target.until(message)


def verified(target):
    target.until(lambda: target.playground.attempt("verify").returncode == 0)


def assert_moves(source, target):
    verified(target)
    target.cut_over()
    assert_same(source, target)


def library(name):
    return f"#!lua name={name}\nredis.register_function('{name}', function() return 1 end)"


def change_functions(source):
    source.call("FUNCTION", "LOAD", library("dumped"))
    dump = source.call("FUNCTION", "DUMP")
    source.call("FUNCTION", "LOAD", library("flushed"))
    source.call("FUNCTION", "RESTORE", dump, "FLUSH")
    source.call("FUNCTION", "DELETE", "moved")
    source.call("FUNCTION", "LOAD", "REPLACE", library("loaded"))


@pytest.mark.parametrize(
    ("kind", "shards", "diskless"),
    [
        ("redis7", 1, "no"),
        ("redis8", 3, "yes"),
        ("valkey9", 1, "yes"),
        pytest.param("redis7", 3, "yes", marks=slow),
        pytest.param("redis8", 1, "no", marks=slow),
        pytest.param("valkey9", 3, "no", marks=slow),
    ],
)
def test_random_writes_arrive_once_through_broken_links(servers, targets, kind, shards, diskless):
    source = servers.standalone(kind, f"repl-diskless-sync {diskless}", "repl-backlog-size 16mb")
    lines = WRITES + ACROSS_SLOTS + (ACROSS_DATABASES if shards == 1 else "")
    fill(source, databases=[0, 5])
    write(source, 0, lines=lines)
    target = targets.following(source, shards=shards)
    source.node(db=5).flushdb()
    change_functions(source)
    for seed in range(1, 4):
        write(source, seed, 2_000, lines)
        target.until(lambda: source.call("CLIENT", "KILL", "TYPE", "replica"))
    # A resumed stream does not repeat the SELECT.
    source.node(db=12).incr("a")
    verified(target)
    kill_bridge(target)
    source.node(db=12).incr("a")
    source.node(db=12).move("a", 0)
    assert_moves(source, target)
    assert target.client().get("a") == b"2"
    assert full_syncs(source) == 1


@pytest.mark.parametrize("appendonly", [pytest.param("no", marks=slow), "yes"])
def test_an_empty_source_erases_nothing_until_that_is_accepted(servers, targets, appendonly):
    source = servers.standalone()
    source.node().mset({f"old:{n}": n for n in range(10)})
    target = targets.following(source)
    with stopped(bridge_pid(target)):
        source.restart(empty=True)
        source.call("CONFIG", "SET", "appendonly", appendonly)
        source.node().mset({f"new:{n}": n for n in range(20)})
    message = problem(target, "SourceRewound")
    assert "10 keys" in message and message.endswith(source.info()["run_id"])
    asked = source.info()["total_connections_received"]
    kill_bridge(target)
    until(lambda: source.info()["total_connections_received"] > asked + 50, "the bridge asks again")
    assert (problem(target, "SourceRewound"), full_syncs(source)) == (message, 0)
    target.playground.command("accept-empty")
    assert_moves(source, target)


@slow
def test_our_handovers_and_failovers_need_no_full_copy(servers, targets):
    source = servers.standalone()
    target = targets.following(source, copies=2)

    def disturb():
        target.until(lambda: len(ready_ports(target.playground)) == 2)
        replace_everybody(target.playground)
        target.until(lambda: len(ready_ports(target.playground)) == 2)
        kill_primary(target)

    with ThreadPoolExecutor() as pool:
        disturbed, seeds = pool.submit(disturb), itertools.count()
        while not disturbed.done():
            write(source, next(seeds), 20)
        disturbed.result()
    assert_moves(source, target)
    assert full_syncs(source) == 1


@slow
@pytest.mark.parametrize(("spec", "copies"), [({}, 2), ({"storage": {"type": "Volume"}}, 1)])
def test_a_restarted_shard_resumes_from_its_disk_or_is_copied_again(servers, targets, spec, copies):
    source = servers.standalone()
    target = targets.following(source, shards=3, **spec)
    write(source, 1)
    verified(target)
    kill_primary(target)
    assert_moves(source, target)
    assert full_syncs(source) == copies


@slow
@pytest.mark.parametrize("has_tier", [False, True])
def test_more_data_than_memory_goes_to_the_disk_tier_or_is_reported(servers, targets, has_tier):
    source = servers.standalone()
    spec = {"storage": {"type": "Volume", "tier": {"size": "1Gi"}}} if has_tier else {}
    target = targets.following(source, memory={"max": "64Mi"}, **spec)
    for value in ("x" * 100_000, "changed"):
        pipelined(source.raw(), (("APPEND", n, value) for n in range(1_000)))
    if has_tier:
        assert_moves(source, target)
    else:
        assert "memory.max" in problem(target, "TooLittleMemory")
        assert target.node().strlen(999) == 100_007
    assert (full_syncs(source), target.info("stats")["evicted_keys"]) == (1, 0)


@slow
def test_a_source_that_restarts_with_its_data_resumes_and_an_overrun_backlog_is_copied_again(servers, targets):
    source = servers.standalone("redis8", "repl-backlog-size 16kb")
    target = targets.following(source)
    write(source, 1)
    verified(target)
    source.restart()
    verified(target)
    assert full_syncs(source) == 0
    with stopped(bridge_pid(target)):
        source.call("CLIENT", "KILL", "TYPE", "replica")
        write(source, 2, 3_000)
    assert_moves(source, target)
    assert full_syncs(source) == 1


@slow
@pytest.mark.parametrize("loses_a_write", [False, True])
def test_a_sentinel_failover_needs_a_full_copy_only_if_it_loses_a_write(servers, targets, loses_a_write):
    source = servers.with_sentinel(down_after_ms=2_000)
    old, new = source.servers
    target = targets.following(source, shards=3)
    fill(source)
    old.call("CLIENT", "KILL", "TYPE", "normal")  # Sentinel reconnects, and reads the list of replicas.
    verified(target)
    with old.raw() as client:
        client.set("replicated", 1)
        assert client.wait(1, 30_000) == client.wait(2, 600) == 1
    assert len(source.sentinel.call("SENTINEL", "REPLICAS", "mymaster")) == 1
    new.call("CONFIG", "SET", "masterauth", "wrong", "masteruser", "nobody")
    new.call("CLIENT", "KILL", "TYPE", "master")
    old.call("SET" if loses_a_write else "PUBLISH", "lost", 1)
    verified(target)
    assert source.fail_over() is new
    write(source, 2)
    assert_moves(source, target)
    assert full_syncs(new) == int(loses_a_write)


@slow
@pytest.mark.parametrize(("kind", "shards"), [("redis7", 1), ("redis8", 2), ("valkey9", 3)])
def test_a_cluster_fails_over_and_reshards(servers, targets, kind, shards):
    source = servers.cluster(kind, replicas=1)
    giver, _, taker, _, promoted, _ = source.servers
    fill(source)
    target = targets.following(source, shards=shards, cluster_mode=True)
    giver.call("FLUSHALL")
    write(source, 1)
    promoted.call("CLUSTER", "FAILOVER")
    until(lambda: promoted in source.primaries(), promoted.log)
    write(source, 2)
    verified(target)
    before = [full_syncs(giver), full_syncs(promoted)]
    assert before == [2, 0]

    slot, (giver_id, taker_id) = key_slot(b"b"), (one.call("CLUSTER", "MYID") for one in (giver, taker))
    taker.call("CLUSTER", "SETSLOT", slot, "IMPORTING", giver_id)
    giver.call("CLUSTER", "SETSLOT", slot, "MIGRATING", taker_id)
    giver.call("MIGRATE", HOST, taker.port, "", 0, 30_000, "KEYS", *giver.call("CLUSTER", "GETKEYSINSLOT", slot, 999))
    problem(target, "SourceResharding")
    for server in (taker, giver):
        server.call("CLUSTER", "SETSLOT", slot, "NODE", taker_id)
    write(source, 3)
    verified(target)

    slot = key_slot(b"f")
    if kind == "redis8":
        taker.call("CLUSTER", "MIGRATION", "IMPORT", slot, slot)
    if kind == "valkey9":
        giver.call("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", slot, slot, "NODE", taker_id)
    until(lambda: kind == "redis7" or (range(slot, slot + 1), taker.port) in source.slots(), taker.log)
    write(source, 4)
    assert_moves(source, target)
    assert [full_syncs(giver), full_syncs(promoted)] == before


@slow
def test_a_command_that_cannot_be_replayed_stops_until_the_bridge_restarts(servers, targets):
    source = servers.standalone("redis8")
    source.node().mset({"a": 1, "skip:copied": 1})
    target = targets.following(source, follow={"skipKeys": ["skip:*"]}, shards=3)
    stops = [("RENAME a b", "NeedsOneServer"), ("XADD s IDMP p 1 * f v", "CommandFailed")]
    for copies, (line, reason) in enumerate(stops, 1):
        source.call(*line.split())
        assert " ".join(line.split()[:2]) in problem(target, reason)
        assert target.client().incr("forwarded") == full_syncs(source) == copies
        kill_bridge(target)
        verified(target)
    source.node().mset({"c": 1, "skip:streamed": 1})
    target.cut_over()
    assert set(content(target)) == {"functions", *((0, key) for key in (b"b", b"c", b"s", b"forwarded"))}
