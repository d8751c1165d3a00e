"""Sources that forbid PSYNC, as managed services do, and Redis 6.2: they are copied with SCAN and DUMP."""

import itertools
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from dataset import LIBRARY, assert_same, content, fill
from replacement import replace_everybody

NOTIFY = "notify-keyspace-events EA"
NO_PSYNC = 'rename-command PSYNC ""'
# The tests are the default user, who stands for the provider's console.
CUSTOMER = "user customer on >secret ~* &* +@all -psync -sync -replconf -config -acl -module -client -memory"
LOGIN = {"username": "customer", "password": "secret"}


def await_problem(target, reason):
    return target.until(lambda: (found := target.report().get("problem")) and found["reason"] == reason and found)


def change_silently(source):
    client = source.client()
    client.xreadgroup("workers", "ann", {"stream:large": ">"}, count=5)
    client.xack("stream:small", "workers", "2-2")
    for _, port in source.slots():
        source.node(port=port).function_delete("moved")
        source.node(port=port).function_load(LIBRARY.replace("moved", "later"))


def test_a_managed_source_is_followed_also_through_writes_without_a_notification(servers, targets):
    # Sorted sets send no notifications at first.
    source = servers.standalone("valkey9", CUSTOMER, "notify-keyspace-events Kg$lshxet")
    fill(source, databases=[0, 2])
    client = source.node()
    client.set("large", random.Random(1).randbytes(1_100_000))
    target = targets.following(source, follow={"holdSeconds": 10, "skipKeys": ["skipped*"]}, secret=LOGIN, wait=False)
    assert "notify-keyspace-events" in await_problem(target, "NotificationsOff")["message"]
    client.config_set("notify-keyspace-events", "KA")
    target.caught_up()
    client.swapdb(2, 5)
    target.playground.command("verify")

    # The cut-over does not verify again, so only its barrier brings these.
    client.append("large", "x")
    target.until(lambda: any('"large"' in one and "holdSeconds" in one for one in target.report()["warnings"]))
    client.rename(b"string:\x00\xff\r\n", b"\xfe:renamed")
    client.move("hash:small", 7)
    client.delete("set:small")
    change_silently(source)
    expected = content(source)
    client.set("skipped", 1)
    target.cut_over("--unfenced")
    assert_same(expected, target)
    assert not client.keys("ringmaster*")


def test_a_single_copy_needs_no_notifications_and_writes_nothing(servers, targets):
    source = servers.standalone("redis8", NO_PSYNC)
    fill(source, databases=[0, 15])
    changes = source.info()["rdb_changes_since_last_save"]
    assert_same(source, targets.importing(source.url))
    assert source.info()["rdb_changes_since_last_save"] == changes


@pytest.mark.slow
def test_a_wrong_password_is_named(servers, targets):
    source = servers.standalone("valkey9", CUSTOMER, NOTIFY)
    target = targets.following(source, secret=LOGIN | {"password": "mistaken"}, wait=False)
    assert "WRONGPASS" in await_problem(target, "SourceCredentials")["message"]
    assert "mistaken" not in target.output() + str(target.report())


@pytest.mark.slow
def test_a_cluster_is_cut_over_under_writes_without_losing_one(servers, targets):
    source = servers.cluster("redis7", NO_PSYNC, NOTIFY)
    fill(source)
    target = targets.following(source, follow={"holdSeconds": 10}, shards=2)
    change_silently(source)
    expected, stop, client = content(source), threading.Event(), target.client()

    def count():
        for n in itertools.takewhile(lambda _: not stop.wait(0.005), itertools.count()):
            assert client.incr(f"counter:{n % 10}") == n // 10 + 1
        return n + 1

    with ThreadPoolExecutor() as pool:
        counting = pool.submit(count)
        try:
            target.cut_over()
        finally:
            stop.set()
    assert sum(int(client.getdel(f"counter:{n}") or 0) for n in range(10)) == counting.result()
    assert_same(expected, target)


@pytest.mark.slow
def test_redis_6_is_followed_through_a_sentinel_failover(servers, targets):
    source = servers.with_sentinel("redis6", NOTIFY)
    fill(source)
    target = targets.following(source)
    source.fail_over()
    source.call("SET", "after", 1, "PXAT", 4_000_000_000_000)
    target.caught_up()
    target.cut_over()
    assert target.node().dbsize() == source.node().dbsize()
    assert abs(target.node().pexpiretime("after") - 4_000_000_000_000) <= 1_000


@pytest.mark.slow
def test_our_replacements_need_no_new_scan(servers, targets):
    source = servers.standalone("valkey9", NO_PSYNC, NOTIFY)
    fill(source)
    target = targets.following(source, copies=2)
    scans = source.info("commandstats")["cmdstat_scan"]["calls"]
    replace_everybody(target.playground)
    source.call("SET", "after", 1)
    target.caught_up()
    assert source.info("commandstats")["cmdstat_scan"]["calls"] == scans
    target.cut_over()
    assert_same(source, target)


@pytest.mark.slow
def test_missed_notifications_start_the_copy_over_unless_the_source_is_empty(servers, targets):
    source = servers.standalone("valkey9", CUSTOMER, NOTIFY)
    fill(source)
    target = targets.following(source, secret=LOGIN)
    source.node().pipeline().client_kill_filter(_type="pubsub").delete("string:2").execute()
    target.playground.command("verify")

    source.call("CONFIG", "SET", "notify-keyspace-events", "")
    target.until(lambda: source.call("INCR", "unheard") and target.report()["problem"])
    source.call("CONFIG", "SET", "notify-keyspace-events", "EA")
    target.caught_up()
    source.node().pipeline().flushall().config_resetstat().mset({"a": 1, "b": 2}).execute()
    target.playground.command("verify")

    source.restart(empty=True)
    assert "2 keys" in await_problem(target, "SourceRewound")["message"]
    target.playground.command("accept-empty")
    target.caught_up()
    target.playground.command("verify")
