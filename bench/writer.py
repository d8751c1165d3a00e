"""A client that writes at a fixed rate, whatever becomes of the servers, and tells its longest write. For `takeovers` and `refill`."""

import multiprocessing
import select
import socket
import time
from collections import deque
from multiprocessing.connection import Connection
from typing import NamedTuple

CONNECT_S = 0.5
PATIENCE_S = 60
# Between two attempts while no server takes writes.
PAUSE_S = 0.0005
OK = b"+OK"


class Writer:
    """Writes to a single shard, in a process of its own. A write's latency counts from when it was due, and ends with the first server that
    acknowledges it. Nobody waits for an answer before the next write is sent."""

    def __init__(self, keys: list[bytes], ports: list[int], writes_per_second: int) -> None:
        self.orders, theirs = multiprocessing.Pipe()
        arguments = (theirs, keys, ports, writes_per_second)
        self.process = multiprocessing.Process(target=write, args=arguments, daemon=True)
        self.process.start()

    def longest_ms(self) -> float:
        """The longest write since the last call, with those that are still under way: it waits for these."""
        self.orders.send("longest")
        if not self.orders.poll(PATIENCE_S):
            raise TimeoutError(f"no write was acknowledged for {PATIENCE_S} s")
        return float(self.orders.recv())

    def end(self) -> None:
        self.process.kill()
        self.process.join()


class Write(NamedTuple):
    due: float
    request: bytes


def write(orders: Connection, keys: list[bytes], ports: list[int], writes_per_second: int) -> None:
    shard = Shard(ports)
    requests = [encode(b"SET", key, b"written") for key in keys]
    begin, number = time.monotonic(), 0
    asked_at = None
    while True:
        now = time.monotonic()
        while (due := begin + number / writes_per_second) <= now:
            shard.unsent.append(Write(due, requests[number % len(requests)]))
            number += 1
        shard.send()
        shard.receive(max(due - time.monotonic(), 0))
        if asked_at is None and orders.poll():
            orders.recv()
            asked_at = time.monotonic()
        if asked_at and shard.oldest_due() > asked_at:
            orders.send(shard.longest_s * 1e3)
            shard.longest_s, asked_at = 0.0, None


class Shard:
    """Finds the primary as a plain client does: by redirections, and by trying every member that it knows."""

    def __init__(self, ports: list[int]) -> None:
        self.ports = list(ports)
        self.port = ports[0]
        self.unsent: deque[Write] = deque()
        self.servers: dict[int, tuple[socket.socket, deque[Write]]] = {}
        self.longest_s = 0.0
        self.again_at = 0.0

    def oldest_due(self) -> float:
        under_way = [self.unsent, *(sent for _, sent in self.servers.values())]
        return min((write.due for writes in under_way for write in writes), default=time.monotonic())

    def send(self) -> None:
        if not self.unsent or time.monotonic() < self.again_at:
            return
        try:
            if self.port not in self.servers:
                server = socket.create_connection(("127.0.0.1", self.port), timeout=CONNECT_S)
                server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self.servers[self.port] = (server, deque())
            server, sent = self.servers[self.port]
            server.sendall(b"".join(write.request for write in self.unsent))
            sent.extend(self.unsent)
            self.unsent.clear()
        except OSError:
            self.lose(self.port)

    def receive(self, patience_s: float) -> None:
        ports = {server.fileno(): port for port, (server, _) in self.servers.items()}
        readable, _, _ = select.select(list(ports), [], [], min(patience_s, PAUSE_S))
        for port in (ports[number] for number in readable):
            server, sent = self.servers[port]
            try:
                replies = server.recv(1 << 20)
                while replies and not replies.endswith(b"\r\n"):
                    replies += server.recv(1 << 20)
            except OSError:
                replies = b""
            if not replies:
                self.lose(port)
            for reply in replies.splitlines():
                self.finish(port, sent.popleft(), reply)

    def finish(self, port: int, write: Write, reply: bytes) -> None:
        if reply == OK:
            self.longest_s = max(self.longest_s, time.monotonic() - write.due)
            return
        self.unsent.append(write)
        if port != self.port:
            return
        named = int(reply.rsplit(b":", 1)[1]) if reply.startswith(b"-MOVED") else port
        if named not in self.ports:
            self.ports.append(named)
        if named != port and is_there(named):
            self.port = named
        else:
            self.try_next()

    def lose(self, port: int) -> None:
        """Whether what was sent there took effect is not known. It is written again."""
        if port in self.servers:
            server, sent = self.servers.pop(port)
            server.close()
            self.unsent.extendleft(reversed(sent))
        if port == self.port:
            self.try_next()

    def try_next(self) -> None:
        """It is gone, or does not know yet who serves."""
        self.port = self.ports[(self.ports.index(self.port) + 1) % len(self.ports)]
        self.again_at = time.monotonic() + PAUSE_S


def is_there(port: int) -> bool:
    try:
        socket.create_connection(("127.0.0.1", port), timeout=CONNECT_S).close()
    except OSError:
        return False
    return True


def encode(*words: bytes) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)


def ask(port: int, *words: bytes) -> bytes:
    """The reply to one command: its line, or the bulk string behind that. Empty if there is none."""
    try:
        with socket.create_connection(("127.0.0.1", port), timeout=CONNECT_S) as server:
            server.sendall(encode(*words))
            head, _, rest = server.recv(1 << 20).partition(b"\r\n")
            if not head.startswith(b"$"):
                return head
            while len(rest) < int(head[1:]) + 2:
                rest += server.recv(1 << 20)
            return rest[:-2]
    except OSError, ValueError:
        return b""


def keys_at(port: int, count: int) -> list[bytes]:
    """Keys that this primary serves."""
    keys: list[bytes] = []
    number, until = 0, time.monotonic() + PATIENCE_S
    while len(keys) < count:
        if time.monotonic() > until:
            raise TimeoutError(f"port {port} takes no writes")
        key = b"written:%d" % number
        if ask(port, b"SET", key, b"") == OK:
            keys.append(key)
        number += 1
    return keys
