"""A Ringmaster follows a Ringmaster, as when one changes clusterMode or the Kubernetes cluster."""

import json
import os
import signal
import socket

import pytest
import redis
from dataset import content, fill
from ledgers import assert_all_kept, running_ledgers
from replacement import ready_ports
from servers import HOST, Endpoint

NOTIFY = {"notify-keyspace-events": "EA"}


def as_source(old, port=None):
    old.url, old.secret = f"redis://{HOST}:{port or old.port}", {}
    return old


def proxy_port(target):
    return target.playground.ports.proxy


def filled(target):
    return {key: value for key, value in content(target).items() if "ledger-" not in repr(key)}


@pytest.mark.timeout(240)
def test_an_application_moves_from_a_pair_into_three_shards_and_loses_nothing(targets):
    old = targets.start(copies=2)
    replica = old.until(lambda: ready_ports(old.playground)[1:])[0]
    fill(old)
    with running_ledgers(old.port, "--plain", rate=50) as ledgers:
        new = targets.following(as_source(old, replica), shards=3, copies=2, wait=False)
        assert "notify-keyspace-events" in new.problem()["message"]
        old.call("CONFIG", "SET", "notify-keyspace-events", "EA")
        new.caught_up()
        assert "ClientsAtSource" in new.refusal()
        for ledger in ledgers:
            ledger.move(proxy_port(new))
            ledger.writing()
        new.cut_over(ignore_clients=False)
        for ledger in ledgers:
            ledger.writing()
        assert_all_kept(ledgers)
    assert filled(old).items() <= content(new).items()
    with pytest.raises(redis.ResponseError, match="NOREPLICAS"):
        old.call("SET", "forgotten", "writer")
    assert not new.report()["problem"]


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("port", ["cluster", "proxy"])
def test_shards_move_into_one_server_through_a_handover_at_the_source(targets, port):
    old = targets.start(shards=2, copies=2, config=NOTIFY)
    fill(old)
    new = targets.following(as_source(old, proxy_port(old) if port == "proxy" else None))
    with running_ledgers(new.port, "--plain", rate=50, writers=["go"]) as ledgers:
        primary = next(member for member in old.playground.members() if member.role == "Primary")
        old.playground.command("cordon", primary.node)
        new.until(lambda: "starts over" in new.output() or new.report()["problem"])
        old.until(lambda: primary.pid not in [member.pid for member in old.playground.members()])
        new.caught_up()
        new.cut_over()
        ledgers[0].writing()
        assert_all_kept(ledgers)
    with pytest.raises(redis.ResponseError, match="NOREPLICAS"):
        Endpoint(proxy_port(old)).call("SET", "forgotten", "writer")
    assert filled(old).items() <= content(new).items()


@pytest.mark.slow
def test_a_source_with_buckets_is_fenced_only_if_that_is_accepted(targets):
    old = targets.start(password="old", config=NOTIFY, buckets=["shop"])
    old.until(lambda: "shop" in json.dumps(old.info("follow")))
    as_source(old).secret = {"password": "old"}
    new = targets.following(old)
    assert "Buckets are not copied, and the fence stops their writes too: shop." in new.refusal("--ignore-clients")
    new.cut_over("--accept", "Buckets")


@pytest.mark.slow
def test_a_flushed_tag_stays_flushed_and_a_bloom_filter_carries_over(targets):
    old = targets.start(config=NOTIFY)
    old.call("SET", "price", "old", "TAGS", 1, "prices")
    old.call("BF.ADD", "seen", "ann")
    new = targets.following(as_source(old))
    new.playground.command("verify")
    old.call("FLUSHTAG", "prices")
    new.cut_over()
    assert (new.call("GET", "price"), new.call("BF.EXISTS", "seen", "ann")) == (None, 1)


def memcached(target, request):
    with socket.create_connection((HOST, target.playground.ports.memcached), 30) as client:
        client.sendall(request.encode() + b"\r\n")
        return client.makefile("rb").readline().decode().split()


def test_tags_and_memcached_flags_carry_over(targets):
    old = targets.start(config=NOTIFY, memcached=True)
    old.call("SET", "early", "old", "TAGS", 1, "prices")
    old.call("SET", "other", "old", "TAGS", 1, "others")
    assert memcached(old, "set item 42 0 1\r\nx") == ["STORED"]
    new = targets.following(as_source(old), follow={"accept": []}, memcached=True)
    old.call("SET", "late", "old", "TAGS", 2, "offers", "prices")
    assert memcached(old, "md item I") == ["HD"]
    new.cut_over()
    assert new.call("MGET", "early", "late", "other") == [b"old"] * 3
    new.call("FLUSHTAG", "prices")
    assert new.call("MGET", "early", "late", "other") == [None, None, b"old"]
    assert {"f42", "X"} <= set(memcached(new, "mg item f"))


def test_a_source_that_loses_one_small_shard_does_not_erase_the_copy(targets):
    old = targets.start(shards=2, config=NOTIFY)
    keys = {str(number): number for number in range(20)}
    Endpoint(proxy_port(old)).node().mset(keys)
    new = targets.following(as_source(old, proxy_port(old)))
    os.kill([one.pid for one in old.playground.members() if one.role == "Primary"][-1], signal.SIGKILL)
    new.until(lambda: new.problem()["reason"] == "SourceRewound")
    new.cut_over("--source-lost")
    assert new.call("DBSIZE") == len(keys)
