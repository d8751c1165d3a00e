"""Tools that look at a cache: redis_exporter itself, and the requests of RedisInsight, a desktop program, as its source has them. Each meets a primary and a
replica in both modes."""

import re

import pytest
import redis
from exporters import export
from replacement import LIBRARIES, until

EXPORTER = LIBRARIES / "exporter" / "usr" / "bin" / "prometheus-redis-exporter"
# For each type: what makes a key of it, and how RedisInsight asks for its length and for its first page.
TYPES = {
    "string": ("SET {} value", "STRLEN {}", "GETRANGE {} 0 30000"),
    "hash": ("HSET {} field value", "HLEN {}", "HSCAN {} 0 MATCH * COUNT 500"),
    "list": ("RPUSH {} value", "LLEN {}", "LRANGE {} 0 499"),
    "set": ("SADD {} value", "SCARD {}", "SSCAN {} 0 MATCH * COUNT 500"),
    "zset": ("ZADD {} 1 value", "ZCARD {}", "ZRANGE {} 0 499 WITHSCORES"),
    "stream": ("XADD {} * field value", "XLEN {}", "XREVRANGE {} + - COUNT 500"),
}


class Target:
    """The member that a tool is pointed at, and the primary of its shard, which has the keys with the tag `{tools}`."""

    def __init__(self, mode, role, ports):
        self.is_cluster, self.port = mode == "cluster", ports[role]
        self.role = "slave" if self.is_cluster and role == "replica" else "master"
        self.primary = redis.Redis(port=ports["primary"])


@pytest.fixture(params=["cluster primary", "cluster replica", "standalone primary", "standalone replica"])
def target(request):
    mode, role = request.param.split()
    if mode == "standalone":
        ports = request.getfixturevalue("standalone_ports")
    else:
        seed = request.getfixturevalue("cluster")

        def shard():
            with redis.RedisCluster(host="127.0.0.1", port=seed) as client:
                nodes = client.nodes_manager.slots_cache[client.keyslot("{tools}")]
                return len(nodes) > 1 and {"primary": nodes[0].port, "replica": nodes[1].port}

        ports = until(shard, "the shard has no replica")
    target = Target(mode, role, ports)
    for kind, (make, _, _) in TYPES.items():
        target.primary.execute_command(*make.format(f"{{tools}}:{kind}").split())
    yield target
    target.primary.delete(*(f"{{tools}}:{kind}" for kind in TYPES))


def test_redis_exporter_scrapes_a_member(target):
    metrics = export(EXPORTER, f"-redis.addr=127.0.0.1:{target.port}")
    assert (metrics["redis_up"], metrics['redis_exporter_last_scrape_error{err=""}']) == (1, 0)
    assert any(re.match(rf'redis_instance_info{{.*role="{target.role}"', name) for name in metrics)
    assert metrics['redis_db_keys{db="db0"}'] >= len(TYPES)
    for name in ("connected_clients", "memory_used_bytes", "memory_max_bytes", "config_maxclients"):
        assert metrics[f"redis_{name}"] > 0
    for name in ("commands_processed_total", "keyspace_hits_total", "evicted_keys_total", "slowlog_length"):
        assert f"redis_{name}" in metrics
    assert any(name.startswith("redis_commands_total{") for name in metrics)
    assert metrics.get("redis_cluster_slots_ok") == (16_384 if target.is_cluster else None)


def test_the_requests_of_redisinsight_are_answered(target):
    # The slow log may hold binary values of other tests.
    as_text = {"decode_responses": True, "encoding_errors": "replace"}
    connection = redis.Connection(port=target.port, protocol=2, socket_timeout=60, **as_text)

    def ask(request):
        connection.send_command(*request.split())
        return connection.read_response()

    assert ask("CLIENT SETNAME redisinsight-browser") == "OK"
    if target.is_cluster:
        assert "cluster_state:ok" in ask("CLUSTER INFO")
        assert "myself" in ask("CLUSTER NODES") and ask("CLUSTER SLOTS")
        assert ask("READONLY") == "OK"
    else:
        # It tells the kind of server by what is refused.
        for request in ("CLUSTER INFO", "SENTINEL MASTERS"):
            with pytest.raises(redis.ResponseError):
                ask(request)

    overview = dict(re.findall(r"^(\w+):(.*)\r$", ask("INFO"), re.MULTILINE))
    assert overview["role"] == target.role and re.match(r"keys=\d+,", overview["db0"])
    for field in ("used_memory", "connected_clients", "uptime_in_seconds", "instantaneous_ops_per_sec", "used_cpu_sys"):
        assert float(overview[field]) >= 0
    assert all("name" in module for module in ask("MODULE LIST"))
    assert [info and info[0] for info in ask("COMMAND INFO ft.info json.get ts.info")] == ["ft.info", "json.get", None]
    assert int(ask("CONFIG GET databases")[1]) >= 1
    assert "name=redisinsight-browser" in ask("CLIENT LIST")
    assert ask("DBSIZE") >= len(TYPES)
    assert isinstance(ask("SLOWLOG GET 50"), list) and len(ask("CONFIG GET slowlog*")) == 4

    for kind, (_, length, page) in TYPES.items():
        key, cursor, found = f"{{tools}}:{kind}", None, set()
        while cursor != "0":
            cursor, keys = ask(f"SCAN {cursor or 0} MATCH {{tools}}:* COUNT 10000 TYPE {kind}")
            found.update(keys)
        assert found == {key}
        assert (ask(f"TYPE {key}"), ask(f"TTL {key}")) == (kind, -1)
        assert ask(f"MEMORY USAGE {key} SAMPLES 0") > 0 and ask(length.format(key)) > 0
        assert "value" in str(ask(page.format(key)))
    assert ask("HTTL {tools}:hash FIELDS 1 field") == [-1]
    assert "last-entry" in ask("XINFO STREAM {tools}:stream") and ask("XINFO GROUPS {tools}:stream") == []
    connection.disconnect()
