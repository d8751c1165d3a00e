"""An imitation of StackExchange.Redis, not the library, which only NuGet has. Counts, and writes down each answer; errors after a `!`. In: CLUSTER_PORT, or
PORT without the cluster protocol.

It sends what the library's `ServerEndPoint.cs` sends, and draws the same conclusions. It has two connections to each server. It writes to no server that it
takes for a replica, not even after a redirection. It reads the roles again when it hears `__Booksleeve_MasterChanged` or loses a connection. The library
also looks once a minute; that is left out, so that a missing message shows."""

import os
import time
import uuid

import redis
from redis.exceptions import MovedError

CHANNEL = "__Booksleeve_MasterChanged"
KEY = "StackExchange.Redis"
IS_CLUSTER = "CLUSTER_PORT" in os.environ
SERVICE = int(os.environ["CLUSTER_PORT" if IS_CLUSTER else "PORT"])
INTRODUCTION = [
    ("CLIENT", "SETNAME", "host(SE.Redis-v2.9)"),
    ("CLIENT", "SETINFO", "lib-name", "SE.Redis"),
    ("CLIENT", "SETINFO", "lib-ver", "2.9"),
    ("CLIENT", "ID"),
]
QUESTIONS = [
    ("CONFIG", "GET", "timeout"),
    ("CONFIG", "GET", "replica-read-only"),
    ("CONFIG", "GET", "databases"),
    ("SENTINEL", "MASTERS"),
    ("INFO", "replication"),
    ("INFO", "server"),
    ("CLUSTER", "SLOTS"),
    ("CLUSTER", "NODES"),
    ("GET", "__Booksleeve_TieBreak"),
]
# The library asks every server these, and expects some to refuse.
MAY_BE_REFUSED = {"SENTINEL", "GET" if IS_CLUSTER else "CLUSTER"}


def ask(connection, requests):
    """Sends the requests at once, with the ECHO that ends a handshake. Returns the reply to each."""
    echo = ("ECHO", uuid.uuid4().hex)
    connection.send_packed_command(connection.pack_commands([*requests, echo]))
    replies = {}
    for request in [*requests, echo]:
        try:
            replies[request] = connection.read_response()
        except redis.ResponseError as error:
            if request[0] not in MAY_BE_REFUSED:
                print("!", request, repr(error), flush=True)
    assert replies[echo] == echo[1]
    return replies


class Server:
    def __init__(self, port):
        options = {"protocol": 2, "decode_responses": True, "driver_info": None, "socket_timeout": None}
        self.requests, self.messages = (redis.Connection(host="127.0.0.1", port=port, **options) for _ in range(2))
        ask(self.messages, INTRODUCTION)
        self.messages.send_command("SUBSCRIBE", CHANNEL)
        assert self.messages.read_response() == ["subscribe", CHANNEL, 1]
        self.read_roles([("HELLO", 2), *INTRODUCTION])

    def read_roles(self, first=()):
        replies = ask(self.requests, [*first, *QUESTIONS])
        assert replies["CONFIG", "GET", "replica-read-only"] == ["replica-read-only", "yes"]
        assert f"redis_mode:{'cluster' if IS_CLUSTER else 'standalone'}" in replies["INFO", "server"]
        self.is_replica = "role:master" not in replies["INFO", "replication"]
        lines = (line.split() for line in replies.get(("CLUSTER", "NODES"), "").splitlines())
        self.flags = {int(line[1].split("@")[0].split(":")[1]): line[2].split(",") for line in lines}

    def has_news(self):
        """Raises if a connection has ended: the library reads both all the time."""
        self.requests.can_read()
        return self.messages.can_read() and self.messages.read_response()[:2] == ["message", CHANNEL]


class Multiplexer:
    def __init__(self):
        self.servers, self.primary = {}, None

    def server(self, port):
        if port not in self.servers:
            self.servers[port] = Server(port)
        return self.servers[port]

    def reconfigure(self):
        if not IS_CLUSTER:
            self.server(SERVICE).read_roles()
            self.primary = SERVICE
            return
        flags = Server(SERVICE).flags if not self.servers else {}
        for server in self.servers.values():
            server.read_roles()
            flags |= server.flags
        for port, named in flags.items():
            self.server(port).is_replica = "master" not in named
            if "master" in named:
                self.primary = port

    def follow(self):
        """Takes in what has happened since the last request."""
        for port, server in list(self.servers.items()):
            try:
                if server.has_news():
                    self.primary = None
            except redis.ConnectionError:
                del self.servers[port]
                self.primary = None
        if self.primary is None:
            self.reconfigure()

    def count_at(self, port):
        server = self.server(port)
        if server.is_replica:
            raise redis.ReadOnlyError("Command cannot be issued to a replica")
        server.requests.send_command("INCR", KEY)
        return server.requests.read_response()

    def count(self):
        try:
            return self.count_at(self.primary)
        except MovedError as moved:
            self.primary = moved.port
            return self.count_at(moved.port)


client = Multiplexer()
while True:
    time.sleep(0.02)
    try:
        client.follow()
    except redis.ConnectionError:
        # The library keeps requests back while it connects again.
        client = Multiplexer()
        continue
    try:
        print(client.count(), flush=True)
    except redis.RedisError as error:
        print("!", repr(error), flush=True)
        if isinstance(error, redis.ConnectionError):
            client = Multiplexer()
