"""What users of other caches have reported, with their numbers: at the primary and through its replica, with `memory.max: 256Mi`."""

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry
from replacement import until

PAGE = b"p" * 100_000


def connect(port):
    """A client that sends nothing twice, so that a connection that was cut off is seen."""
    return redis.Redis(port=port, retry=Retry(NoBackoff(), 0), socket_timeout=100, single_connection_client=True)


@pytest.fixture(params=["primary", "replica"])
def member(request, standalone_ports):
    with connect(standalone_ports[request.param]) as member:
        member.flushall()
        assert member.info("memory")["maxmemory"] == 256 << 20
        yield member
        member.flushall()


@pytest.fixture
def configure(member):
    """Changes a setting until the test ends."""
    before = {}

    def configure(name, value):
        before.update(member.config_get(name))
        member.config_set(name, value)

    yield configure
    for name, value in before.items():
        member.config_set(name, value)


def test_a_limiter_that_names_requests_by_time_counts_each(member):
    note = member.register_script(
        "local time = redis.call('TIME') redis.call('ZADD', KEYS[1], time[1], time[1] .. ':' .. time[2]) return time[2]"
    )
    microseconds = [int(note(keys=["window"])) for _ in range(200)]
    assert member.zcard("window") == 200
    assert any(time % 1_000 for time in microseconds)


def test_one_request_fills_a_set_with_more_than_a_million_members(member):
    # redis-py would take seconds to put the request together.
    ids = b"".join(b"$7\r\n%d\r\n" % number for number in range(1_000_000, 2_100_000))
    member.connection.send_packed_command([b"*1100002\r\n$4\r\nSADD\r\n$3\r\nids\r\n" + ids])
    assert member.connection.read_response() == 1_100_000
    assert member.smismember("ids", [1_000_000, 2_099_999, 2_100_000]) == [1, 1, 0]
    assert member.wait(1, 60_000) == 1, "the replica has its record"


def test_a_pipeline_that_reads_15_mb_and_writes_30_is_sent_before_a_reply_is_read(member):
    member.mset({f"page:{number}": PAGE for number in range(150)})
    pipeline = member.pipeline(transaction=False)
    for number in range(150):
        pipeline.get(f"page:{number}")
    for number in range(300):
        pipeline.set(f"page:{number}", PAGE)
    replies = pipeline.execute()
    assert (replies[:150].count(PAGE), replies[150:]) == (150, [True] * 300)


def test_a_transaction_and_a_reply_have_400_values_of_100_kb(member):
    keys = [f"page:{number}" for number in range(400)]
    transaction = member.pipeline()
    for key in keys:
        transaction.set(key, PAGE)
    assert transaction.execute() == [True] * 400
    assert member.mget(keys).count(PAGE) == 400


def test_a_value_has_40_mb(member):
    value = bytes(range(250)) * 160_000
    assert member.set("result", value)
    is_same = member.get("result") == value  # pytest would show how 40 MB differ.
    assert is_same


def test_a_tool_that_does_not_touch_keys_leaves_their_idle_time(member):
    member.set("old", "value")
    until(lambda: member.object("idletime", "old") >= 2, "the key does not become idle")
    member.client_no_touch("ON")
    assert member.get("old") == b"value"
    assert member.object("idletime", "old") >= 2
    member.client_no_touch("OFF")
    until(lambda: member.get("old") and member.object("idletime", "old") < 2, "GET does not touch the key")


def test_the_slow_log_has_every_command_at_threshold_0(member, configure):
    configure("slowlog-log-slower-than", 0)
    member.slowlog_reset()
    member.set("key", "value")
    member.get("key")
    member.lpush("list", "value")
    member.mget(["key"] * 1_000)
    names = [entry["command"].split()[0] for entry in reversed(member.slowlog_get(128))]
    sent = [b"SET", b"GET", b"LPUSH", b"MGET"]
    assert [name for name in names if name in sent] == sent


def test_a_member_that_takes_writes_calls_itself_master(member):
    assert member.set("key", "value")
    replication = member.info("replication")
    assert (replication["role"], replication["connected_slaves"]) == ("master", 1)


def test_expiry_is_heard_where_it_was_switched_on(member, configure):
    configure("notify-keyspace-events", "Egx")
    with member.pubsub() as subscriber:
        subscriber.subscribe("__keyevent@0__:expired")
        assert subscriber.get_message(timeout=60)["type"] == "subscribe"
        member.set("session", "value", px=100)
        assert subscriber.get_message(timeout=60)["data"] == b"session"


def test_info_has_what_status_pages_read(member):
    expected = {
        "server": "redis_version redis_mode os tcp_port uptime_in_seconds uptime_in_days",
        "clients": "connected_clients blocked_clients maxclients",
        "memory": "used_memory used_memory_human used_memory_rss used_memory_peak used_memory_peak_human maxmemory "
        "mem_fragmentation_ratio total_system_memory",
        "persistence": "rdb_last_save_time rdb_bgsave_in_progress rdb_last_bgsave_status aof_enabled",
        "stats": "total_connections_received total_commands_processed total_error_replies instantaneous_ops_per_sec "
        "instantaneous_input_kbps instantaneous_output_kbps keyspace_hits keyspace_misses expired_keys evicted_keys",
        "replication": "role connected_slaves",
        "cpu": "used_cpu_sys used_cpu_user",
    }
    by_default = set(member.info())
    for section, fields in expected.items():
        assert set(fields.split()) <= by_default & set(member.info(section))


def test_a_script_deletes_what_keys_finds_at_each_primary_of_a_cluster(cluster):
    script = (
        "local n = 0 for _, key in ipairs(redis.call('KEYS', ARGV[1])) do n = n + redis.call('DEL', key) end return n"
    )
    with redis.RedisCluster(host="127.0.0.1", port=cluster) as client:
        keys = [f"outdated:{number}" for number in range(100)]
        for key in keys:
            client.set(key, "value")
        deleted = [connect(node.port).eval(script, 0, "outdated:*") for node in client.get_primaries()]
        assert sum(deleted) == 100 and all(deleted)
        assert client.exists(*keys) == 0
