"""Clients of memcached at the playground's port for them, and memcached itself for comparison."""

import collections
import http.client
import os
import socket
import subprocess
import sys
import threading
import time

import pytest
from memcached_requests import ODD, Requests, Server
from pymemcache import serde
from pymemcache.client.base import Client
from pymemcache.exceptions import MemcacheUnexpectedCloseError
from replacement import HERE, JAVA, LIBRARIES, all_ended, replace_everybody, until

CLUSTER = """
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata: {name: memcached}
spec: {shards: 2, copies: 2, memory: {max: 64Mi}, maintenance: {lingerSeconds: 1}}
"""
# After so long without a reply a request over HTTP gets 503, also where only the machine is busy.
HTTP_PATIENCE_S = 3


@pytest.fixture(scope="module")
def own(start_playground, tmp_path_factory):
    """A playground whose keys may be flushed."""
    file = tmp_path_factory.mktemp("memcached") / "cluster.yaml"
    file.write_text(CLUSTER)
    with pytest.MonkeyPatch.context() as patch:
        # On a busy machine 800 ms may pass without a failover.
        patch.setenv("RINGMASTER_MEMCACHED_PATIENCE_MS", "30000")
        return start_playground("-f", str(file))


@pytest.fixture(scope="module")
def port(own):
    port = own.port_of("memcached")
    until(lambda: Server(port).ask("flush_all") == ["OK"], "not all shards are served")
    return port


@pytest.fixture
def memcached():
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    words = ["memcached", "--listen=127.0.0.1", f"--port={port}", "--threads=1", "--user=nobody"]
    with subprocess.Popen(words) as process:

        def listens():
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        try:
            until(listens, "memcached does not come up")
            yield port
        finally:
            process.kill()


def test_replies_are_those_of_memcached(port, memcached):
    ours, theirs = Server(port), Server(memcached)
    odd = {request: (ours.ask(request), theirs.ask(request)) for request in ODD}
    assert {request: replies for request, replies in odd.items() if replies[0] != replies[1]} == {}
    seed, codes = int(os.environ.get("SEED", "1")), collections.Counter()
    requests = Requests(seed, int(time.time()))
    for number in range(int(os.environ.get("PIPELINES", "2000"))):
        pipeline = requests.pipeline(number % 2)
        due = theirs.ask(pipeline, number % 2)
        assert ours.ask(pipeline, number % 2) == due, f"seed {seed}, pipeline {number}: {pipeline!r}"
        codes.update(word for line in due for word in line.split() if word.isupper())
    seen = "STORED NOT_STORED EXISTS NOT_FOUND DELETED TOUCHED VALUE CLIENT_ERROR VA HD EN NS EX NF W X Z"
    assert all(codes[code] > 0 for code in seen.split()), codes


def test_the_page_s_example(port):
    page = (HERE.parents[1] / "docs" / "memcached.md").read_text()
    example = page.split("```python\n")[1].split("```")[0]
    subprocess.run([sys.executable, "-c", example.replace("6998", str(port))], check=True, timeout=60)


def test_pymemcache(port):
    cache = Client(("127.0.0.1", port))
    many = {f"python-{number}": b"%d" % number for number in range(2000)}
    # By default it asks for no replies to writes.
    assert cache.set_many(many) == [] and cache.get_many([*many, "none"]) == many
    value, cas = cache.gets("python-7")
    assert (value, cache.cas("python-7", b"8", cas), cache.cas("python-7", b"9", cas)) == (b"7", True, False)
    assert (cache.incr("python-7", 2**64 - 9), cache.incr("python-7", 3), cache.incr("none", 1)) == (2**64 - 1, 2, None)
    large = os.urandom(5 << 20)
    cache.set("large", large)
    assert cache.get("large") == large
    cache.touch("large", -1)
    assert cache.get("large") is None and cache.stats()[b"curr_items"] >= 2000
    pickling = Client(("127.0.0.1", port), serde=serde.pickle_serde)
    for value in [7, "text", b"bytes", {"a": [1]}]:
        pickling.set("pickled", value)
        assert pickling.get("pickled") == value


def test_dalli(port, program):
    (library,) = (LIBRARIES / "ruby").glob("usr/share/rubygems-integration/all/gems/dalli-*/lib")
    assert program("ruby", "-I", library, "dalli_meta.rb", PORT=port).splitlines()[-1] == "passed"


def test_spymemcached(port, program):
    assert program(*JAVA, HERE / "java" / "Spymemcached.java", PORT=port).splitlines()[-1] == "passed"


class Ledger(threading.Thread):
    """Counts in a key of its own, and stores a new key with each count. It knows which writes were acknowledged."""

    def __init__(self, name, write):
        super().__init__(name=name, daemon=True)
        self.write, self.acknowledged, self.errors, self.is_over = write, [], [], False

    def run(self):
        number = 0
        while not self.is_over:
            number, began = number + 1, time.monotonic()
            try:
                self.write(f"{self.name}-{number}", b"%d" % number)
                self.acknowledged.append(number)
            except Exception as error:
                self.errors.append((error, time.monotonic() - began))
            time.sleep(0.005)


@pytest.mark.timeout(600)
def test_no_acknowledged_write_is_lost_while_every_member_is_replaced(own, port):
    cache, counts = Client(("127.0.0.1", port), default_noreply=False), []
    web = http.client.HTTPConnection("127.0.0.1", own.port_of("HTTP API"), timeout=60)
    assert cache.set("count", b"0")

    def by_memcached(key, value):
        counts.append(cache.incr("count", 1))
        assert cache.set(key, value, flags=7)

    def by_http(key, value):
        web.request("PUT", f"/keys/{key}", value)
        response = web.getresponse()
        assert (response.read(), response.status) == (b"", 204)

    ledgers = [Ledger("memcached", by_memcached), Ledger("http", by_http)]
    for ledger in ledgers:
        ledger.start()
    try:
        replaced = replace_everybody(own)
        all_ended(own, replaced)
        before = [len(ledger.acknowledged) for ledger in ledgers]
        until(lambda: all(len(one.acknowledged) > 20 + count for one, count in zip(ledgers, before)), "not all go on")
    finally:
        for ledger in ledgers:
            ledger.is_over = True
            ledger.join()
    reader = Client(("127.0.0.1", port))
    for ledger in ledgers:
        due = {f"{ledger.name}-{number}": b"%d" % number for number in ledger.acknowledged}
        assert reader.get_many(list(due)) == due
        print(f"{ledger.name}: {len(due)} acknowledged; errors: {ledger.errors}")
    assert Server(port).ask(f"mg memcached-{ledgers[0].acknowledged[0]} f") == ["HD f7"]
    assert counts == sorted(set(counts)) and counts[-1] <= len(counts) + len(ledgers[0].errors)
    # A member that leaves ends its connections. memcached's protocol cannot announce that, and HTTP can.
    assert len(ledgers[0].errors) <= len(replaced)
    assert all(isinstance(error, (MemcacheUnexpectedCloseError, OSError)) for error, _ in ledgers[0].errors)
    assert all(took_s >= HTTP_PATIENCE_S for _, took_s in ledgers[1].errors)
