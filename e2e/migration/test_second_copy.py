"""A second full copy overwrites the first in place, and deletes the keys that it has not seen at its end."""

import contextlib
import math
import os
from concurrent.futures import ThreadPoolExecutor

import pytest
from dataset import assert_same, content, fill, pipelined
from relay import Relay
from servers import SCAN_ONLY
from test_follow import (
    assert_moves,
    bridge_pid,
    full_syncs,
    kill_bridge,
    kill_primary,
    library,
    problem,
    stopped,
    verified,
)
from test_ringmaster_source import NOTIFY, as_source
from test_ways_on import BOTH_PATHS
from workload import repeating

slow = pytest.mark.slow
MIXED = "mixed ages"
MIB = 1 << 20


@pytest.fixture
def relay_to():
    with contextlib.ExitStack() as stack:
        yield lambda server: stack.enter_context(contextlib.closing(Relay(server)))


def write(endpoint, prefix, count, value_bytes=1_000):
    """The values are random, so that the source cannot compress them."""
    with endpoint.node() as client:
        for first in range(0, count, 1_000):
            numbers = range(first, min(first + 1_000, count))
            client.mset({f"{prefix}:{number}": os.urandom(value_bytes) for number in numbers})


def key_counter(target):
    """`INFO` describes the follower's own keys, unlike `DBSIZE`."""
    clients = [target.node(port=one.port) for one in target.playground.members() if one.role == "Primary"]
    return lambda: sum(db["keys"] for client in clients for db in client.info("keyspace").values())


@contextlib.contextmanager
def key_counts(target):
    count = key_counter(target)
    counts = [count()]
    with repeating(lambda: counts.append(count()), 0.005):
        yield counts
    assert len(counts) > 1


@contextlib.contextmanager
def missed_by(target, source):
    """The bridge learns of the writes in this block only from its next full copy."""
    with stopped(bridge_pid(target)):
        for server in getattr(source, "servers", [source]):
            for kind in "replica", "pubsub":
                server.call("CLIENT", "KILL", "TYPE", kind)
            server.call("DEBUG", "CHANGE-REPL-ID")
        yield


def stall_second_copy(target, source, relay, after_bytes, change=lambda: None):
    with missed_by(target, source):
        change()
        relay.stall_after(after_bytes)
    target.until(lambda: relay.has_stalled and MIXED in target.warnings())


@pytest.mark.timeout(300)
@pytest.mark.parametrize("keys", [10_000, pytest.param(200_000, marks=slow)])
def test_a_drain_at_a_ringmaster_source_costs_its_follower_no_key(targets, keys):
    old = targets.start(copies=2, config=NOTIFY)
    write(old, "key", keys, 10)
    new = targets.following(as_source(old))
    primary = next(member for member in old.playground.members() if member.role == "Primary")
    with key_counts(new) as counts:
        old.playground.command("cordon", primary.node)
        old.until(lambda: primary.pid not in [member.pid for member in old.playground.members()])
        verified(new)
    assert min(counts) == keys
    assert MIXED not in new.warnings()
    new.cut_over()
    assert new.call("DBSIZE") == keys


@BOTH_PATHS
def test_a_second_copy_ends_with_exactly_the_data_of_the_source(servers, targets, lines):
    source = servers.standalone("valkey9", *lines)
    fill(source, databases=[0, 3])
    write(source, "kept", 5_000)
    write(source, "deleted", 3_000, 1)
    source.call("FUNCTION", "LOAD", library("deleted"))
    target = targets.following(source)
    with key_counts(target) as counts:
        with missed_by(target, source):
            source.call("DEL", "set:small", "", *(f"deleted:{number}" for number in range(3_000)))
            source.call("SWAPDB", 3, 4)
            source.call("RENAME", "list:large", "string:2")
            source.call("RENAME", "string:3", "hash:large")
            source.call("PERSIST", "zset:large")
            source.call("SPOP", "set:large", 10)
            source.call("FUNCTION", "DELETE", "deleted")
        verified(target)
    assert min(counts) >= 5_000
    target.cut_over()
    assert_same(source, target)


@slow
@pytest.mark.parametrize("lines", [[], SCAN_ONLY], ids=["psync", "scan"])
def test_each_shard_of_the_source_deletes_only_its_own_keys(servers, targets, lines):
    source = servers.cluster("valkey9", *lines)
    client = source.client()
    pipelined(client, (("SET", number, number) for number in range(6_000)))
    target = targets.following(source, shards=2)
    with key_counts(target) as counts:
        with missed_by(target, source):
            client.delete(*map(str, range(1_000)))
        verified(target)
    assert min(counts) == 5_000
    target.cut_over()
    assert_same(source, target)


@BOTH_PATHS
def test_a_cut_over_waits_for_the_second_copy_through_crashes(servers, targets, relay_to, lines):
    source = servers.standalone("valkey9", *lines)
    write(source, "key", 8_000)
    source.call("SET", "deleted", 1)
    relay = relay_to(source)
    target = targets.following(relay)
    with key_counts(target) as counts, ThreadPoolExecutor() as pool:
        stall_second_copy(target, source, relay, 4 * MIB, lambda: source.call("DEL", "deleted"))
        relay.has_stalled = False
        kill_bridge(target)
        target.until(lambda: relay.has_stalled and MIXED in target.warnings())
        assert MIXED in target.playground.command("status")
        cut_over = pool.submit(target.cut_over)
        target.until(lambda: MIXED in str(target.report()["cutOverProblem"]))
        assert min(counts) == 8_001
        relay.resume()
        cut_over.result()
    assert min(counts) >= 8_000
    assert_same(source, target)


@slow
def test_a_second_copy_continues_through_our_own_failover(servers, targets, relay_to):
    source = servers.standalone()
    write(source, "key", 8_000)
    relay = relay_to(source)
    target = targets.following(relay, copies=2)
    target.until(target.playground.is_whole)
    stall_second_copy(target, source, relay, 3 * MIB, lambda: source.call("DEL", *(f"key:{n}" for n in range(999))))
    kill_primary(target)
    relay.resume()
    assert_moves(source, target)
    assert full_syncs(source) == 2


@BOTH_PATHS
def test_the_copy_serves_if_the_source_dies_during_a_second_copy(servers, targets, relay_to, lines):
    source = servers.standalone("valkey9", *lines)
    # Each list spans several pieces.
    pipelined(source.node(), (("RPUSH", number % 4, os.urandom(10_000)) for number in range(1_600)))
    relay = relay_to(source)
    target = targets.following(relay)
    expected = content(source)
    stall_second_copy(target, source, relay, 6 * MIB)
    relay.close()
    kill_bridge(target)
    problem(target, "SourceUnreachable")
    assert MIXED in target.warnings()
    target.cut_over("--source-lost")
    assert_same(expected, target)


@slow
@pytest.mark.parametrize("is_within_the_value", [True, False])
def test_a_value_that_is_too_long_for_one_record_is_never_served_in_part(
    servers, targets, relay_to, is_within_the_value
):
    source = servers.standalone()
    pipelined(source.node(), (("RPUSH", "long", os.urandom(10_000)) for _ in range(3_000)))
    # A snapshot has its databases in order.
    pipelined(source.node(db=1), (("SET", number, os.urandom(10_000)) for number in range(1_000)))
    relay = relay_to(source)
    target = targets.following(relay)
    copied_mib = 24 if is_within_the_value else 36
    stall_second_copy(target, source, relay, (copied_mib + 0.5) * MIB)
    target.until(lambda: target.report()["bytesDone"] // MIB == copied_mib)
    relay.close()
    if is_within_the_value:
        assert "CopyIncomplete" in target.refusal("--source-lost")
        assert key_counter(target)() == 1_001
    else:
        target.cut_over("--source-lost")
        assert_same(source, target)


@slow
@pytest.mark.parametrize("lines", [[], SCAN_ONLY], ids=["psync", "scan"])
def test_a_source_that_restarts_empty_during_a_second_copy_deletes_nothing(servers, targets, relay_to, lines):
    source = servers.standalone("valkey9", *lines)
    write(source, "key", 8_000)
    relay = relay_to(source)
    target = targets.following(relay)
    expected = content(source)
    stall_second_copy(target, source, relay, 4 * MIB)
    source.restart(empty=True)
    relay.resume()
    assert "8000 keys" in problem(target, "SourceRewound")
    target.cut_over("--source-lost")
    assert_same(expected, target)


@slow
def test_an_older_snapshot_does_not_overwrite_a_second_copy(servers, targets, relay_to):
    source = servers.standalone()
    write(source, "key", 8_000)
    relay = relay_to(source)
    target = targets.following(relay)
    source.save()
    write(source, "key", 8_000)
    target.playground.command("verify")
    expected = content(source)
    relay.stall_after(4 * MIB)
    target.playground.command("copy-again")
    target.until(lambda: relay.has_stalled and MIXED in target.warnings())
    source.kill()
    source.start()
    relay.stall_after(math.inf)
    problem(target, "SourceRewound")
    target.cut_over("--source-lost")
    assert_same(expected, target)


@slow
@pytest.mark.timeout(240)
@pytest.mark.parametrize("lines", [[], SCAN_ONLY], ids=["psync", "scan"])
def test_a_nearly_full_cluster_first_deletes_what_the_source_lacks(servers, targets, lines):
    source = servers.standalone("valkey9", *lines)
    write(source, "kept", 5_000)
    write(source, "old", 20_000)
    target = targets.following(source, memory={"max": "32Mi"})
    with key_counts(target) as counts:
        with missed_by(target, source):
            source.call("DEL", *(f"old:{number}" for number in range(20_000)))
            write(source, "new", 20_000)
        target.until(lambda: MIXED in target.warnings())
        target.caught_up()
    assert min(counts) >= 5_000 and max(counts) < 45_000
    assert full_syncs(source) == (0 if lines else 2)
    target.playground.command("verify")

    with missed_by(target, source):
        write(source, "more", 20_000)
    assert "memory.max" in problem(target, "TooLittleMemory")
    assert MIXED in target.warnings() and key_counter(target)() >= 25_000
