"""pymemcache, Dalli, spymemcached and a client of HTTP write while every member is replaced. Members and libraries have their defaults, so a busy machine may
cause errors. It may not cause the loss of an acknowledged write."""

import collections
import contextlib
import http.client
import os
import subprocess
import threading
import time

import pytest
from memcached_requests import Server
from pymemcache.client.base import Client
from pymemcache.exceptions import MemcacheServerError, MemcacheUnexpectedCloseError
from replacement import HERE, JAVA, all_ended, replace_everybody, ruby, until

# After so long without a reply a request over HTTP gets 503, also where only the machine is busy.
HTTP_PATIENCE_S = 3
# The same for SERVER_ERROR.
PATIENCE_S = 0.8
# After so long without a reply Dalli sends a request again by itself.
DALLI_REPEATS_AFTER_S = 1


class NotAcknowledged(Exception):
    """The client has returned, or printed, something other than success."""


class Pymemcache:
    """Its `set` asks for no reply. Such a write counts as acknowledged once a `get` has shown it."""

    def __init__(self, port):
        self.cache = Client(("127.0.0.1", port))

    def incr(self, key):
        return self.cache.incr(key, 1)

    def set(self, key, value):
        self.cache.set(key, value, flags=7)
        if self.cache.get(key) != value.encode():
            raise NotAcknowledged("a write without a reply is not there")


class Http:
    def __init__(self, port):
        self.connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)

    def set(self, key, value):
        self.connection.request("PUT", f"/keys/{key}", value)
        response = self.connection.getresponse()
        assert (response.read(), response.status) == (b"", 204)


class Program:
    """A client in another language. It answers `incr KEY` with the count and `set KEY VALUE` with `true`, or either with its error, in one line."""

    def __init__(self, words, port):
        environment = {**os.environ, "PORT": str(port)}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.process = subprocess.Popen(words, **pipes, env=environment, text=True)

    def ask(self, *words):
        print(*words, file=self.process.stdin, flush=True)
        return self.process.stdout.readline().strip()

    def incr(self, key):
        if not (answer := self.ask("incr", key)).isdigit():
            raise NotAcknowledged(answer)
        return int(answer)

    def set(self, key, value):
        if (answer := self.ask("set", key, value)) != "true":
            raise NotAcknowledged(answer)

    def close(self):
        self.process.kill()
        self.process.wait()


class Ledger(threading.Thread):
    """Stores new keys and, if its client can, counts in a key of its own. It knows which writes were acknowledged."""

    def __init__(self, name, client, repeats_after_s=float("inf")):
        super().__init__(name=name, daemon=True)
        self.client, self.repeats_after_s, self.is_over = client, repeats_after_s, False
        self.stored, self.errors, self.wrong_counts = {}, [], []
        # The count that was last answered, and the requests of unknown effect that no answer has shown since.
        self.count, self.slack = 0, 0

    def run(self):
        number = 0
        while not self.is_over:
            number += 1
            if hasattr(self.client, "incr"):
                self.attempt(self.increment)
            self.attempt(self.store, f"{self.name}-{number}", str(number))
            time.sleep(0.01)

    def attempt(self, work, *arguments):
        began = time.monotonic()
        try:
            work(*arguments)
        except Exception as error:
            self.errors.append((error, time.monotonic() - began))

    def store(self, key, value):
        self.client.set(key, value)
        self.stored[key] = value.encode()

    def increment(self):
        began = time.monotonic()
        self.slack += 1
        try:
            count = self.client.incr(self.name)
        finally:
            self.slack += int((time.monotonic() - began) / self.repeats_after_s)
        self.note_count(count, least=self.count + 1)

    def note_count(self, count, least):
        if not least <= count <= self.count + self.slack:
            self.wrong_counts.append(f"{count} after {self.count}, with {self.slack} requests since")
        self.count, self.slack = count, max(0, self.slack - (count - self.count))


def all_write(ledgers):
    before = {ledger: len(ledger.stored) for ledger in ledgers}

    def stuck():
        return {one.name: one.errors[-1:] for one in ledgers if len(one.stored) < before[one] + 20}

    until(lambda: not stuck(), lambda: f"these do not write: {stuck()}")


@pytest.mark.timeout(600)
def test_no_acknowledged_write_is_lost_while_every_member_is_replaced(start_playground):
    playground = start_playground("-f", str(HERE / "memcached.yaml"))
    port = playground.ports.memcached

    def ask(request, answer):
        """The lines that the request gets, once they begin with this answer."""
        return until(lambda: (lines := Server(port).ask(request))[0].startswith(answer) and lines, request)

    ask("flush_all", "OK")
    with contextlib.ExitStack() as stack:
        dalli = stack.enter_context(contextlib.closing(Program([*ruby(), HERE / "dalli_writer.rb"], port)))
        java = stack.enter_context(contextlib.closing(Program([*JAVA, HERE / "java/SpymemcachedWriter.java"], port)))
        python, web = Ledger("pymemcache", Pymemcache(port)), Ledger("http", Http(playground.ports.http_api))
        counting = [python, Ledger("Dalli", dalli, DALLI_REPEATS_AFTER_S), Ledger("spymemcached", java)]
        ledgers = [*counting, web]
        for ledger in counting:
            # `add`, because an attempt that got an error may be executed after the counting has begun.
            ask(f"add {ledger.name} 0 0 1\r\n0", ("STORED", "NOT_STORED"))
        for ledger in ledgers:
            ledger.start()
        try:
            all_write(ledgers)
            replaced = replace_everybody(playground)
            all_ended(playground, replaced)
            all_write(ledgers)
        finally:
            for ledger in ledgers:
                ledger.is_over = True
            for ledger in ledgers:
                ledger.join()

    def read(keys):
        with contextlib.suppress(MemcacheServerError):
            return [Client(("127.0.0.1", port)).get_many(keys)]

    for ledger in ledgers:
        errors = dict(collections.Counter(repr(error) for error, _ in ledger.errors))
        print(
            f"{ledger.name}: {len(ledger.stored)} keys, counted to {ledger.count}; {len(ledger.errors)} errors {errors}"
        )
        assert until(lambda ledger=ledger: read(list(ledger.stored)), "no answer") == [ledger.stored]
    for ledger in counting:
        (found,) = until(lambda ledger=ledger: read([ledger.name]), "no answer")
        ledger.note_count(int(found[ledger.name]), least=ledger.count)
        assert ledger.count > 0 and ledger.wrong_counts == [], ledger.name
    assert ask(f"mg {next(iter(python.stored))} f", ("HD", "EN")) == ["HD f7"]
    # A member that leaves ends its connections. memcached's protocol cannot announce that, and HTTP can.
    ends = [error for error, _ in python.errors if isinstance(error, (MemcacheUnexpectedCloseError, OSError))]
    assert len(ends) <= len(replaced)
    assert all(error in ends or isinstance(error, (MemcacheServerError, NotAcknowledged)) for error, _ in python.errors)
    # Only a machine that stalls explains a refusal.
    refusals = [took for error, took in python.errors if isinstance(error, MemcacheServerError) and error not in ends]
    assert all(took_s >= PATIENCE_S for took_s in refusals)
    assert all(took_s >= HTTP_PATIENCE_S for _, took_s in web.errors)
