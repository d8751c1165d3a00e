"""ledger-python is the ledger's writer on redis-py's cluster client, with retries off beyond redirections unless it is patient, or on its plain or Sentinel client. See
../README.md for its flags, its work and its output."""

import argparse
import random
import signal
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

import redis
from memory import Counter, Register
from record import Record
from redis.backoff import ConstantBackoff, NoBackoff
from redis.exceptions import RedisClusterException
from redis.retry import Retry

WRITER = "python"
WRITERS = ("go", "node", "python")
WORKERS_OF_NOTES = 2
KEPT_KEYS = 100
# How many deleted keys a worker remembers, to see that they stay deleted.
DROPPED_KEYS = 5_000
ELEMENTS = 32
WRITES_PER_CYCLE = 8
VERIFY_S = 60
PADDING = "v" * 64
# The cluster client does not pause between two attempts, whatever its backoff says: it only reads the topology.
PATIENT_RETRIES = 1_000

type Client = redis.RedisCluster | redis.Redis
Answer = TypeVar("Answer")
# Reads a thing by the key that holds it ("" for a key itself) and its name; None: it is absent.
Read = Callable[[str, str], str | None]


class Attempts(threading.local):
    """How many attempts at this thread's request have ended without the server's answer: each may have had its effect."""

    unanswered = 0


ATTEMPTS = Attempts()


class WatchedCluster(redis.RedisCluster):  # type: ignore[misc]  # The linter does not have the library.
    """Counts the attempts. The library tells only of the last one."""

    def _execute_command(self, target_node: object, *args: object, **kwargs: object) -> object:
        try:
            return super()._execute_command(target_node, *args, **kwargs)
        except Exception as error:
            ATTEMPTS.unanswered += is_unanswered(error)
            raise


class WatchedServer(redis.Redis):  # type: ignore[misc]
    """The same for a client of one server."""

    def _send_command_parse_response(self, *args: object, **kwargs: object) -> object:
        try:
            return super()._send_command_parse_response(*args, **kwargs)
        except Exception as error:
            ATTEMPTS.unanswered += is_unanswered(error)
            raise


def main() -> None:
    flags = arguments()
    record, stopped = Record(WRITER), threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stopped.set())
    workers: list[Worker] = []
    threading.Thread(target=obey, args=(flags, record, stopped, workers), daemon=True).start()

    client = connect(flags)
    workers += [Worker(client, record, flags.keys_prefix, number, stopped) for number in range(flags.workers)]
    running = [threading.Thread(target=worker.run, args=(flags.rate / flags.workers,)) for worker in workers]
    for thread in running:
        thread.start()
    ends_s = time.monotonic() + (flags.seconds or float("inf"))
    while not stopped.wait(min(1, max(0, ends_s - time.monotonic()))):
        record.tick()
        if time.monotonic() >= ends_s:
            stopped.set()
    for thread in running:
        thread.join()
    record.stop()
    for worker in workers:
        worker.verify()
    record.summary()


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--port", type=int, default=6379)
    parser.add_argument("--password")
    parser.add_argument("--seconds", type=float, default=0, help="0: until standard input ends")
    parser.add_argument("--rate", type=float, default=150, help="writes per second, of all workers")
    parser.add_argument("--keys-prefix", default="ledger")
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--patient", action="store_true", help="have requests outlast a crash")
    parser.add_argument("--plain", action="store_true", help="for a server that does not speak cluster")
    parser.add_argument("--sentinel", metavar="NAME", help="the address is a Sentinel that knows this primary")
    parser.add_argument("--trust", metavar="PEM", help="use TLS, and trust these certificates")
    return parser.parse_args()


def connect(flags: argparse.Namespace) -> Client:
    shared: dict[str, Any] = {"password": flags.password or None, "decode_responses": True}
    if flags.trust:
        shared |= {"ssl": True, "ssl_ca_data": flags.trust}
    while True:
        try:
            if flags.plain or flags.sentinel:
                client = server_client(flags, shared)
                client.ping()
                return client
            return WatchedCluster(
                host=flags.host,
                port=flags.port,
                retry=Retry(NoBackoff(), PATIENT_RETRIES if flags.patient else 0),
                # As its manual says for names that lead to changing addresses: it would ask members that are gone.
                # But it gives up if all that it asks fail, and the one name may lead to the member that has crashed.
                dynamic_startup_nodes=flags.patient,
                **shared,
            )
        except (redis.RedisError, RedisClusterException) as error:
            # A client that finds no cluster has promised nothing yet; whoever started it sees why it waits.
            print(f"no cluster at {flags.host}:{flags.port} yet: {error}", file=sys.stderr)
            time.sleep(0.5)


def server_client(flags: argparse.Namespace, options: dict[str, Any]) -> Client:
    # The Sentinel client has no retries by default, so docs/use/sentinel.md advises some.
    if flags.patient or flags.sentinel:
        options = options | {"retry": Retry(ConstantBackoff(0.1), 100 if flags.patient else 10)}
    if flags.sentinel:
        return redis.Sentinel([(flags.host, flags.port)]).master_for(flags.sentinel, WatchedServer, **options)
    return WatchedServer(flags.host, flags.port, **options)


def obey(flags: argparse.Namespace, record: Record, stopped: threading.Event, workers: list[Worker]) -> None:
    """Follows the lines of standard input; without a time of its own the ledger stops where they end."""
    for line in sys.stdin:
        if line.startswith("phase "):
            record.phase(line.removeprefix("phase ").strip())
        elif line.startswith("move "):
            _, flags.host, port = line.split()
            flags.port = int(port)
            move(workers, connect(flags))
            with record.lock:
                record.print(kind="moved")
    if not flags.seconds:
        stopped.set()


def move(workers: list[Worker], client: Client) -> None:
    """Gives the workers a new client, and closes the old one when its last request has ended."""
    old = workers[0].client
    for worker in workers:
        worker.client = client
        worker.finished_step.clear()
        worker.finished_step.wait()
    old.close()


class Worker:
    """Owns keys that nobody else writes, and has one request under way at a time."""

    def __init__(self, client: Client, record: Record, prefix: str, number: int, stopped: threading.Event) -> None:
        self.client, self.record, self.prefix, self.number, self.stopped = client, record, prefix, number, stopped
        self.serial, self.position = 0, 0
        self.counted_s: float | None = None
        self.finished_step = threading.Event()
        self.counter = Counter()
        self.fresh: list[Register] = []
        self.dropped: list[Register] = []
        self.fields = [Register(f"field-{n}") for n in range(ELEMENTS)]
        self.members = [Register(f"member-{n}") for n in range(ELEMENTS)]

    def run(self, writes_per_second: float) -> None:
        cycle_s = WRITES_PER_CYCLE / writes_per_second
        next_s = time.monotonic() + random.random() * cycle_s
        while not self.stopped.wait(max(0, next_s - time.monotonic())):
            for work in (
                self.increment, self.set_fresh, self.set_field, self.increment, self.set_fresh, self.set_member,
                self.read_own, self.leave_note, self.read_others, self.drop_old,
            ):  # fmt: skip
                if self.stopped.is_set():
                    return
                work()
                self.finished_step.set()
            next_s = max(next_s + cycle_s, time.monotonic())

    def increment(self) -> None:
        key = self.key("counter")
        value, error = self.do("INCR", key, True, lambda: int(self.client.incr(key)))
        is_open = bool(error and is_unknown(error))
        self.counter.repeats += max(0, ATTEMPTS.unanswered - is_open)
        if error or value is None:
            self.counter.slack += is_open
            return
        self.counter.judge(self.record, "INCR", key, value)
        now_s = time.monotonic()
        if self.counted_s:
            self.record.gap((now_s - self.counted_s) * 1000)
        self.counted_s = now_s

    def set_fresh(self) -> None:
        value = self.unique()
        register = Register(self.key(f"fresh-{self.serial}"))
        self.write("SET", register.name, register, value, lambda: self.client.set(register.name, value))
        self.fresh.append(register)

    def set_field(self) -> None:
        key, field, value = self.key("hash"), self.fields[self.position % ELEMENTS], self.unique()
        self.compare("HGET", key, field, self.hash_get)
        self.write("HSET", key, field, value, lambda: self.client.hset(key, field.name, value))

    def set_member(self) -> None:
        key, member = self.key("zset"), self.members[self.position % ELEMENTS]
        self.position += 1
        self.compare("ZSCORE", key, member, self.score)
        self.serial += 1
        score = self.serial
        self.write("ZADD", key, member, str(score), lambda: self.client.zadd(key, {member.name: score}))

    def read_own(self) -> None:
        if self.fresh:
            self.compare("GET", "", random.choice(self.fresh), self.get)

    def drop_old(self) -> None:
        while len(self.fresh) > KEPT_KEYS:
            old = self.fresh.pop(0)
            self.compare("GET", "", old, self.get)
            # The cluster client's `delete` uses a pipeline, whose retries `WatchedCluster` does not see.
            removed, error = self.do("DEL", old.name, True, partial(self.client.execute_command, "DEL", old.name))
            if not error and removed != 1 and old.value and not old.maybe:
                self.record.wrong("repeated" if ATTEMPTS.unanswered else "lost", "DEL", old.name, "1", str(removed))
            if not error and not old.maybe:
                self.dropped = [*self.dropped, Register(old.name)][-DROPPED_KEYS:]

    def leave_note(self) -> None:
        """Tells the other writers the counter's acknowledged value. It only grows, so they can check it at any time."""
        if self.number < WORKERS_OF_NOTES:
            key = self.key("note")
            self.do("SET", key, True, lambda: self.client.set(key, self.counter.floor))

    def read_others(self) -> None:
        worker = f"{self.prefix}:{random.choice(WRITERS)}:{random.randrange(WORKERS_OF_NOTES)}"
        note_key, key = f"{worker}:note", f"{worker}:counter"
        note, _ = self.do("GET", note_key, False, lambda: self.client.get(note_key))
        if note:
            found, error = self.do("GET", key, False, lambda: self.client.get(key))
            if not error and int(found or 0) < int(note):
                self.record.wrong("lost", "GET", key, f"{note}..", found or "0")

    def verify(self) -> None:
        """Reads back everything that was acknowledged."""
        deadline_s = time.monotonic() + VERIFY_S
        if self.counter.floor or self.counter.slack:
            key = self.key("counter")
            value = self.verify_one(deadline_s, lambda: int(self.client.get(key) or 0))
            if value is not None:
                self.counter.judge(self.record, "GET", key, value)
        for register in [*written(self.fresh), *self.dropped]:
            self.verify_register(deadline_s, "GET", "", register, self.get)
        for field in written(self.fields):
            self.verify_register(deadline_s, "HGET", self.key("hash"), field, self.hash_get)
        for member in written(self.members):
            self.verify_register(deadline_s, "ZSCORE", self.key("zset"), member, self.score)

    def verify_register(self, deadline_s: float, op: str, key: str, register: Register, read: Read) -> None:
        found = self.verify_one(deadline_s, lambda: (read(key, register.name),))
        if found is not None:
            register.compare(self.record, op, key, found[0])

    def verify_one(self, deadline_s: float, read: Callable[[], Answer]) -> Answer | None:
        while True:
            try:
                value = read()
                self.record.verified_one(True)
                return value
            except Exception:
                if time.monotonic() > deadline_s:
                    self.record.verified_one(False)
                    return None
                time.sleep(0.1)

    def get(self, _: str, name: str) -> str | None:
        value: str | None = self.client.get(name)
        return value

    def hash_get(self, key: str, name: str) -> str | None:
        value: str | None = self.client.hget(key, name)
        return value

    def score(self, key: str, name: str) -> str | None:
        score = self.client.zscore(key, name)
        return None if score is None else str(int(score))

    def write(self, op: str, key: str, register: Register, value: str, command: Callable[[], object]) -> None:
        _, error = self.do(op, key, True, command)
        if not error:
            register.value = value
        elif is_unknown(error):
            register.maybe.append(value)

    def compare(self, op: str, key: str, register: Register, read: Read) -> None:
        found, error = self.do(op, key + register.name, False, lambda: read(key, register.name))
        if not error:
            register.compare(self.record, op, key, found)

    def do(
        self, op: str, key: str, write: bool, command: Callable[[], Answer]
    ) -> tuple[Answer, None] | tuple[None, Exception]:
        began_s, ATTEMPTS.unanswered = time.monotonic(), 0
        try:
            answer = command()
        # Not all that redis-py raises is a RedisError: "Redis Cluster cannot be connected" is none.
        except Exception as error:
            self.record.failed(op, key, is_unknown(error), (time.monotonic() - began_s) * 1000, error)
            # An application, too, would not ask again at once.
            time.sleep(0.005)
            return None, error
        self.record.done(write, (time.monotonic() - began_s) * 1000)
        return answer, None

    def key(self, name: str) -> str:
        return f"{self.prefix}:{WRITER}:{self.number}:{name}"

    def unique(self) -> str:
        self.serial += 1
        return f"{WRITER}-{self.number}-{self.serial}-{PADDING}"


def written(registers: list[Register]) -> list[Register]:
    return [register for register in registers if register.value is not None]


def is_unknown(error: Exception) -> bool:
    """Whether this thread's request, which has failed, may have had its effect."""
    return ATTEMPTS.unanswered > 0 or is_unanswered(error)


def is_unanswered(error: Exception) -> bool:
    """Whether an attempt may have had its effect: whatever is no answer of the server."""
    if isinstance(error, redis.ConnectionError) and "connecting to" in str(error):
        return False
    return not isinstance(error, redis.ResponseError)


if __name__ == "__main__":
    main()
