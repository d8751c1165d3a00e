"""Applications that are set up for Sentinel find the cluster, and the Sentinel port gives access to nothing else."""

import socket

import pytest
import redis
from ledgers import assert_all_kept, running_ledgers
from replacement import (
    HERE,
    JAVA,
    LIBRARIES,
    Program,
    all_ended,
    ready_ports,
    ready_proxy_ports,
    replace_everybody,
    until,
)
from servers import Endpoint

PASSWORD = "of-the-data"
JAVA_WORKER = [*JAVA, HERE / "java" / "SentinelWorker.java"]
# Both sides get these on one connection, and must send the same bytes.
CONVERSATION = """PING
ping hello
ROLE
SENTINEL
SENTINEL get-master-addr-by-name other
SENTINEL MASTER MyMaster
SENTINEL SENTINELS other
SENTINEL SENTINELS mymaster
sentinel slaves mymaster
SENTINEL REPLICAS mymaster
HELLO 4
CLIENT GETNAME
CLIENT SETNAME "a b"
CLIENT SETNAME shop
CLIENT GETNAME
CLIENT SETINFO LIB-NAME test
UNSUBSCRIBE
SUBSCRIBE
SUBSCRIBE +switch-master +sdown +sdown
PSUBSCRIBE -o*
PING
UNSUBSCRIBE +sdown other
UNSUBSCRIBE
PUNSUBSCRIBE
PING
*x
"""


def start(targets, shards=1):
    target = targets.start(shards=shards, copies=2, password=PASSWORD, sentinel={"name": "mymaster"})
    target.until(lambda: len(ready_ports(target.playground)) == 2 * shards)
    return target


@pytest.fixture(scope="module")
def target(module_targets):
    return start(module_targets)


@pytest.fixture
def port(target):
    return target.playground.ports.sentinel


def replies(port, requests):
    """All that the server sends until it closes the connection."""
    with socket.create_connection(("127.0.0.1", port), timeout=30) as connection:
        connection.sendall(requests.replace("\n", "\r\n").encode())
        return connection.makefile("rb").read()


def test_replies_equal_those_of_a_real_sentinel(port, servers):
    real = servers.with_sentinel(replicas=0).sentinel.port
    for protocol in (2, 3):
        requests = f"HELLO {protocol}\n{CONVERSATION}"
        (hello, ours), (_, theirs) = (replies(at, requests).split(b"+PONG", 1) for at in (port, real))
        assert b"mode\r\n$8\r\nsentinel\r\n" in hello
        assert ours.splitlines() == theirs.splitlines() and b"punsubscribe" in ours


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("password", [None, PASSWORD, "of-the-old-sentinels"])
def test_the_primary_is_found_with_any_password(port, protocol, password):
    sentinel = redis.Sentinel([("127.0.0.1", port)], sentinel_kwargs={"password": password, "protocol": protocol})
    assert sentinel.sentinels[0].info()["master0"]["status"] == "ok"
    assert sentinel.master_for("mymaster", password=PASSWORD).set("key", "value")
    assert sentinel.slave_for("mymaster", password=PASSWORD).get("key") == b"value"
    with pytest.raises(redis.AuthenticationError):
        sentinel.master_for("mymaster").get("key")


def test_the_port_gives_access_to_nothing_else(target, port):
    sentinel = Endpoint(port, password=PASSWORD)
    for request in ("GET key", "CONFIG GET *", "ACL LIST", "CLIENT LIST", "PUBLISH news x", "SYNC", "SHUTDOWN"):
        with pytest.raises(redis.ResponseError, match="on the Sentinel port"):
            sentinel.call(*request.split())
    with pytest.raises(redis.ResponseError, match="fails over by itself"):
        sentinel.call("SENTINEL", "FAILOVER", "mymaster")
    assert sentinel.info("keyspace") == {}
    with sentinel.node().pubsub() as subscriber:
        subscriber.psubscribe("*")
        assert subscriber.get_message(timeout=30)["type"] == "psubscribe"
        assert target.call("PUBLISH", "news", "private") == 0
        subscriber.ping()
        assert subscriber.get_message(timeout=30)["type"] == "pong"


def test_a_client_of_the_port_cannot_take_much_memory(port):
    assert replies(port, "*2\n$4\nPING\n$1000000\n") == b"-ERR Protocol error: invalid bulk length\r\n"
    assert replies(port, "*1000000\n") == b"-ERR Protocol error: invalid multibulk length\r\n"
    many = "".join(f"SUBSCRIBE channel-{n}\n" for n in range(1_000))
    assert replies(port, f"{many}QUIT\n").endswith(b"too many subscriptions on the Sentinel port\r\n+OK\r\n")


def assert_members_look_like_the_primary(target):
    question = "SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster"
    address = Endpoint(target.playground.ports.sentinel).call(*question)
    for port in [int(address[1]), *(ready_proxy_ports if target.is_cluster else ready_ports)(target.playground)]:
        with target.node(port=port) as member:
            assert member.role()[0] == b"master"
            assert (member.info("replication")["role"], member.info()["redis_mode"]) == ("master", "standalone")
            assert member.execute_command(*question) == address
        with pytest.raises(redis.AuthenticationError):
            Endpoint(port).call(*question)


def work_through_a_replacement(target, folder, workers):
    """The ledgers use redis-py, ioredis and go-redis. Each of the other workers counts in a key of its own."""
    playground, port = target.playground, target.playground.ports.sentinel
    programs = [Program(words, folder / f"{words[-1]}.log", SENTINEL_PORT=port, PASSWORD=PASSWORD) for words in workers]

    def go_on():
        for program in programs:
            wanted = len(program.said) + 10
            until(lambda one=program, wanted=wanted: one.crashes or len(one.said) > wanted, program.log.read_text)
            assert not program.crashes, program.log.read_text()

    try:
        go_on()
        with running_ledgers(port, "--sentinel", "mymaster", "--password", PASSWORD) as ledgers:
            all_ended(playground, replace_everybody(playground))
            go_on()
            for ledger in ledgers:
                ledger.writing()
            assert_all_kept(ledgers)
    finally:
        for program in programs:
            program.end()
    for program in programs:
        # It may have been ended in the middle of its last line.
        assert program.said[:-1] == [str(count) for count in range(1, len(program.said))]


@pytest.mark.timeout(600)
def test_clients_work_while_every_member_is_replaced(target, tmp_path):
    assert_members_look_like_the_primary(target)
    work_through_a_replacement(target, tmp_path, [[*JAVA_WORKER, "Lettuce"]])


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_clients_of_several_shards_work_while_every_member_is_replaced(targets, tmp_path):
    target = start(targets, shards=2)
    assert_members_look_like_the_primary(target)
    work_through_a_replacement(target, tmp_path, [[*JAVA_WORKER, "Lettuce"], [*JAVA_WORKER, "Lettuce-MasterReplica"]])


@pytest.mark.slow
@pytest.mark.parametrize("library", ["Jedis", "Redisson", "node-redis"])
def test_other_libraries_connect(target, port, tmp_path, library):
    words = ["node", LIBRARIES / "node" / "sentinel.mjs"] if library == "node-redis" else [*JAVA_WORKER, library]
    program = Program(words, tmp_path / "log", SENTINEL_PORT=port, PASSWORD=PASSWORD)
    try:
        until(lambda: program.crashes or len(program.said) > 2, program.log.read_text)
    finally:
        program.end()
    assert program.said[:2] == ["1", "2"], program.log.read_text()


def test_the_port_follows_the_tls_setting(targets, servers):
    certificate, key, authority = (str(servers.certificates / name) for name in ("tls.crt", "tls.key", "ca.crt"))
    spec = {"tls": {"secretName": "certificate"}, "sentinel": {"name": "mymaster"}}
    port = targets.start("--tls", certificate, key, wait=False, **spec).playground.ports.sentinel
    tls = {"ssl": True, "ssl_ca_certs": authority}
    assert redis.Sentinel([("localhost", port)], sentinel_kwargs=tls).master_for("mymaster", **tls).set("key", "value")
    with pytest.raises(redis.RedisError, match="needs TLS"):
        Endpoint(port).call("SENTINEL", "MASTERS")
