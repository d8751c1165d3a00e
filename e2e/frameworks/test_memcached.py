"""Clients of memcached at the playground's port for them, and memcached itself for comparison."""

import collections
import os
import re
import socket
import subprocess
import sys
import time

import pytest
from exporters import export
from memcached_requests import ODD, Requests, Server
from pymemcache import serde
from pymemcache.client.base import Client
from replacement import HERE, JAVA, LIBRARIES, ruby, until


@pytest.fixture(scope="module")
def own(start_for_module):
    """A playground whose keys may be flushed."""
    with pytest.MonkeyPatch.context() as patch:
        # On a busy machine 800 ms may pass without a failover.
        patch.setenv("RINGMASTER_MEMCACHED_PATIENCE_MS", "30000")
        return start_for_module("-f", str(HERE / "memcached.yaml"))


@pytest.fixture(scope="module")
def port(own):
    port = own.ports.memcached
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


@pytest.mark.parametrize("line", ["cas kept 0 0 9", "set kept 0 0 9 b c"])
def test_the_value_of_a_malformed_request_is_not_executed(port, line):
    replies = Server(port).ask(f"set kept 0 0 1\r\nx\r\n{line}\r\nflush_all\r\nget kept")
    assert replies == ["STORED", "CLIENT_ERROR bad command line format", "VALUE kept 0 1", "x", "END"]


@pytest.mark.parametrize("language", ["python", "ruby"])
def test_the_page_s_example(port, program, language):
    page = (HERE.parents[1] / "docs" / "use" / "memcached.md").read_text()
    example = page.split(f"```{language}\n")[1].split("```")[0].replace("6998", str(port))
    # Dalli's timeout of a second would make the test depend on a quiet machine.
    example = example.replace("protocol: :meta", "protocol: :meta, socket_timeout: 30")
    Server(port).ask("delete john")
    printed = program(*{"python": [sys.executable, "-c"], "ruby": [*ruby(), "-e"]}[language], example)
    assert [printed.strip()] == re.findall(r"# → (.*)", example)
    assert Server(port).ask("get john") == ["VALUE john 0 4", "2/23", "END"]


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


@pytest.mark.parametrize("protocol", ["binary", "meta"])
def test_dalli(port, program, protocol):
    Server(port).ask("flush_all")
    assert program(*ruby(), "dalli_commands.rb", protocol, PORT=port).splitlines()[-1] == "passed"


def test_spymemcached(port, program):
    assert program(*JAVA, HERE / "java" / "Spymemcached.java", PORT=port).splitlines()[-1] == "passed"


def test_php_keeps_a_session_with_its_default_binary_protocol(port, program):
    php = ["php", "-d", "session.save_handler=memcached", "-d", f"session.save_path=127.0.0.1:{port}", "-r"]
    visit = 'session_id("visitor"); session_start(); echo $_SESSION["cart"] = ($_SESSION["cart"] ?? 0) + 1;'
    assert [program(*php, visit) for _ in range(3)] == ["1", "2", "3"]
    assert Server(port).ask("get memc.sess.key.visitor")[1] == "cart|i:3;"


def test_memcached_exporter_counts_as_it_does_for_memcached(port, memcached):
    def counted(port):
        exporter = LIBRARIES / "go" / "memcached_exporter", f"--memcached.address=127.0.0.1:{port}"
        before, cache = export(*exporter, "--memcached.timeout=30s"), Client(("127.0.0.1", port), default_noreply=False)
        cache.set("counted", "1")
        _, cas = cache.gets("counted")
        for key in ("counted", "missing"):
            cache.get(key)
            cache.cas(key, "2", cas)
            cache.cas(key, "3", cas)
            cache.incr(key, 2)
            cache.decr(key, 1)
            cache.touch(key, 60)
            cache.delete(key)
        after = export(*exporter, "--memcached.timeout=30s")
        assert after["memcached_up"] == 1 and after["memcached_limit_bytes"] > 0
        return {name: after[name] - before[name] for name in after if name.startswith("memcached_commands_total")}

    expected = counted(memcached)
    assert expected['memcached_commands_total{command="cas",status="badval"}'] == 1
    assert counted(port) == expected
