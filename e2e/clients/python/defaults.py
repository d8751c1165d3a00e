"""defaults-python writes one key after the other by redis-py's cluster client in its defaults, as most applications use it, and says how long the
longest request took. See ../README.md for its output.

    defaults --host HOST [--port PORT]     until standard input ends; a line `phase NAME` there begins a phase"""

import argparse
import itertools
import threading
import time

import redis
from ledger import obey
from record import Record
from redis.exceptions import RedisClusterException

# Many enough that each shard has some.
KEYS = 1000
PAUSE_S = 0.002


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--host", required=True)
    parser.add_argument("--port", type=int, default=6379)
    flags = parser.parse_args()
    record, stopped = Record("redis-py"), threading.Event()
    client = redis.RedisCluster(host=flags.host, port=flags.port)
    threading.Thread(target=obey, args=(record, stopped, True), daemon=True).start()
    next_second_s = time.monotonic() + 1
    for number in itertools.count():
        if stopped.wait(PAUSE_S):
            break
        key, began_s = f"defaults:{number % KEYS}", time.monotonic()
        try:
            client.set(key, number)
        except (redis.RedisError, RedisClusterException) as error:
            record.failed("SET", key, True, (time.monotonic() - began_s) * 1000, error)
        else:
            record.done(True, (time.monotonic() - began_s) * 1000)
        if time.monotonic() > next_second_s:
            record.tick()
            next_second_s += 1
    record.stop()
    record.summary()


if __name__ == "__main__":
    main()
