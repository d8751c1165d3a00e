"""A Ringmaster follows a Ringmaster, as when one changes clusterMode or the Kubernetes cluster."""

import json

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
        assert "ClientsAtSource" in new.refusal() and "Tags" in new.warnings()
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
