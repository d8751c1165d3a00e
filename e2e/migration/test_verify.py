"""`verify` finds every kind of difference, and reports none for keys that merely change."""

import contextlib
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from dataset import fill
from replacement import replace_everybody

UNREPLICATED = "redis.set_repl(redis.REPL_NONE) return redis.call(unpack(ARGV))"


def verify(target):
    result = target.playground.attempt("verify")
    found = target.report()["verification"]
    assert found["isFinished"] and not found["error"], found
    assert (result.returncode == 0) == (found["different"] == 0), result
    return found


@contextlib.contextmanager
def churn(source):
    """Keys change, return to earlier values, come, go and expire."""
    stop = threading.Event()

    def write():
        with source.client() as client:
            for n in itertools.takewhile(lambda _: not stop.wait(0.005), itertools.count()):
                client.incr("counter")
                client.set(f"toggle:{n % 3}", n % 2)
                client.set(f"lock:{n % 5}", 1, nx=True) or client.delete(f"lock:{n % 5}")
                client.set(f"brief:{n}", n, px=1 + n % 300)
                client.hset("fields", n, n)
                client.hpexpire("fields", 1 + n % 50, n)

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        try:
            yield
        finally:
            stop.set()
        writer.result()


def test_only_real_differences_are_reported_and_they_stop_the_cut_over(servers, targets):
    source = servers.standalone("valkey9")
    fill(source, databases=[0, 3])
    source.node().mset({f"{{page}}{n}": n for n in range(1_200)} | {"skipped:1": 1})
    target = targets.following(source, follow={"skipKeys": ["skipped:*"]})
    # Valkey does not replicate what this changes.
    source.call("XREADGROUP", "GROUP", "workers", "ann", "STREAMS", "stream:large", 0)
    found = verify(target)
    assert (found["equal"], found["different"]) == (source.node().dbsize() + source.node(db=3).dbsize() - 1, 0), found

    changes = {
        "SET string:2 other": "has a different value",
        "LMOVE list:large list:large LEFT RIGHT": "has a different value",
        "ZINCRBY zset:small 0.5 a": "has a different value",
        "SREM set:small a": "has a different value",
        "HSET hash:wide a other": "has a different value",
        "PFADD hyperloglog:sparse other": "has a different value",
        "XSETID stream:trimmed 9-9": "has a different value",
        "EXPIRE string:1 999999": "has a different expiry",
        "HEXPIRE hash:small 9999 FIELDS 1 a": "has different field expiries",
        "XACK stream:small workers 2-2": "has different consumer groups",
        "SET new 1": "is missing here",
        "DEL string:3": "exists only here",
    }
    for change in changes:
        source.node(db=3).eval(UNREPLICATED, 0, *change.split())
    source.call("DEBUG", "REPLICATE", "FUNCTION", "FLUSH")
    source.node().eval(UNREPLICATED, 0, "SETRANGE", "huge", 65 << 20, "x")
    with churn(source):
        found = verify(target)
    expected = {f'The key "{change.split()[1]}" in database 3 {how}.' for change, how in changes.items()}
    expected.add('The function library "moved" differs.')
    assert set(found["examples"][: found["different"]]) == expected

    source.node().eval(UNREPLICATED, 0, "DEL", *(f"{{page}}{n}" for n in range(1_200)))
    assert target.playground.attempt("cut-over", "--ignore-clients", "--accept", "LargeKeys").returncode != 0
    assert target.report()["verification"]["different"] == len(expected) + 1_200
    assert 'The key "huge" is too large to be compared.' in target.report()["verification"]["examples"]
    assert target.bridge()["stage"] == "Forwarding"


@pytest.mark.slow
@pytest.mark.parametrize("rules", ["", "-psync -watch"])
def test_it_passes_under_writes_while_members_are_replaced(servers, targets, rules):
    source = servers.cluster("valkey9", "notify-keyspace-events EA", f"user default on nopass ~* &* +@all {rules}")
    fill(source)
    target = targets.following(source, shards=2, copies=2)
    with churn(source), ThreadPoolExecutor() as pool:
        replacement = pool.submit(replace_everybody, target.playground)
        while True:
            found = verify(target)
            assert found["different"] == 0 and found["equal"] > 150, found
            if replacement.done():
                break
        replacement.result()
