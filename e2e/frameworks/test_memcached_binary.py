"""Seeded pipelines of memcached's binary protocol, sent to the playground and to memcached itself."""

import os
import random
import socket
import struct
from typing import NamedTuple

from test_memcached import memcached, own, port

__all__ = ["memcached", "own", "port"]

HEADER = struct.Struct(">BBHBBHIIQ")
NOOP = 0x0A
KEYS = [b"a", b"b", b"with space\r\n", b"\x00\xff", b"k" * 250]
# Counters keep their length and get no appends, because memcached pads a number that has become shorter.
# They stay below 2**63, above which memcached 1.6.18 sometimes calls a number non-numeric.
COUNTERS = [b"one", b"two"]
# The last one is a Unix time in the past.
EXPTIMES = [0, 0, 5000, 5000, 3_000_000]


class Request(NamedTuple):
    opcode: int
    key: bytes = b""
    extras: bytes = b""
    value: bytes = b""
    uses_cas: bool = False


class Server:
    def __init__(self, number: int) -> None:
        self.stream = socket.create_connection(("127.0.0.1", number), 60).makefile("rwb")
        self.last_cas: dict[bytes, int] = {}

    def ask(self, pipeline: list[Request]) -> list[tuple[object, ...]]:
        """The responses, status first. A CAS value is reduced to whether there is one."""
        for opaque, (opcode, key, extras, value, uses_cas) in enumerate([*pipeline, Request(NOOP)]):
            body, cas = extras + key + value, self.last_cas.get(key, 2**50) if uses_cas else 0
            self.stream.write(HEADER.pack(0x80, opcode, len(key), len(extras), 0, 0, len(body), opaque, cas) + body)
        self.stream.flush()
        responses: list[tuple[object, ...]] = []
        while True:
            *start, status, length, opaque, cas = HEADER.unpack(self.stream.read(HEADER.size))
            if opaque == len(pipeline):
                return responses
            if cas:
                self.last_cas[pipeline[opaque].key] = cas
            responses.append((status, opaque, start, cas != 0, self.stream.read(length)))


def request(rng: random.Random) -> Request:
    key, any_key, exptime = rng.choice(KEYS), rng.choice(KEYS + COUNTERS), rng.choice(EXPTIMES)
    value, uses_cas = b"x" + rng.randbytes(rng.randrange(20)), rng.random() < 0.3
    flags = struct.pack(">II", rng.getrandbits(32), exptime)
    creates = any_key in COUNTERS and rng.random() < 0.7
    delta = struct.pack(">QQI", rng.randrange(100), 5 * 10**18, exptime if creates else 2**32 - 1)
    return rng.choice(
        [
            Request(rng.choice([0x00, 0x09, 0x0C, 0x0D]), any_key),
            Request(rng.choice([0x01, 0x02, 0x03, 0x11, 0x12, 0x13]), key, flags, value, uses_cas),
            Request(rng.choice([0x0E, 0x0F, 0x19, 0x1A]), key, b"", value, uses_cas),
            Request(rng.choice([0x05, 0x06, 0x15, 0x16]), any_key, delta, b"", uses_cas),
            Request(rng.choice([0x1C, 0x1D, 0x1E, 0x23, 0x24]), any_key, struct.pack(">I", exptime)),
            Request(rng.choice([0x04, 0x14]), any_key, uses_cas=uses_cas),
            # An unknown command gets no key, because memcached would skip its length twice.
            Request(0x7F, value=value),
        ]
    )


def test_binary_responses_are_those_of_memcached(port: int, memcached: int) -> None:
    ours, theirs = Server(port), Server(memcached)
    seed = int(os.environ.get("SEED", "1"))
    rng = random.Random(seed)
    statuses: set[object] = set()
    for number in range(int(os.environ.get("PIPELINES", "2000"))):
        pipeline = [request(rng) for _ in range(rng.randint(1, 8))]
        expected = theirs.ask(pipeline)
        assert ours.ask(pipeline) == expected, f"seed {seed}, pipeline {number}: {pipeline}"
        statuses.update(response[0] for response in expected)
    assert statuses == {0x00, 0x01, 0x02, 0x05, 0x06, 0x81}
