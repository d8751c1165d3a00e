"""Requests at a fixed rate, and how long they take, for `tier` and `storage`.

Each request is due at a fixed time and its latency counts from then, so a server that stalls does not slow its own examination. Every reply is checked.
"""

import gc
import random
import select
import socket
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack

from playground import answers, wait

CONNECTIONS = 50
VALUE_BYTES = 1_000
OK = b"+OK\r\n"


def value(number: int) -> bytes:
    """With its length before it, as in a request and in a reply."""
    return b"$%d\r\n%0*d\r\n" % (VALUE_BYTES, VALUE_BYTES, number)


def get_request(number: int) -> tuple[bytes, bytes]:
    """A request, and its reply."""
    return b"*2\r\n$3\r\nGET\r\n$12\r\nk:%010d\r\n" % number, value(number)


def set_request(number: int) -> tuple[bytes, bytes]:
    return b"*3\r\n$3\r\nSET\r\n$12\r\nk:%010d\r\n%b" % (number, value(number)), OK


def fill(port: int, keys: int) -> None:
    wait(lambda: answers(port, set_request(0)[0], 1), f"port {port} to take writes")
    for first in range(0, keys, 1_000):
        numbers = range(first, min(first + 1_000, keys))
        if not answers(port, b"".join(set_request(number)[0] for number in numbers), len(numbers)):
            sys.exit(f"error: port {port} does not take all writes")


def figure(port: int, name: str) -> str:
    """A field of INFO; empty if there is none."""
    with socket.create_connection(("127.0.0.1", port), timeout=60) as client, client.makefile("rb") as reply:
        client.sendall(b"INFO\r\n")
        lines = reply.read(int(reply.readline()[1:] or 0)).decode().splitlines()
    return next((line.partition(":")[2] for line in lines if line.startswith(f"{name}:")), "")


def latencies_ms(
    port: int, keys: int, rate: int, seconds: float, kinds: Sequence[Callable[[int], tuple[bytes, bytes]]]
) -> list[float]:
    """Of requests for random keys, in ascending order. A connection has one request at a time."""
    count, sent, took = int(rate * seconds), 0, list[float]()
    with ExitStack() as stack:
        idle = [stack.enter_context(socket.create_connection(("127.0.0.1", port))) for _ in range(CONNECTIONS)]
        # For each connection that waits: when its request was due, and what is still to come of the reply.
        waiting: dict[socket.socket, tuple[float, bytes]] = {}
        gc.disable()
        stack.callback(gc.enable)
        began = time.perf_counter()
        while len(took) < count:
            due = began + sent / rate
            left = due - time.perf_counter() if idle and sent < count else 60
            if left <= 0:
                request, reply = kinds[sent % len(kinds)](random.randrange(keys))
                connection, sent = idle.pop(), sent + 1
                connection.sendall(request)
                waiting[connection] = (due, reply)
            ready = select.select(list(waiting), [], [], max(left, 0))[0]
            if not ready and left == 60:
                sys.exit(f"error: port {port} has not answered for a minute")
            for connection in ready:
                (due, reply), arrived = waiting.pop(connection), connection.recv(4_096)
                if not arrived or not reply.startswith(arrived):
                    sys.exit(f"error: port {port} has replied {arrived[:100]!r}")
                if len(arrived) < len(reply):
                    waiting[connection] = (due, reply[len(arrived) :])
                else:
                    took.append((time.perf_counter() - due) * 1_000)
                    idle.append(connection)
    return sorted(took)


def percentile(ascending: Sequence[float], percent: float) -> float:
    return ascending[min(int(len(ascending) * percent / 100), len(ascending) - 1)]
