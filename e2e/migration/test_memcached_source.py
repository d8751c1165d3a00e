"""A cluster is warmed with the items of real memcached servers."""

import base64
import getpass
import socket
import subprocess

import pytest
from pymemcache.client.base import Client
from replacement import until
from servers import HOST, free_port


@pytest.fixture
def start_memcached():
    started = []

    def start(*flags):
        port = free_port()
        started.append(subprocess.Popen(["memcached", "-u", getpass.getuser(), "-l", HOST, "-p", str(port), *flags]))

        def listens():
            with socket.socket() as probe:
                return probe.connect_ex((HOST, port)) == 0

        until(listens, lambda: "memcached did not start", 60)
        return Client((HOST, port), default_noreply=False, timeout=30)

    yield start
    for process in started:
        process.kill()
        process.wait()


def url_of(*clients):
    return "memcached://" + ",".join(f"{HOST}:{client.server[1]}" for client in clients)


def test_items_of_several_servers_keep_their_flags_and_get_capped_lifetimes(start_memcached, targets):
    one, other, empty = start_memcached(), start_memcached(), start_memcached()
    items = {b"item:%d" % n: b"%d" % n for n in range(250)}
    items |= {b"100%25/+": b"", b"k" * 250: bytes(range(256)) * 3_000, b"lines": b"\r\nEN\r\n"}
    one.set_many(items | {"twice": 1, "skipped": 1, "stale": 1})
    one.raw_command("md stale I")
    other.set("twice", 2)
    other.set("short", "s", expire=900, flags=2**32 - 1)
    other.set("long", "l", expire=90_000)
    binary = b"a b\x00\xff\n"
    assert other.raw_command(b"ms %s 1 b\r\nb" % base64.b64encode(binary)) == b"HD"
    items |= {b"short": b"s", b"long": b"l", binary: b"b"}

    origin = {"url": url_of(one, other, empty, one), "maxTtlSeconds": 5_000, "skipKeys": ["skip*"]}
    target = targets.start(restoreFrom=origin, shards=2, memcached=True)
    client = target.client()
    assert {key: client.get(key) for key in client.scan_iter(count=1_000)} == items
    assert 0 < client.ttl("short") <= 900 < client.ttl("long") <= 5_000
    assert 900 < client.ttl("item:1") <= 5_000
    assert Client((HOST, target.playground.ports.memcached)).raw_command("mg short f") == b"HD f4294967295"
    assert one.raw_command("mg item:1 h t") == b"HD h0 t-1"


@pytest.mark.slow
def test_a_password_is_used_and_a_wrong_one_is_named(start_memcached, targets, tmp_path):
    (tmp_path / "users").write_text("ann:secret\n")
    server = start_memcached("-Y", tmp_path / "users")
    server.set("login", "ann secret")
    server.set("key", "value")
    origin = {"url": url_of(server), "secretName": "source"}
    refused = targets.start(restoreFrom=origin, secret={"username": "ann", "password": "mistaken"}, wait=False)
    refused.until(lambda: "refused the credentials" in refused.output())
    assert "mistaken" not in refused.output()
    client = targets.start(restoreFrom=origin, secret={"username": "ann", "password": "secret"}).client()
    assert client.keys() == [b"key"] and 0 < client.ttl("key") <= 300


@pytest.mark.slow
def test_an_unsuitable_server_is_named(start_memcached, servers, targets):
    not_memcached = servers.standalone().url.replace("redis", "memcached")
    for url, cause in (url_of(start_memcached("-X")), "lru_crawler metadump"), (not_memcached, "like memcached"):
        assert cause in targets.importing(url, wait=False).playground.failure()
