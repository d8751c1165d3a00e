"""The applications of `timed` that Python runs."""

import itertools
import subprocess
import sys
import time
from collections.abc import Callable

import redis
from django.core.cache.backends.redis import RedisCache

# Many enough that each shard has some.
KEYS = 100
PAUSE_S = 0.05

Request = Callable[[str, int], object]


def redis_py(host: str, port: int) -> Request:
    client = redis.RedisCluster(host=host, port=port)
    return lambda key, number: client.set(key, number)


def django(host: str, port: int) -> Request:
    cache = RedisCache(f"redis://{host}:{port}", {})

    def write_and_read(key: str, number: int) -> None:
        # Django sets many keys in one transaction, so these need one slot. It may read keys of all slots together.
        values = {f"{{{key}}}:{part}": number for part in "abc"}
        cache.set_many(values)
        cache.set(key, number)
        expect(cache.get_many([key, *values]), {key: number, **values})
        expect(cache.incr(key), number + 1)

    return write_and_read


def redis_cli(host: str, port: int) -> Request:
    def write(key: str, number: int) -> None:
        words = ["redis-cli", "-h", host, "-p", str(port), "set", key, str(number)]
        done = subprocess.run(words, check=False, capture_output=True, text=True)
        expect(done.stdout + done.stderr, "OK\n")

    return write


def publisher(host: str, port: int) -> Request:
    def publish(_key: str, number: int) -> None:
        # A connection that stayed would keep its member for as long as it publishes.
        with redis.Redis(host=host, port=port) as client:
            client.publish("news", number)

    return publish


def expect(found: object, expected: object) -> None:
    if found != expected:
        raise ValueError(f"{found!r} instead of {expected!r}")


def main(application: str, host: str, port: str) -> None:
    applications = {"redis-py": redis_py, "Django": django, "redis-cli": redis_cli, "publisher": publisher}
    request = applications[application](host, int(port))
    for number in itertools.count():
        began_s = time.monotonic()
        try:
            request(f"{application}:{port}:{number % KEYS}", number)
        except Exception as error:
            print(f"! {error!r} {error}", flush=True)
        else:
            print((time.monotonic() - began_s) * 1000, flush=True)
        time.sleep(PAUSE_S)


if __name__ == "__main__":
    main(*sys.argv[1:])
