"""What applications without a cluster client expect of one address. The cluster has two shards, and the clients reach
it at the proxy port: as `default`, in the bucket `spread`, and in the bucket `whole`, which is on one shard."""

import contextlib
import socket

import pytest
import redis
from buckets import password, start_with_buckets
from redis.backoff import NoBackoff
from redis.exceptions import ClusterCrossSlotError
from redis.retry import Retry
from replacement import ready_proxy_ports, until

ACROSS_SHARDS = ["default", "spread"]
USERS = [*ACROSS_SHARDS, "whole"]
PAGES = {f"page:{number}": "text" for number in range(100)}
FLUSH_BY_PREFIX = """
local cursor, deleted = '0', 0
repeat
    local page = redis.call('SCAN', cursor, 'MATCH', ARGV[1])
    for _, key in ipairs(page[2]) do deleted = deleted + redis.call('DEL', key) end
    cursor = page[1]
until cursor == '0'
return deleted
"""


@pytest.fixture(scope="module")
def shared(start_for_module, tmp_path_factory):
    folder = tmp_path_factory.mktemp("manifest")
    return start_with_buckets(start_for_module, folder, shards=2, spread="Spread", whole="OneShard")


@pytest.fixture(scope="module")
def proxy_ports(shared):
    """The proxy port of each member. A Service may lead to any of them."""
    return ready_proxy_ports(shared)


@pytest.fixture
def connect(proxy_ports):
    """Connects a client that sends nothing twice. The cluster starts empty."""
    options = {"retry": Retry(NoBackoff(), 0), "socket_timeout": 60, "decode_responses": True, "protocol": 2}
    with contextlib.ExitStack() as clients:

        def connect(user, port=proxy_ports[0], **more):
            client = redis.Redis(port=port, username=user, password=password(user), **options | more)
            return clients.enter_context(client)

        connect("default").flushall()
        yield connect


@contextlib.contextmanager
def configured(clients, name, value):
    """Changes a setting through the first client, and waits until all of them see it."""

    def change(value):
        clients[0].config_set(name, value)
        until(lambda: all(client.config_get(name) == {name: value} for client in clients), f"{name} is not set", 30)

    before = clients[0].config_get(name)[name]
    change(value)
    try:
        yield
    finally:
        change(before)


def set_many(client):
    """The transaction of Django's `set_many`."""
    batch = client.pipeline().mset(PAGES)
    for key in PAGES:
        batch.expire(key, 300)
    assert batch.execute() == [True] * (1 + len(PAGES))
    assert all(client.ttl(key) > 0 for key in PAGES)


def test_set_many_works_on_one_shard(connect):
    set_many(connect("whole"))


@pytest.mark.parametrize("user", ACROSS_SHARDS)
def test_set_many_spans_shards_only_if_transactions_may_be_split(connect, user):
    client = connect(user)
    with pytest.raises(ClusterCrossSlotError):
        set_many(client)
    assert client.dbsize() == 0
    with configured([connect("default")], "proxy-split-transactions", "yes"):
        set_many(client)


def test_a_worker_waits_for_several_queues_on_one_shard(connect):
    client = connect("whole")
    assert client.pipeline().sadd("queues", "default").lpush("queue:default", "job").execute() == [1, 1]
    assert client.brpop(["queue:urgent", "queue:default"], 2) == ("queue:default", "job")


def test_a_session_is_renamed_on_one_shard(connect):
    client = connect("whole")
    for number in range(8):
        old, new = f"guest:{number}", f"customer:{number}"
        client.hset(old, "cart", "3")
        client.expire(old, 1800)
        assert client.rename(old, new)
        assert client.hget(new, "cart") == "3" and client.ttl(new) > 0 and not client.exists(old)


@pytest.mark.parametrize("user", ACROSS_SHARDS)
@pytest.mark.parametrize("command", ["BRPOP urgent usual 2", "RENAME usual urgent"])
def test_an_atomic_command_is_refused_across_slots(connect, user, command):
    client = connect(user)
    client.lpush("usual", "job")
    with pytest.raises(ClusterCrossSlotError):
        client.execute_command(*command.split())
    assert client.lrange("usual", 0, -1) == ["job"]


@pytest.mark.parametrize("user", USERS)
def test_a_flush_of_database_1_spares_the_jobs_and_the_neighbours(connect, user):
    queue, caches = connect(user), {name: connect(name, db=1) for name in USERS}
    queue.rpush("jobs", "job")
    for cache in caches.values():
        cache.mset(PAGES)
    assert caches[user].llen("jobs") == 0
    caches[user].flushdb()
    assert {name: cache.dbsize() for name, cache in caches.items()} == dict.fromkeys(USERS, len(PAGES)) | {user: 0}
    assert queue.keys() == ["jobs"]


@pytest.mark.parametrize("user", ACROSS_SHARDS)
def test_a_keyless_script_that_scans_is_refused_across_shards(connect, proxy_ports, user):
    connect(user).mset(PAGES)
    for port in proxy_ports:
        client = connect(user, port)
        with pytest.raises(redis.ResponseError, match="shard"):
            client.eval(FLUSH_BY_PREFIX, 0, "page:*")
        assert client.dbsize() == len(PAGES)
        assert client.eval("return ARGV[1]", 0, "no key") == "no key"


def test_a_keyless_script_deletes_all_keys_of_its_bucket_on_one_shard(connect, proxy_ports):
    for port in proxy_ports:
        clients = {user: connect(user, port) for user in USERS}
        for client in clients.values():
            client.mset(PAGES)
        assert clients["whole"].eval(FLUSH_BY_PREFIX, 0, "page:*") == len(PAGES)
        assert [client.dbsize() for client in clients.values()] == [len(PAGES), len(PAGES), 0]


@pytest.mark.parametrize("user", USERS)
def test_each_expiry_is_heard_once_through_every_member(connect, proxy_ports, user):
    with configured([connect("default", port) for port in proxy_ports], "notify-keyspace-events", "xE"):
        listeners = [connect(user, port).pubsub() for port in proxy_ports]
        for listener in listeners:
            listener.subscribe("__keyevent@0__:expired")
            assert listener.get_message(timeout=60)["type"] == "subscribe"
        for name in USERS:
            client = connect(name)
            for key in PAGES:
                client.set(f"{name}:{key}", "text", px=100)
        for listener in listeners:
            heard = [listener.get_message(timeout=30)["data"] for _ in PAGES]
            assert sorted(heard) == sorted(f"{user}:{key}" for key in PAGES)
            assert listener.get_message(timeout=0.2) is None


@pytest.mark.parametrize("user", USERS)
def test_a_client_that_tracks_from_the_start_hears_of_each_change(connect, proxy_ports, user):
    writer = connect(user)
    writer.mset(PAGES)
    reads = "".join(f"CLIENT CACHING YES\r\nGET {key}\r\n" for key in PAGES)
    requests = f"HELLO 3 AUTH {user} {password(user)}\r\nCLIENT TRACKING ON OPTIN\r\n{reads}PING\r\n"
    for port in proxy_ports:
        with socket.create_connection(("127.0.0.1", port), 30) as reader, reader.makefile() as stream:
            reader.sendall(requests.encode())
            lines = map(str.strip, stream)
            while (line := next(lines)) != "+PONG":
                assert not line.startswith("-")
            writer.mset(PAGES)
            keys = (line for line in lines if line in PAGES)
            assert {next(keys) for _ in PAGES} == set(PAGES)


@pytest.mark.parametrize("user", USERS)
def test_a_lock_is_released_by_its_script(connect, proxy_ports, user):
    for port in proxy_ports:
        first, second = (connect(user, port).lock("lock", blocking=False) for _ in range(2))
        assert first.acquire() and not second.acquire()
        first.release()
        assert second.acquire()
        second.release()


def assert_counts_each_key(client):
    def counted(*request):
        before = client.info("stats")
        client.execute_command(*request)
        after = client.info("stats")
        return tuple(after[name] - before[name] for name in ("keyspace_hits", "keyspace_misses"))

    client.flushdb()
    for request in ("GET none", "HMGET none a b", "EXISTS none", "TTL none"):
        assert counted(*request.split()) == (0, 1), request
    assert counted("DBSIZE") == (0, 0)
    assert counted("MGET", *PAGES) == (0, len(PAGES))
    client.mset(PAGES)
    assert counted("MGET", "none", *PAGES) == (len(PAGES), 1)


@pytest.mark.parametrize("user", USERS)
def test_the_hit_ratio_counts_each_key(connect, proxy_ports, user):
    for port in proxy_ports:
        assert_counts_each_key(connect(user, port))


def test_the_hit_ratio_counts_each_key_without_cluster_mode(standalone_ports):
    for port in standalone_ports.values():
        with redis.Redis(port=port) as client:
            assert_counts_each_key(client)
