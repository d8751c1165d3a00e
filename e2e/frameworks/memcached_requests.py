"""Seeded pipelines for a server of memcached's protocols, and their replies in a form in which two servers can be compared. What docs/use/memcached.md lists
as a difference is not asked for."""

import collections
import random
import re
import socket
from collections.abc import Callable

PLAIN = [f"plain{number}" for number in range(5)]
COUNTERS = [f"count{number}" for number in range(3)]
# These are refilled, and so their replies have W, X and Z.
HOT = [f"hot{number}" for number in range(3)]

# Requests that are wrong or odd. Each is asked by itself.
ODD = [
    *["", "bogus", "GET a", "get", "gat", "gat 1", "gat x a", "get " + "k" * 250, "get a " + "k" * 251, "  get   a  b "],
    *["set a", "set a 0 0", "set a 0 0 -1", "set a 0 0 x", "set a 0 0 1\r\nabc"],
    *["incr a", "incr a x", "incr a -1", "incr a 18446744073709551616", "incr a x noreply", "incr " + "k" * 251 + " 1"],
    *["touch a", "touch a x", "delete", "delete a 0", "delete a 1", "delete a 0 noreply", "delete a b c d", "delete noreply"],
    *["verbosity", "verbosity 0", "verbosity x", "verbosity 0 noreply", "flush_all x", "flush_all 0", "flush_all noreply"],
    *["mg", "mg a !", "mg a v v", "mg a Tx", "mg a Fx", "mg a O" + "o" * 31, "mg a O" + "o" * 32, "mg " + "k" * 251],
    *["mg a P1 L2", "mg ? b", "mg YQ== b k", "ms", "ms a", "ms a x", "ms a 1 MX\r\nx", "ms a 1 MSS\r\nx", "ms a 1 !\r\nx"],
    *["md", "md a !", "md a q q", "ma", "ma a MX", "ma a Dx", "me", "me a", "stats bogus"],
    "ms /w== 1 b k\r\nx\r\nmg /w== b k v\r\nmd /w== b k",
    "ma ma N1000 t\r\nma ma t T5000\r\nma ma T9000 t",
    "ms gone 1 T-1 c k\r\nx\r\nms gone 1 T-1 c k\r\nx\r\nms gone 1 c k\r\nx",
    "mg new s f v N1000 t\r\nmg new N1000",
    *[f"set n 0 0 {len(text)}\r\n{text}\r\nincr n 1" for text in ["", " 1", "1 ", "1x", "+1", "-1", "01", "1" * 21]],
]  # fmt: skip


class Server:
    def __init__(self, port: int) -> None:
        # A `set` on a connection that was told W counts as a refill, so only the first one sends `mg`, and only the second one `set`.
        self.streams = [socket.create_connection(("127.0.0.1", port), timeout=60).makefile("rwb") for _ in range(2)]
        # For each key in the order in which they were seen. No item ever has the first ones.
        self.cas_values: dict[str, list[str]] = collections.defaultdict(lambda: [str(2**62)] * 3)

    def ask(self, requests: str, connection: int = 1) -> list[str]:
        """The reply lines. In the requests `<key n>` is the key's CAS value that was first seen n new ones ago."""
        requests = re.sub(r"<(\w+) (\d)>", lambda found: self.cas_values[found[1]][-1 - int(found[2])], requests)
        stream = self.streams[connection]
        stream.write(f"{requests}\r\nmn\r\n".encode())
        stream.flush()
        lines = []
        while (line := stream.readline().decode()) != "MN\r\n":
            assert line, f"the connection was closed after {requests!r}"
            lines.append(self.plain(line.removesuffix("\r\n")))
        return lines

    def plain(self, line: str) -> str:
        """CAS values by their order, times to 1,000 s, and numbers without the spaces that memcached may pad them with."""
        line = re.sub(r"^(VALUE count\d \d+) \d+", r"\1 _", line)
        line = re.sub(r"^(VALUE (\S+) \d+ \S+ )(\d+)$", lambda found: found[1] + self.name(found[2], found[3]), line)
        if key := re.search(r" k(\w+)", line):
            line = re.sub(r"(?<= c)[1-9]\d*", lambda found: self.name(key[1], found[0]), line)
        return re.sub(r"(?<= t)\d+", lambda found: str(round(int(found[0]), -3)), line).rstrip(" ")

    def name(self, key: str, cas: str) -> str:
        if cas not in self.cas_values[key]:
            self.cas_values[key].append(cas)
        return f"#{self.cas_values[key].index(cas)}"


class Requests:
    def __init__(self, seed: int, now_s: int) -> None:
        self.random = random.Random(seed)
        self.times = [0, 0, 1000, 5000, 30 * 86400, now_s + 9000]
        # One second more than 30 days is a day in 1970.
        self.past = [-1, 30 * 86400 + 1]

    def pipeline(self, connection: int) -> str:
        kinds: list[Callable[[], str]] = [self.retrieve, self.change, self.count, self.remove]
        kinds += [[self.meta_get, self.meta_get, self.hot], [self.store, self.store, self.meta_store]][connection]
        return "\r\n".join(self.random.choice(kinds)() for _ in range(self.random.randint(1, 8)))

    def some(self, *flags: str) -> str:
        return "".join(f" {flag}" for flag in self.random.sample(flags, self.random.randint(0, len(flags))))

    def time(self, may_be_past: bool = True) -> int:
        return self.random.choice(self.times + self.past * may_be_past)

    def cas(self, key: str) -> str:
        return f"<{key} {self.random.choice([0, 0, 0, 1, 2])}>"

    def data(self, key: str) -> tuple[int, str]:
        numbers = ["0", "7", "100", str(2**63), str(2**64 - 1), "no"]
        text = self.random.choice(numbers if key in COUNTERS else ["", "x", "two\r\nlines", "y" * 3000])
        return len(text), text

    def noreply(self) -> str:
        return self.random.choice(["", "", "", " noreply"])

    def retrieve(self) -> str:
        verb = self.random.choice(["get", "gets", "gets", f"gat {self.time()}", f"gats {self.time()}"])
        return " ".join([verb, *self.random.choices(PLAIN + COUNTERS, k=self.random.randint(1, 3))])

    def store(self) -> str:
        key, flags = self.random.choice(PLAIN + COUNTERS + HOT), self.random.choice([0, 1, 2**32 - 1])
        verb = self.random.choice(["set", "set", "add", "replace", "cas", *["append", "prepend"] * (key in PLAIN)])
        size, data = self.data(key)
        cas = f" {self.cas(key)}" if verb == "cas" else ""
        return f"{verb} {key} {flags} {self.time()} {size}{cas}{self.noreply()}\r\n{data}"

    def meta_store(self) -> str:
        key = self.random.choice(PLAIN)
        size, data = self.data(key)
        flags = self.some("c k", "q", "Oo", "F3", f"T{self.time()}", f"M{self.random.choice('SEAPR')}")
        return f"ms {key} {size}{flags}{self.some(f'C{self.cas(key)}')}\r\n{data}"

    def change(self) -> str:
        return f"touch {self.random.choice(PLAIN + COUNTERS)} {self.time()}{self.noreply()}"

    def remove(self) -> str:
        key = self.random.choice(PLAIN + COUNTERS + HOT)
        meta = f"md {key}{self.some('k', 'q', 'Oo', f'C{self.cas(key)}')}"
        return self.random.choice([f"delete {key}{self.noreply()}", meta])

    def count(self) -> str:
        key, delta = self.random.choice(COUNTERS), self.random.choice([0, 1, 93, 2**63, 2**64 - 1])
        if self.random.random() < 0.5:
            return f"{self.random.choice(['incr', 'decr'])} {key} {delta}{self.noreply()}"
        mode, time = f"M{self.random.choice('I+D-')}", f"N{self.time(may_be_past=False)}"
        return (
            f"ma {key}{self.some(mode, f'D{delta}', 'J5', 'v', 'c k', 'q', f'C{self.cas(key)}')} {time}{self.some('t')}"
        )

    def meta_get(self) -> str:
        flags = self.some("c k", "f", "Oo", "q", "s", "t", "u", "v", f"T{self.time(may_be_past=False)}")
        return f"mg {self.random.choice(PLAIN)}{flags}"

    def hot(self) -> str:
        key = self.random.choice(HOT)
        read = f"mg {key} c k{self.some('v', 't', 'R3000')}"
        return self.random.choice([read, read, f"md {key} I{self.some('T1000')}", f"ms {key} 1 C{self.cas(key)}\r\nr"])
