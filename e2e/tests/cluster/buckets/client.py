"""A customer of buckets, in a pod: one step of `buckets.rs` for each call. It fails with what was not as it should be.

Arguments: the step, then host, user and password of each bucket, as their Secrets have them.
"""

import base64
import http.client
import json
import signal
import socket
import statistics
import sys
import threading
import time
from collections.abc import Callable

sys.path.insert(0, "/clients/python")
import redis

PATIENCE_S = 30


class Bucket:
    def __init__(self, host: str, user: str, password: str) -> None:
        self.host, self.user, self.password = host, user, password
        self.connection = http.client.HTTPConnection(host, timeout=5)
        self.retry_after: str | None = None

    def ask(self, method: str, path: str, body: bytes | None = None) -> tuple[int, bytes]:
        """What `curl -u USER:PASSWORD` sends."""
        credential = base64.b64encode(f"{self.user}:{self.password}".encode()).decode()
        try:
            self.connection.request(method, path, body, {"Authorization": f"Basic {credential}"})
            response = self.connection.getresponse()
            self.retry_after = response.getheader("Retry-After")
            return response.status, response.read()
        except OSError, http.client.HTTPException:
            self.connection.close()
            raise

    def status(self, method: str, path: str, body: bytes | None = None) -> int:
        return self.ask(method, path, body)[0]

    def redis(self) -> redis.Redis:
        return redis.Redis(self.host, username=self.user, password=self.password, socket_timeout=PATIENCE_S)

    def anew(self, password: str | None = None) -> Bucket:
        return Bucket(self.host, self.user, password or self.password)


def until(what: str, holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            if holds():
                return
        except (OSError, http.client.HTTPException) as error:
            print(error, file=sys.stderr)
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(0.05)


def same(found: object, expected: object) -> None:
    assert found == expected, f"{found!r} instead of {expected!r}"


def reach(*buckets: Bucket) -> None:
    for bucket in buckets:
        until(f"{bucket.host} to answer", lambda bucket=bucket: bucket.anew().status("GET", "/keys/none") == 404)


def use(shop: Bucket, blog: Bucket) -> None:
    same(shop.status("PUT", "/keys/john", b"2/23"), 204)
    same(shop.ask("GET", "/keys/john"), (200, b"2/23"))
    items = [{"key": f"item-{n}", "value": str(n), "ttl": 600} for n in range(20)]
    same(shop.status("POST", "/put", json.dumps({"items": items}).encode()), 204)
    status, body = shop.ask("POST", "/get", json.dumps({"keys": [item["key"] for item in items] + ["none"]}).encode())
    same((status, json.loads(body)), (200, {"values": [item["value"] for item in items] + [None]}))
    same(shop.status("DELETE", "/keys/item-0"), 204)
    same(shop.status("GET", "/keys/item-0"), 404)

    same(shop.status("PUT", "/keys/brief?ttl=1", b"v"), 204)
    until("a key to expire", lambda: shop.status("GET", "/keys/brief") == 404)
    same(shop.status("PUT", "/keys/long?ttl=1000000", b"v"), 204)
    assert 3_100 < shop.redis().ttl("john") <= 3_600, "the default time to live"
    assert 86_000 < shop.redis().ttl("long") <= 86_400, "the longest time to live"

    same(shop.status("PUT", "/keys/tagged?tag=row:7", b"v"), 204)
    same(shop.status("DELETE", "/tags/row:7"), 204)
    same(shop.status("GET", "/keys/tagged"), 404)

    same(shop.anew("wrong").status("GET", "/keys/john"), 401)
    same(shop.anew(blog.password).status("GET", "/keys/john"), 401)
    # The credential decides the bucket, not the host.
    same(Bucket(shop.host, blog.user, blog.password).status("GET", "/keys/john"), 404)
    same(blog.redis().keys("*"), [])

    with socket.create_connection((blog.host, 11211), timeout=PATIENCE_S) as memcached:
        memcached.sendall(b"set open 0 0 1\r\nv\r\n")
        same(memcached.makefile("rb").readline(), b"STORED\r\n")
    same(blog.redis().get("open"), b"v")


def limits(shop: Bucket, blog: Bucket) -> None:
    """`blog` has 1 MiB and 100 requests a second."""
    value = b"x" * 20_000
    with blog.redis().pipeline(transaction=False) as pipeline:
        for key in range(150):
            pipeline.set(key, value)
        same(pipeline.execute(), [True] * 150)
    kept = blog.redis().dbsize()
    assert 35 <= kept <= 56, f"a full bucket has {kept} keys"
    until("413", lambda: blog.anew().status("PUT", "/keys/huge", b"x" * 600_000) == 413)

    def median_ms() -> float:
        times = []
        for _ in range(500):
            began = time.monotonic()
            same(shop.ask("GET", "/keys/john"), (200, b"2/23"))
            times.append(time.monotonic() - began)
        return statistics.median(times) * 1000

    calm_ms = median_ms()
    refused, over = threading.Event(), threading.Event()

    def flood(number: int) -> None:
        """The hash tag leads all threads to one shard, whose share of the rate they exceed on a slow machine, too."""
        own = blog.anew()
        while not over.wait(0.005):
            if own.status("PUT", f"/keys/%7Bflood%7D{number}", value) == 429 and own.retry_after:
                refused.set()

    threads = [threading.Thread(target=flood, args=[number], daemon=True) for number in range(8)]
    for thread in threads:
        thread.start()
    assert refused.wait(PATIENCE_S), "no request got 429 with Retry-After"
    beside_ms = median_ms()
    over.set()
    for thread in threads:
        thread.join()
    same(shop.redis().exists("john", *(f"item-{n}" for n in range(1, 20))), 20)
    print(f"{calm_ms:.2f} ms alone, {beside_ms:.2f} ms beside a bucket at its limits")


def exchanged(old: Bucket, new: Bucket) -> None:
    until("the new password", lambda: new.anew().status("GET", "/keys/john") == 200)
    same(old.status("GET", "/keys/john"), 200)


def replaced(former: Bucket, namesake: Bucket) -> None:
    reach(namesake)
    same(namesake.status("GET", "/keys/john"), 404)
    same(former.status("GET", "/keys/john"), 401)


def store(bucket: Bucket) -> None:
    """Writes what `stored` expects."""
    reach(bucket)
    client = bucket.redis()
    for n in range(200):
        client.set(f"string-{n}", str(n) * 100, ex=86_400)
    client.hset("hash", mapping={"user": "ann", "cart": 3})
    client.zadd("scores", {"ann": 1.5, "bob": 2})
    client.rpush("list", "first", "second")
    same(bucket.status("PUT", "/keys/tagged?tag=row:7", b"v"), 204)


def stored(bucket: Bucket) -> None:
    reach(bucket)
    client = bucket.redis()
    same(client.dbsize(), 204)
    same(client.mget(f"string-{n}" for n in range(200)), [b"%d" % n * 100 for n in range(200)])
    assert 80_000 < client.ttl("string-7") <= 86_400, "the time to live"
    same(client.hgetall("hash"), {b"user": b"ann", b"cart": b"3"})
    same(client.zrange("scores", 0, -1, withscores=True), [(b"ann", 1.5), (b"bob", 2.0)])
    same(client.lrange("list", 0, -1), [b"first", b"second"])
    same(bucket.status("DELETE", "/tags/row:7"), 204)
    same(bucket.status("GET", "/keys/tagged"), 404)
    same(bucket.status("PUT", "/keys/tagged?tag=row:7", b"v"), 204)


if __name__ == "__main__":
    signal.alarm(90)
    step, *words = sys.argv[1:]
    steps: dict[str, Callable[..., None]] = {
        f.__name__: f for f in (reach, use, limits, exchanged, replaced, store, stored)
    }
    steps[step](*(Bucket(*words[at : at + 3]) for at in range(0, len(words), 3)))
