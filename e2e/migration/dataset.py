"""Fills a server with every data type, and reads all that a server holds by ordinary commands."""

import random
import time
from collections.abc import Iterable, Iterator
from typing import Any

from redis.crc import key_slot
from servers import Endpoint

Command = tuple[Any, ...]
LIBRARY = "#!lua name=moved\nredis.register_function('read', function(keys) return redis.call('GET', keys[1]) end)"
# More elements than any compact encoding holds by default.
MANY = 600
# Both sides of each width in which an RDB file or a listpack stores integers.
INTEGERS = [0, *(n for bits in (7, 12, 15, 23, 31, 63) for n in (2**bits - 1, 2**bits, -(2**bits), -(2**bits) - 1))]


def fill(server: Endpoint, databases: Iterable[int] = (0,), field_ttls: bool = True) -> None:
    """Leaves out field TTLs and functions if the server lacks them. Nothing expires within a day."""
    later = int(time.time() * 1000) + 86_400_000
    commands = [*strings(), *collections(), *streams()]
    if field_ttls and knows(server, "HPEXPIREAT"):
        commands += expiring_fields(later)
    expiring = ["string:1", "string:long", "list:small", "set:large", "hash:small", "zset:large", "stream:small"]
    commands += [("PEXPIREAT", key, later + index) for index, key in enumerate(expiring)]
    for database in databases:
        for slots, port in server.slots():
            with server.raw(port=port, db=database) as client:
                pipelined(client, (one for one in commands if key_slot(key_of(one)) in slots))
                if knows(server, "FUNCTION"):
                    client.execute_command("FUNCTION", "LOAD", "REPLACE", LIBRARY)


def content(server: Endpoint) -> dict[Any, Any]:
    """Maps (database, key) to (type, value, expiry), and "functions" to the libraries, which all shards must share."""
    found: dict[Any, Any] = {}
    has_field_ttls = knows(server, "HPEXPIRETIME")
    for port in {port for _, port in server.slots()}:
        for database in range(1 if server.is_cluster else 16):
            with server.raw(port=port, db=database) as client:
                found |= {(database, key): entry for key, entry in entries(client, has_field_ttls)}
        with server.raw(port=port) as client:
            libraries = sorted(pairs(one)[b"library_code"] for one in client.function_list(withcode=True))
        assert found.setdefault("functions", libraries) == libraries, "the shards have different functions"
    return found


def assert_same(expected: Endpoint | dict[Any, Any], actual: Endpoint | dict[Any, Any]) -> None:
    """Compares two servers, or what `content` read of them."""
    left, right = (side if isinstance(side, dict) else content(side) for side in (expected, actual))
    different = [key for key in left | right if left.get(key) != right.get(key)]
    examples = [f"{key}{first_difference(left.get(key), right.get(key))}" for key in different[:10]]
    assert not different, "\n".join([f"{len(different)} of {len(left)} entries differ", *examples])


def first_difference(left: Any, right: Any) -> str:
    if isinstance(left, list | tuple) and isinstance(right, list | tuple):
        left, right = dict(enumerate(left)), dict(enumerate(right))
    if isinstance(left, dict) and isinstance(right, dict):
        for key in left | right:
            if left.get(key) != right.get(key):
                return f"[{key!r:.60}]{first_difference(left.get(key), right.get(key))}"
    return f": expected {left!r:.200}, got {right!r:.200}"


def strings() -> Iterator[Command]:
    yield from (("SET", f"string:{n}", f"value {n}") for n in range(100))
    yield from (("SET", f"integer:{n}", n) for n in [*INTEGERS, "007", "-0", "1.50"])
    yield "SET", "string:empty", ""
    yield "SET", "", "the empty key"
    yield "SET", b"string:\x00\xff\r\n", bytes(range(256))
    yield "SET", "string:long", random.Random(1).randbytes(70_000)
    yield "SET", "string:compressible", "abc" * 10_000
    yield "SETBIT", "bitmap", 100_000, 1
    yield "PFADD", "hyperloglog:sparse", "a", "b", "c"
    yield "PFADD", "hyperloglog:dense", *range(5_000)


def collections() -> Iterator[Command]:
    shapes: dict[str, list[Any]] = {
        "small": ["a", "", b"\x00\xff", *INTEGERS],
        "large": [f"element {n:020}" for n in range(MANY)],
        "wide": ["a", "b" * 100, "c" * 5_000, "d" * 20_000],
    }
    for shape, elements in shapes.items():
        yield "RPUSH", f"list:{shape}", *elements
        yield "SADD", f"set:{shape}", *elements
        yield "HSET", f"hash:{shape}", *(word for pair in zip(elements, reversed(elements)) for word in pair)
        yield "ZADD", f"zset:{shape}", *(word for n, one in enumerate(elements) for word in ((n - 3) / 3, one))
        yield "ZADD", f"zset:{shape}", "-inf", "lowest", "inf", "highest", "1e300", "huge"
    yield from (("SADD", f"set:int{bits}", -1, 0, 2 ** (bits - 1) - 1) for bits in (16, 32, 64))
    yield "GEOADD", "places", 8.54, 47.37, "Zurich", -70.67, -33.45, "Santiago"


def expiring_fields(later: int) -> Iterator[Command]:
    for key, count in ("hash:expiring:small", 5), ("hash:expiring:large", MANY):
        yield "HSET", key, *(word for n in range(count) for word in (f"field {n}", n))
        yield from (("HPEXPIREAT", key, later + n * 1_001, "FIELDS", 1, f"field {n}") for n in (0, 2, count - 1))


def streams() -> Iterator[Command]:
    for key, count in ("stream:small", 9), ("stream:large", 250):
        for n in range(1, count + 1):
            yield "XADD", key, f"{n}-{n % 3}", "n", n, *(["extra", "field"] if n % 4 == 0 else [])
        yield "XGROUP", "CREATE", key, "workers", 0
        yield "XGROUP", "CREATE", key, "late", "$"
        yield "XGROUP", "CREATECONSUMER", key, "workers", "idle"
        for consumer in ("ann", "bob"):
            yield "XREADGROUP", "GROUP", "workers", consumer, "COUNT", 3, "STREAMS", key, ">"
        yield "XACK", key, "workers", "1-1"
        yield "XCLAIM", key, "workers", "bob", 0, "2-2"
        yield "XDEL", key, "5-2", "8-2"
    yield "XGROUP", "CREATE", "stream:empty", "workers", "$", "MKSTREAM"
    yield "XADD", "stream:trimmed", "MAXLEN", 0, "7-7", "n", 1


def key_of(command: Command) -> bytes:
    key: str | bytes = command[{"XGROUP": 2, "XREADGROUP": -2}.get(command[0], 1)]
    return key.encode() if isinstance(key, str) else key


def entries(client: Any, has_field_ttls: bool) -> Iterator[tuple[bytes, Any]]:
    reads: dict[bytes, Command] = {
        b"string": ("GET",),
        b"list": ("LRANGE", 0, -1),
        b"set": ("SMEMBERS",),
        b"hash": ("HGETALL",),
        b"zset": ("ZRANGE", 0, -1, "WITHSCORES"),
        b"stream": ("XRANGE", "-", "+"),
    }
    keys = client.keys()
    kinds = {
        key: kind for key, kind in zip(keys, pipelined(client, (("TYPE", key) for key in keys))) if kind != b"none"
    }
    expiries = pipelined(client, (("PEXPIRETIME", key) for key in kinds))
    values = pipelined(client, ((reads[kind][0], key, *reads[kind][1:]) for key, kind in kinds.items()))
    for (key, kind), value, expiry in zip(kinds.items(), values, expiries):
        yield key, (kind.decode(), comparable(client, key, kind, value, has_field_ttls), expiry)


def comparable(client: Any, key: bytes, kind: bytes, value: Any, has_field_ttls: bool) -> Any:
    match kind:
        case b"string" if value.startswith(b"HYLL"):
            # These bytes cache the count.
            return value[:8] + value[16:]
        case b"set":
            return sorted(value)
        case b"zset":
            return [(member, float(score)) for member, score in pairs(value).items()]
        case b"hash":
            fields = value[::2]
            expiries = client.hpexpiretime(key, *fields) if has_field_ttls else [-1] * len(fields)
            return dict(zip(fields, zip(value[1::2], expiries)))
        case b"stream":
            info = pairs(client.xinfo_stream(key))
            marks = {name: info[name] for name in (b"last-generated-id", b"max-deleted-entry-id", b"entries-added")}
            return {"entries": value, "marks": marks, "groups": dict(groups(client, key))}
    return value


def groups(client: Any, key: bytes) -> Iterator[tuple[bytes, Any]]:
    """Leaves out idle times and `entries-read`, in which Redis 7.0 differs from its own replicas."""
    for group in map(pairs, client.xinfo_groups(key)):
        name = group[b"name"]
        consumers = sorted(pairs(one)[b"name"] for one in client.xinfo_consumers(key, name))
        rows = client.execute_command("XPENDING", key, name, "-", "+", 1_000_000)
        pending = [(entry, consumer, deliveries) for entry, consumer, _, deliveries in rows]
        yield name, {"last": group[b"last-delivered-id"], "consumers": consumers, "pending": pending}


def knows(server: Endpoint, command: str) -> bool:
    return bool(server.call("COMMAND", "INFO", command)[0])


def pipelined(client: Any, commands: Iterable[Command]) -> Any:
    pipeline = client.pipeline(transaction=False)
    for command in commands:
        pipeline.execute_command(*command)
    return pipeline.execute()


def pairs(words: list[Any]) -> dict[Any, Any]:
    return dict(zip(words[::2], words[1::2]))
