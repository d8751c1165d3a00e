"""What would show only after the cut-over shows before it, and the source is never harmed."""

import os
import re

import pytest
import redis
from dataset import pipelined
from replacement import until
from servers import HOST, SCAN_ONLY, Endpoint
from workload import repeating

STORE = {"memory": {"max": "256Mi", "policy": "noeviction"}}


def test_a_copy_above_its_limit_is_cut_over_only_if_that_is_accepted(servers, targets):
    source = servers.standalone()
    target = targets.following(source, memory={"max": "32Mi"})
    fill = [("SET", f"k{number}", "x" * 1_000) for number in range(34_000)]
    pipelined(source.node(), fill)
    target.until(lambda: "--accept TooLittleMemory" in target.warnings())
    for flags in [], ["--dry-run"]:
        assert "TooLittleMemory: Shard 0" in target.refusal("--ignore-clients", *flags)
    pipelined(source.node(), [("DEL", key) for _, key, _ in fill[:9_000]])
    target.until(lambda: "TooLittleMemory" not in target.warnings())
    pipelined(source.node(), fill)
    target.until(lambda: "TooLittleMemory" in target.warnings())
    assert "Nothing refuses" in target.cut_over("--dry-run", "--accept", "TooLittleMemory")
    assert source.call("SET", "not fenced", 1)
    target.cut_over("--accept", "TooLittleMemory")


@pytest.mark.parametrize(
    ("lines", "spec", "losses"),
    [
        (["appendonly yes"], {}, {"Eviction", "Persistence"}),
        (["appendonly yes"], STORE, set()),
        (["maxmemory-policy allkeys-lfu"], {}, set()),
        (["maxmemory-policy volatile-lru"], {}, {"Eviction"}),
        (["maxmemory-policy allkeys-lru", "save 3600 1"], {"storage": {"type": "Ephemeral"}}, {"Persistence"}),
        (["appendonly yes", "appendfsync always"], STORE, {"Persistence"}),
    ],
)
def test_a_store_becomes_a_cache_only_if_that_is_accepted(servers, targets, lines, spec, losses):
    source = servers.standalone("valkey9", *lines)
    target = targets.following(source, follow={"accept": []}, **spec)
    if losses:
        refusals = target.refusal("--ignore-clients", "--dry-run").partition("would be refused")[2]
        assert set(re.findall(r"--accept (\w+)", refusals)) == losses
        assert f"{min(losses)}: " in target.refusal("--ignore-clients")
    target.cut_over(*(f"--accept={loss}" for loss in losses))


def test_a_lost_store_becomes_a_cache_only_if_that_is_accepted(servers, targets):
    source = servers.standalone()
    target = targets.following(source, follow={"accept": []})
    source.kill()
    assert "Eviction: " in target.refusal("--source-lost")
    target.cut_over("--source-lost", "--accept", "Eviction")


def test_scripts_move_into_cluster_mode_only_if_that_is_accepted(servers, targets):
    source = servers.standalone("valkey9", "maxmemory-policy allkeys-lru")
    source.call("EVAL", "return redis.call('GET', 'undeclared')", 0)
    target = targets.following(source, follow={"accept": []}, cluster_mode=True)
    assert "Scripts: " in target.refusal("--ignore-clients")
    target.cut_over("--accept", "Scripts")


def test_a_follower_without_auth_does_not_open_its_source(servers, targets):
    source = servers.standalone(password="old")
    source.call("SET", "card", "private")
    target = targets.following(source, auth=None)
    for words in ["GET", "card"], ["FLUSHALL"]:
        with pytest.raises(redis.AuthenticationError):
            target.call(*words)
    assert source.call("DBSIZE") == 1


def test_forwarding_into_two_shards_keeps_the_refusals_of_both_sides(servers, targets):
    source = servers.standalone("valkey9", 'rename-command FLUSHALL ""', password="old")
    source.node().mset({str(number): number for number in range(100)})
    target = targets.following(source, shards=2)
    proxy = Endpoint(target.playground.ports.proxy)
    for words, error in [(["FLUSHALL"], "unknown command"), (["SORT", "ids", "BY", "w_*"], "Cluster mode")]:
        with pytest.raises(redis.ResponseError, match=error):
            proxy.call(*words)
    assert source.call("DBSIZE") == 100
    assert proxy.call("EVAL", "return redis.call('GET', '7')", 0) == b"7"
    target.until(lambda: all(part in target.warnings() for part in [": flushall.", "runs scripts", "see spec.auth"]))
    assert proxy.call("FLUSHDB") and source.call("DBSIZE") == 0


@pytest.mark.slow
@pytest.mark.parametrize("lines", [[], SCAN_ONLY], ids=["psync", "scan"])
def test_a_large_key_does_not_make_a_nearly_full_source_evict(servers, targets, lines):
    source = servers.standalone("valkey9", "maxmemory-policy allkeys-lru", *lines)
    pipelined(source.node(), [("SET", f"session:{number}", "x" * 1_000) for number in range(30_000)])
    pipelined(source.node(), [("HSET", "catalog", number, os.urandom(1_000)) for number in range(15_000)])
    limit = int(source.info("memory")["used_memory"] / 0.9)
    source.call("CONFIG", "SET", "maxmemory", limit)
    target = targets.following(source, wait=False)
    if lines:
        assert target.problem()["reason"] == "SourceFull"
        source.call("CONFIG", "SET", "maxmemory", 0)
    target.caught_up()
    source.call("CONFIG", "SET", "maxmemory", limit)
    assert "left out 1 busy or large key" in target.cut_over()
    assert (source.info("stats")["evicted_keys"], target.call("HLEN", "catalog")) == (0, 15_000)


@pytest.mark.slow
@pytest.mark.parametrize("lines", [[], SCAN_ONLY], ids=["psync", "scan"])
def test_a_string_that_clients_could_not_use_stops_the_cut_over(servers, targets, lines):
    source = servers.standalone("valkey9", *lines)
    source.call("SETBIT", "seen", 640_000_000, 1)
    target = targets.following(source, memory={"max": "1Gi"})
    target.until(lambda: '"seen"' in target.warnings() and "memory.clients" in target.warnings())
    assert "LargeKeys" in target.refusal("--ignore-clients")
    with pytest.raises(redis.ResponseError, match="raise memory.clients"):
        target.call("GET", "seen")
    assert source.info("commandstats")["cmdstat_get"]["calls"] == 1
    source.call("DEL", "seen")
    target.cut_over()


@pytest.mark.slow
def test_readers_at_a_replica_and_brief_writers_stop_the_cut_over_and_probes_do_not(servers, targets):
    source = servers.standalone()
    replica = servers.standalone("valkey9", f"replicaof {HOST} {source.port}")
    until(replica.is_replicating, source.log)
    source.call("CONFIG", "SET", "min-replicas-to-write", 1)
    target = targets.following(source)
    with replica.node(client_name="reader") as reader:
        reader.get("price")
        assert "(reader)" in target.refusal()
    with repeating(lambda: source.call("INCR", "orders"), 0.1):
        assert "ClientsAtSource" in target.refusal()
    with repeating(lambda: source.call("PING"), 0.1):
        target.cut_over(ignore_clients=False)
    assert replica.call("CONFIG", "GET", "min-replicas-to-write")[1] == b"99"
    with repeating(lambda: source.call("INCR", "orders"), 0.1):
        target.until(lambda: "has refused writes" in target.warnings())
    assert "min-replicas-to-write was 1" in target.warnings()


@pytest.mark.slow
def test_a_source_at_maxclients_is_not_blamed_on_the_password(servers, targets):
    source = servers.standalone("valkey9", "maxclients 1", password="old")
    with source.node() as only:
        until(only.ping, source.log)
        assert "Raise its maxclients" in targets.following(source, wait=False).problem()["message"]
