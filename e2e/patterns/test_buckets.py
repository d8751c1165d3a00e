"""The code of docs/use/buckets.md, with the buckets of docs/examples/buckets.yaml."""

import time

import pages
import pytest
import redis

PAGE = "use/buckets.md"
PATIENCE_S = 60


@pytest.fixture(scope="module")
def uris(start_for_module):
    playground = start_for_module("-f", str(pages.DOCS / "examples" / "buckets.yaml"))
    port = playground.wait_for_line(r"^Bucket shop: redis://.*:(\d+)$")[1]
    return {name: f"redis://{name}:{name}-password@127.0.0.1:{port}" for name in ("shop", "blog")}


def emptied(uri):
    """A client of the bucket, once all members know the bucket."""
    client, deadline = redis.Redis.from_url(uri), time.monotonic() + PATIENCE_S
    while True:
        try:
            client.flushdb()
            return client
        except redis.RedisError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


def in_python():
    return pages.run_python(PAGE)["found"]


def in_javascript():
    return pages.run_javascript(PAGE, "", "console.log(JSON.stringify(found)); bucket.disconnect()")


@pytest.mark.parametrize("run", [in_python, in_javascript])
def test_the_page_s_code_has_the_keys_and_times_of_its_bucket(uris, monkeypatch, run):
    with emptied(uris["shop"]) as shop, emptied(uris["blog"]) as blog:
        blog.set("bob", "a neighbour's")
        monkeypatch.setenv("CACHE_URI", uris["shop"])
        assert run() == ["2/23", "5/17", None]
        assert 0 < shop.ttl("john") <= 60 < shop.ttl("ann") <= 3600
        assert blog.keys() == [b"bob"]
