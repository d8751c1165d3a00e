"""Every library and framework works through `ringmaster-node sidecar` while members are replaced and shards are added
and removed. None may report an error, miss a message or run a job twice.

Each member is replaced once, and five times in the tests marked `slow`. `ringmaster-node` and `timed` must be beside
RINGMASTER, where `ci/build` puts them.
"""

import collections
import contextlib
import socket
import subprocess
import threading
import time
import urllib.request

import pytest
import redis
import test_tenants
from buckets import secret, start_with_buckets
from memcached_requests import Server
from replacement import (
    HERE,
    JAVA,
    Program,
    Service,
    all_ended,
    ready_proxy_ports,
    replace_everybody,
    ruby,
    start_pair,
    until,
)
from test_memcached_ledgers import Ledger, Pymemcache, all_write
from test_memcached_ledgers import Program as MemcachedProgram
from test_subscribers import LISTENERS
from test_workers import WORKERS, Applications

pytestmark = [
    pytest.mark.timeout(1_500),
    pytest.mark.parametrize("rounds", [1, pytest.param(5, marks=pytest.mark.slow)]),
]
CLUSTER_CLIENTS = ["redis-py", "ioredis", "node-redis", "go-redis", "Jedis", "Lettuce", "redis-rs"]


class Sidecar:
    """Relays `ports` to these ports of Services."""

    def __init__(self, playground, *services):
        with contextlib.ExitStack() as stack:
            probes = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(len(services) + 1)]
            self.http_port, *self.ports = [probe.getsockname()[1] for probe in probes]
        routes = [f"{port}=127.0.0.1:{service}" for port, service in zip(self.ports, services, strict=True)]
        program = playground.program.with_name("ringmaster-node")
        self.process = subprocess.Popen([program, "sidecar", f"--http-port={self.http_port}", *routes])
        until(self.metrics, "the sidecar does not start")

    def metrics(self):
        with contextlib.suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{self.http_port}/metrics") as page:
            samples = (line.split() for line in page.read().decode().splitlines() if not line.startswith("#"))
            return {name.removeprefix("ringmaster_sidecar_"): float(value) for name, value in samples}

    def check(self):
        metrics = self.metrics()
        print(metrics)
        assert metrics["moves_total"] > 0
        disturbances = ("plain_connections", "resumptions_total", "connections_lost_total")
        assert not any(count for name, count in metrics.items() if name.startswith(disturbances))

    def end(self):
        self.process.kill()
        self.process.wait()


class Publisher(threading.Thread):
    """Publishes consecutive numbers."""

    def __init__(self, port):
        super().__init__(daemon=True)
        self.client, self.count, self.is_over = redis.Redis.from_url(f"redis://127.0.0.1:{port}"), 0, False
        self.start()

    def run(self):
        while not self.is_over:
            self.client.publish("news", self.count + 1)
            self.count += 1
            time.sleep(0.01)

    def end(self):
        self.is_over = True
        self.join()


def maintain(playground, rounds, shards=()):
    def has_shards(count):
        primaries = sum(member.role == "Primary" for member in playground.members())
        return primaries == count and not playground.status().get("moves") and playground.is_whole()

    for count in shards:
        playground.command("scale", str(count))
        until(lambda count=count: has_shards(count), lambda: playground.command("status"))
    for _ in range(rounds):
        began = time.monotonic()
        all_ended(playground, replace_everybody(playground))
        print(f"all members were replaced in {time.monotonic() - began:.0f} s")


@pytest.mark.parametrize(("mode", "shards"), [("standalone", 1), ("cluster", 1), ("cluster", 2)])
def test_libraries_notice_nothing(mode, shards, rounds, start_playground, started, tmp_path):
    # The playground has no stable addresses, so the members of a sharded cluster would linger for a minute.
    maintenance = {"lingerSeconds": 2} if mode == "cluster" else {}
    playground, service, where = start_pair(start_playground, tmp_path, mode, **maintenance)
    maintain(playground, 0, [shards])
    sidecar = started(Sidecar(playground, started(service).port))
    (port,), (variable,) = sidecar.ports, where

    def start(words, name):
        programs = playground.program.parent
        return started(Program(words, tmp_path / f"{name}.log", E2E_PROGRAMS=programs, **{variable: port}))

    workers = Applications({name: start(words, name) for name, words in WORKERS[mode].items()})
    workers.go_on()
    names = [*LISTENERS, "ActionCable"] if mode == "standalone" else LISTENERS
    listeners = {name: start([HERE / "listen", name], f"{name} listener") for name in names}
    names = CLUSTER_CLIENTS if mode == "cluster" else []
    timed = {name: start([HERE / "timed", name, "127.0.0.1", str(port)], f"timed {name}") for name in names}
    publisher = started(Publisher(port))
    until(lambda: all(one.said for one in [*listeners.values(), *timed.values()]), "not all of them have started")
    if mode == "cluster":
        assert len(redis.RedisCluster("127.0.0.1", port).get_primaries()) == shards

    maintain(playground, rounds, shards=[shards + 1, 1, shards] if mode == "cluster" else [])

    workers.go_on()
    assert publisher.is_alive()
    publisher.end()
    sidecar.check()
    for name, listener in listeners.items():
        until(lambda listener=listener: str(publisher.count) in listener.said, f"{name} misses the last message")
        heard = [int(line) for line in listener.said]
        # ActionCable passes messages to a pool of threads.
        heard = sorted(heard) if name == "ActionCable" else heard
        assert heard == list(range(heard[0], publisher.count + 1)), name
    for name, one in [*listeners.items(), *timed.items(), *workers.items()]:
        assert not one.crashes and not [line for line in one.said if line.startswith("!")], name
    workers.judge({})


def test_frameworks_in_buckets_notice_nothing(rounds, start_playground, started, tmp_path):
    playground = start_with_buckets(start_playground, tmp_path, 1, shop="OneShard", blog="OneShard")
    service = started(Service(playground, ready_proxy_ports))
    sidecar = started(Sidecar(playground, service.port, playground.ports.memcached))
    tenants = []
    for name in "shop", "blog":
        variables = secret(playground, name, sidecar.ports[0]) | {"MEMCACHED_PORT": sidecar.ports[1]}
        tenants.append(started(test_tenants.Tenant(variables, tmp_path)))
        tenants[-1].keeps_working(replaced=0)

    maintain(playground, rounds, shards=[2])

    for tenant in tenants:
        tenant.keeps_working(replaced=0)
        tenant.end(test_tenants.APPLICATIONS)
        for queue in test_tenants.WORKERS:
            tenant.ran_each_job(queue)
            assert set(collections.Counter(tenant.lines(f"{queue} worker", "done")).values()) == {1}, queue
        assert not tenant.lines("Celery", "missed")
        tenant.check(replaced=0)
    sidecar.check()


def test_memcached_clients_notice_nothing(rounds, start_playground, started, monkeypatch):
    # On a busy machine 800 ms may pass without a failover.
    monkeypatch.setenv("RINGMASTER_MEMCACHED_PATIENCE_MS", "30000")
    playground = start_playground("-f", str(HERE / "memcached.yaml"))
    sidecar = started(Sidecar(playground, playground.ports.memcached))
    (port,) = sidecar.ports
    commands = {
        "Dalli": [*ruby(), HERE / "dalli_writer.rb"],
        "spymemcached": [*JAVA, HERE / "java/SpymemcachedWriter.java"],
    }
    with contextlib.ExitStack() as stack:
        clients = {
            name: stack.enter_context(contextlib.closing(MemcachedProgram(words, port)))
            for name, words in commands.items()
        }
        ledgers = [Ledger(name, client) for name, client in (clients | {"pymemcache": Pymemcache(port)}).items()]
        for ledger in ledgers:
            until(lambda ledger=ledger: Server(port).ask(f"set {ledger.name} 0 0 1\r\n0") == ["STORED"], "no write")
            ledger.start()
            stack.callback(ledger.join)
            stack.callback(setattr, ledger, "is_over", True)
        all_write(ledgers)
        maintain(playground, rounds, shards=[3])
        all_write(ledgers)
    for ledger in ledgers:
        assert not ledger.errors and not ledger.wrong_counts, ledger.name
    sidecar.check()
