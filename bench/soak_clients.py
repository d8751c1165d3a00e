"""The clients of `soak`: a cache whose values drift, a ledger of acknowledged writes, and visitors that leave state behind."""

import itertools
import random
import threading
import time
from collections import Counter
from collections.abc import Callable

import redis

# The sizes and TTLs of values repeat after so long. Each quarter of 30 minutes has five whole cycles.
CYCLE_S = 90
SIZES = (300, 1_030, 2_100, 5_200, 10_300, 600)
BYTES_PER_S = 5_000_000
BATCH_BYTES = 250_000
# Of a collection.
ELEMENTS = 8
LEDGER_KEYS = 5_000


class Clients:
    def __init__(self, port: int) -> None:
        self.port = port
        self.cache = self.connect()
        self.began = time.monotonic()
        self.is_ending = threading.Event()
        self.random = random.Random(1)
        self.numbers = itertools.count()
        self.hot: list[str] = []
        self.ledger: dict[str, int] = {}
        self.counts: Counter[str] = Counter()
        self.errors: Counter[str] = Counter()
        work = ((self.write_batch, BATCH_BYTES / BYTES_PER_S), (self.write_ledger, 0.01), (self.visit, 0.1))
        self.threads = [threading.Thread(target=self.repeat, args=each, daemon=True) for each in work]
        for thread in self.threads:
            thread.start()

    def connect(self, port: int = 0) -> redis.Redis:
        # A retry would hide a failed request.
        return redis.Redis(port=port or self.port, socket_timeout=30, retry=None)

    def repeat(self, work: Callable[[int], None], every_s: float) -> None:
        while not self.is_ending.wait(every_s - time.monotonic() % every_s):
            try:
                work(next(self.numbers))
                self.counts[work.__name__] += 1
            except redis.RedisError as error:
                self.errors[f"{work.__name__}: {str(error)[-120:]}"] += 1

    def write_batch(self, number: int) -> None:
        """Keys of every type. Every tenth batch is read on, so that it outlives its neighbours in memory."""
        phase = int((time.monotonic() - self.began) % CYCLE_S * len(SIZES) / CYCLE_S)
        size, pipeline = SIZES[phase], self.cache.pipeline(transaction=True)
        value = b"x" * size
        elements = [b"%d%b" % (element, value) for element in range(ELEMENTS)]
        keys = []
        for group in range(max(1, BATCH_BYTES // (size * ELEMENTS * 7))):
            name = f"{number}:{group}"
            pipeline.mset({f"string{element}:{name}": value for element in range(ELEMENTS)})
            pipeline.hset(f"hash:{name}", mapping=dict(enumerate(elements)))
            pipeline.hsetex(f"fields:{name}", mapping=dict(enumerate(elements)), ex=self.random.randint(5, 200))
            pipeline.sadd(f"set:{name}", *elements)
            pipeline.zadd(f"zset:{name}", {element: score for score, element in enumerate(elements)})
            pipeline.rpush(f"list:{name}", *elements)
            pipeline.xadd(f"stream:{name}", dict(enumerate(elements)))
            kinds = ["hash", "fields", "set", "zset", "list", "stream", *(f"string{at}" for at in range(ELEMENTS))]
            keys += [f"{kind}:{name}" for kind in kinds]
        for key in keys:
            pipeline.expire(key, self.random.choice((5 + 10 * phase, 120, 200)))
        self.hot = self.hot[-20_000:] + keys[number % 10 :: 10]
        pipeline.touch(*self.random.sample(self.hot, min(200, len(self.hot))))
        pipeline.execute()

    def write_ledger(self, number: int) -> None:
        key = f"ledger:{number % LEDGER_KEYS}"
        before = self.cache.set(key, number, get=True)
        if key in self.ledger and int(before or -1) < self.ledger[key]:
            self.errors[f"an acknowledged write of {key} was lost"] += 1
        self.ledger[key] = number

    def visit(self, number: int) -> None:
        """A client that uses names which nobody has used before, and leaves without cleaning up."""
        with redis.Redis(port=self.port, protocol=3, single_connection_client=True, retry=None) as client:
            client.client_setname(f"visitor-{number}")
            client.execute_command("CLIENT", "TRACKING", "ON")
            client.mget([f"absent:{number}:{key}" for key in range(5)])
            client.eval(f"return {number}", 0)
            client.execute_command("SET", f"tagged:{number}", "v", "EX", 30, "TAGS", 1, f"tag-{number}")
            client.execute_command("FLUSHTAG", f"tag-{number}")
            client.execute_command("WATCH", f"watched:{number}")
            client.blpop([f"queue:{number}"], timeout=0.001)
            with client.pubsub() as subscriber:
                subscriber.subscribe(f"channel-{number}")
                client.publish(f"channel-{number}", "hello")

    def end(self) -> list[str]:
        """Returns what went wrong."""
        self.is_ending.set()
        for thread in self.threads:
            thread.join()
        return [f"{count} times: {error}" for error, count in self.errors.most_common(20)]

    def check_ledger(self, port: int) -> list[str]:
        values = self.connect(port).mget(list(self.ledger))
        lost = sum(int(value or -1) < number for value, number in zip(values, self.ledger.values(), strict=True))
        return [f"{lost} acknowledged writes are missing at port {port}"] if lost else []

    def summary(self) -> str:
        return ", ".join(f"{name}: {count}" for name, count in sorted(self.counts.items()))
