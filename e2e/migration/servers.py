"""Real Redis and Valkey servers to migrate from: standalone, watched by Sentinel, or as a cluster."""

import functools
import itertools
import os
import pathlib
import shutil
import socket
import subprocess
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry
from replacement import until

KINDS = ["redis7", "redis8", "valkey9"]
HOST = "127.0.0.1"
SLOTS = 16_384
# The configuration of a server that can be followed only with SCAN and notifications.
SCAN_ONLY = ['rename-command PSYNC ""', "notify-keyspace-events EA"]
# Each worker of pytest-xdist has its own ports, above those of playgrounds and below the ephemeral ones.
FIRST_PORT = 20_000 + 500 * int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
PORTS = itertools.cycle(range(FIRST_PORT, FIRST_PORT + 500))


@functools.cache
def server_program(kind: str) -> str:
    return subprocess.check_output([pathlib.Path(__file__).with_name("server-program"), kind], text=True).strip()


def free_port() -> int:
    while True:
        port = next(PORTS)
        try:
            socket.create_server((HOST, port)).close()
        except OSError:
            continue
        return port


class Endpoint:
    """An address that speaks the Redis protocol, with the options of redis-py that it needs."""

    def __init__(self, port: int, is_cluster: bool = False, **login: Any) -> None:
        self.port, self.is_cluster, self.login = port, is_cluster, login

    def options(self) -> dict[str, Any]:
        return {"host": HOST, "port": self.port, "protocol": 2, "socket_timeout": 30, **self.login}

    def client(self, **options: Any) -> Any:
        """A cluster client for a cluster, and otherwise the same as `node`."""
        return redis.RedisCluster(**self.options() | options) if self.is_cluster else self.node(**options)

    def node(self, **options: Any) -> Any:
        """A client of one server. It never retries, because that would hide failures and repeat writes."""
        return redis.Redis(**self.options() | {"retry": Retry(NoBackoff(), 0)} | options)

    def raw(self, **options: Any) -> Any:
        """The same, but it does not convert replies."""
        client = self.node(**options)
        client.response_callbacks.clear()
        return client

    def call(self, *words: Any) -> Any:
        with self.raw() as client:
            return client.execute_command(*words)

    def info(self, *sections: str) -> Any:
        with self.node() as client:
            return client.info(*sections)

    def slots(self) -> list[tuple[range, int]]:
        """Ranges of slots, each with the port of its primary."""
        if not self.is_cluster:
            return [(range(SLOTS), self.port)]
        return [(range(first, last + 1), primary[1]) for first, last, primary, *_ in self.call("CLUSTER", "SLOTS")]


class Server(Endpoint):
    """One process. `url` and `secret` are what Ringmaster needs to follow it."""

    def __init__(
        self, kind: str, folder: pathlib.Path, lines: list[str], password: str | None, tls: pathlib.Path | None
    ) -> None:
        super().__init__(free_port(), password=password)
        self.kind, self.folder = kind, folder / str(self.port)
        self.url = f"{'rediss' if tls else 'redis'}://{HOST}:{self.port}"
        self.secret = {"password": password} if password else {}
        self.flags = ["--sentinel"] if any(line.startswith("sentinel ") for line in lines) else []
        own = [f"bind {HOST}", f"port {0 if tls else self.port}"]
        if password:
            own += [f'requirepass "{password}"', f'masterauth "{password}"']
        if tls:
            own += [f"tls-port {self.port}", "tls-replication yes", "tls-cluster yes", "tls-auth-clients no"]
            own += [f"tls-cert-file {tls}/tls.crt", f"tls-key-file {tls}/tls.key", f"tls-ca-cert-file {tls}/ca.crt"]
            self.login |= {"ssl": True, "ssl_ca_certs": str(tls / "ca.crt")}
            self.secret["ca.crt"] = (tls / "ca.crt").read_text()
        self.folder.mkdir()
        (self.folder / "server.conf").write_text("\n".join([*own, *lines, ""]))
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Starts it on its port. It loads what `save` wrote, and is empty otherwise."""
        with open(self.folder / "log", "a") as log:
            words = [server_program(self.kind), "server.conf", *self.flags]
            self.process = subprocess.Popen(words, cwd=self.folder, stdout=log, stderr=log)
        until(self.answers, self.log, 60)

    def answers(self) -> bool:
        assert self.process and self.process.poll() is None, self.log()
        try:
            return bool(self.call("PING"))
        except redis.ConnectionError:
            return False

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()

    def restart(self, empty: bool = False) -> None:
        """Restarts it with all its data, or with none."""
        if not empty:
            self.save()
        self.kill()
        if empty:
            (self.folder / "dump.rdb").unlink(missing_ok=True)
        self.start()

    def save(self) -> pathlib.Path:
        self.call("SAVE")
        return self.folder / "dump.rdb"

    def log(self) -> str:
        return (self.folder / "log").read_text(errors="replace")

    def is_replicating(self) -> bool:
        return bool(self.info("replication").get("master_link_status") == "up")


class SentinelGroup(Endpoint):
    """A primary named `mymaster`, its replicas and one Sentinel. Its clients go to the current primary."""

    def __init__(self, servers: list[Server], sentinel: Server) -> None:
        super().__init__(servers[0].port, **servers[0].login)
        self.servers, self.sentinel = servers, sentinel
        self.url = sentinel.url.replace("://", "+sentinel://") + "/mymaster"
        self.secret = dict(servers[0].secret)
        if "password" in sentinel.secret:
            self.secret["sentinel-password"] = sentinel.secret["password"]

    def primary(self) -> Server:
        self.port = int(self.sentinel.call("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster")[1])
        return next(server for server in self.servers if server.port == self.port)

    def options(self) -> dict[str, Any]:
        return self.primary().options()

    def slots(self) -> list[tuple[range, int]]:
        return self.primary().slots()

    def fail_over(self) -> Server:
        """Kills the primary, and returns the one that Sentinel promotes."""
        old = self.primary()
        old.kill()
        until(lambda: self.primary() is not old, self.sentinel.log, 60)
        return self.primary()


class Cluster(Endpoint):
    """`servers` has the initial primaries first."""

    def __init__(self, servers: list[Server]) -> None:
        super().__init__(servers[0].port, True, **servers[0].login)
        self.servers, self.url, self.secret = servers, servers[0].url, servers[0].secret

    def options(self) -> dict[str, Any]:
        return next(one for one in self.servers if one.process and one.process.poll() is None).options()

    def primaries(self) -> list[Server]:
        ports = {port for _, port in self.slots()}
        return [server for server in self.servers if server.port in ports]

    def is_formed(self) -> bool:
        views = [server.call("CLUSTER", "NODES") for server in self.servers]
        return all(view.count(b" connected") == len(views) and b"handshake" not in view for view in views) and all(
            b"cluster_state:ok" in server.call("CLUSTER", "INFO") for server in self.servers
        )


class Servers:
    """Starts servers, and ends them all. `lines` are added to the configuration file of each data server."""

    def __init__(self, folder: pathlib.Path) -> None:
        self.folder = folder
        self.started: list[Server] = []

    def standalone(
        self,
        kind: str = "valkey9",
        *lines: str,
        password: str | None = None,
        tls: bool = False,
        rdb: pathlib.Path | None = None,
    ) -> Server:
        defaults = ['save ""', "repl-diskless-sync-delay 0"]
        if kind != "redis6":
            defaults.append("enable-debug-command yes")
        server = self.prepare(kind, [*defaults, *lines], password, tls)
        if rdb:
            shutil.copy(rdb, server.folder / "dump.rdb")
        server.start()
        return server

    def with_sentinel(
        self,
        kind: str = "valkey9",
        *lines: str,
        replicas: int = 1,
        password: str | None = None,
        sentinel_password: str | None = None,
        tls: bool = False,
        down_after_ms: int = 5_000,
    ) -> SentinelGroup:
        start = functools.partial(self.standalone, kind, *lines, password=password, tls=tls)
        primary = start()
        others = [start(f"replicaof {HOST} {primary.port}") for _ in range(replicas)]
        until(lambda: all(replica.is_replicating() for replica in others), primary.log, 60)
        settings = [f"monitor mymaster {HOST} {primary.port} 1", f"down-after-milliseconds mymaster {down_after_ms}"]
        settings += ["failover-timeout mymaster 5000", *([f'auth-pass mymaster "{password}"'] if password else [])]
        sentinel = self.prepare(kind, [f"sentinel {line}" for line in settings], sentinel_password, tls)
        sentinel.start()
        until(lambda: len(sentinel.call("SENTINEL", "REPLICAS", "mymaster")) == replicas, sentinel.log, 60)
        return SentinelGroup([primary, *others], sentinel)

    def cluster(
        self, kind: str = "valkey9", *lines: str, shards: int = 3, replicas: int = 0, **options: Any
    ) -> Cluster:
        bus_ports = [free_port() for _ in range(shards * (1 + replicas))]
        lines = ("cluster-enabled yes", "cluster-node-timeout 5000", *lines)
        servers = [self.standalone(kind, f"cluster-port {port}", *lines, **options) for port in bus_ports]
        for index, server in enumerate(servers[:shards]):
            server.call("CLUSTER", "SET-CONFIG-EPOCH", index + 1)
            server.call("CLUSTER", "ADDSLOTSRANGE", SLOTS * index // shards, SLOTS * (index + 1) // shards - 1)
        for one, other in itertools.combinations(range(len(servers)), 2):
            servers[one].call("CLUSTER", "MEET", HOST, servers[other].port, bus_ports[other])
        cluster = Cluster(servers)
        until(cluster.is_formed, servers[0].log, 60)
        for index, replica in enumerate(servers[shards:]):
            replica.call("CLUSTER", "REPLICATE", servers[index % shards].call("CLUSTER", "MYID"))
        until(lambda: all(replica.is_replicating() for replica in servers[shards:]), servers[0].log, 60)
        # A primary ignores CLUSTER FAILOVER until gossip has told it of its replica.
        expected = {shards * replicas}
        until(lambda: {one.call("CLUSTER", "NODES").count(b"slave") for one in servers} == expected, servers[0].log, 60)
        return cluster

    def prepare(self, kind: str, lines: list[str], password: str | None, tls: bool) -> Server:
        self.started.append(Server(kind, self.folder, lines, password, self.certificates if tls else None))
        return self.started[-1]

    @functools.cached_property
    def certificates(self) -> pathlib.Path:
        """A folder with `ca.crt`, and with `tls.crt` and `tls.key` for localhost and 127.0.0.1."""
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2"
        authority = "-subj /CN=authority -keyout ca.key -out ca.crt -addext keyUsage=keyCertSign"
        server = (
            "-subj /CN=source -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE"
            f" -addext subjectAltName=DNS:localhost,IP:{HOST}"
        )
        for arguments in (authority, server):
            subprocess.run(f"{request} {arguments}".split(), cwd=self.folder, check=True, capture_output=True)
        return self.folder

    def end(self) -> None:
        for server in self.started:
            server.kill()
