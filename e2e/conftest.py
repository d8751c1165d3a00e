"""Starts `ringmaster playground` for tests in Python: the README's first command, and a cluster client of it. In:
RINGMASTER, the program (default: target/release/ringmaster, else target/debug/ringmaster)."""

import contextlib
import os
import pathlib
import re
import signal
import subprocess
import threading
import time

import pytest
import redis
from redis.exceptions import RedisClusterException

ROOT = pathlib.Path(__file__).resolve().parents[1]
STARTS_WITHIN_S = 60
# Playgrounds that begin 64 ports apart never choose the same port, so each worker of pytest-xdist has its own.
FIRST_PORT = 7_000 + 64 * int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))


def program():
    given = os.environ.get("RINGMASTER")
    candidates = [given] if given else [ROOT / "target" / kind / "ringmaster" for kind in ("release", "debug")]
    found = next((path for path in candidates if os.access(path, os.X_OK)), None)
    assert found, f"no program at {candidates}; build it with `cargo build -p ringmaster-operator`"
    return str(found)


class Playground:
    def __init__(self, scratch, *arguments):
        # Its own scratch folder: what it leaves behind is seen there, and no other playground is met.
        self.environment = {**os.environ, "TMPDIR": str(scratch), "XDG_RUNTIME_DIR": str(scratch)}
        self.process = subprocess.Popen(
            [program(), "playground", "--port", str(FIRST_PORT), *arguments],
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env=self.environment,
        )  # fmt: skip
        self.lines, self.port, self.changed = [], None, threading.Condition()
        self.has_ended = self.has_failed = False
        threading.Thread(target=self.read, daemon=True).start()

    def wait_for_address(self):
        with self.changed:
            self.changed.wait_for(lambda: self.port or self.has_ended, STARTS_WITHIN_S)
        assert self.port, self.said("it ended" if self.has_ended else "it gives no address")
        return self.port

    def failure(self):
        """Waits until it ends with an error, and returns its output."""
        with self.changed:
            assert self.changed.wait_for(lambda: self.has_ended, STARTS_WITHIN_S), "".join(self.lines)
        self.has_failed = self.process.wait(30) != 0
        assert self.has_failed, "".join(self.lines)
        return "".join(self.lines)

    def read(self):
        for line in self.process.stdout:
            with self.changed:
                self.lines.append(line)
                found = re.search(r"127\.0\.0\.1:(\d+)", line)
                # The address of a migration's source may be printed first.
                if found and not self.port and int(found[1]) in range(FIRST_PORT, FIRST_PORT + 1_000):
                    self.port = int(found[1])
                self.changed.notify_all()
        with self.changed:
            self.has_ended = True
            self.changed.notify_all()

    def said(self, why):
        return f"the playground does not come up: {why}\n{''.join(self.lines[-40:])}"

    def port_of(self, protocol):
        """The port that it names for `memcached` or `HTTP API`."""
        return self.named(rf"^{protocol}: 127\.0\.0\.1:(\d+)$")

    def named(self, pattern):
        """The number in a line of this pattern, once it has printed one."""
        with self.changed:
            found = self.changed.wait_for(
                lambda: re.search(pattern, "".join(self.lines), re.MULTILINE), STARTS_WITHIN_S
            )
            assert found, self.said(f"no line is like {pattern}")
            return int(found[1])

    def attempt(self, *words, text=True):
        """Runs `ringmaster playground WORDS`, which may fail."""
        words = [program(), "playground", *words]
        return subprocess.run(words, check=False, capture_output=True, text=text, timeout=60, env=self.environment)

    def command(self, *words):
        result = self.attempt(*words)
        assert result.returncode == 0, result.stderr + result.stdout
        return result.stdout

    def members(self):
        """The rows of `playground status`, by the names in its head."""
        head, *rows = self.command("status").splitlines()
        starts = [found.start() for found in re.finditer(r"\S+", head)]
        cells = [[row[start:end].strip() for start, end in zip(starts, [*starts[1:], None])] for row in rows]
        names = [name.lower() for name in head.split()]
        return [dict(zip(names, row)) for row in cells if row[names.index("port")].isdigit()]

    def end(self):
        self.process.send_signal(signal.SIGINT)
        assert self.process.wait(30) == 0 or self.has_failed, self.said("Ctrl-C ended it badly")


def playgrounds(tmp_path_factory):
    """Gives a function that starts a playground, and ends those afterwards. Idle ones would take the processor from later tests."""
    started = []

    def start(*arguments, wait=True):
        started.append(Playground(tmp_path_factory.mktemp("playground"), *arguments))
        if wait:
            started[-1].wait_for_address()
        return started[-1]

    yield start
    with contextlib.ExitStack() as stack:
        for playground in started:
            stack.callback(playground.end)


@pytest.fixture
def start_playground(tmp_path_factory):
    yield from playgrounds(tmp_path_factory)


@pytest.fixture(scope="module")
def start_for_module(tmp_path_factory):
    yield from playgrounds(tmp_path_factory)


@pytest.fixture(scope="session")
def start_for_session(tmp_path_factory):
    yield from playgrounds(tmp_path_factory)


@pytest.fixture(scope="session")
def playground(start_for_session):
    return start_for_session()


@pytest.fixture(scope="session")
def cache(playground):
    """An ordinary cluster client with its defaults."""
    deadline = time.monotonic() + STARTS_WITHIN_S
    while True:
        try:
            client = redis.RedisCluster(host="127.0.0.1", port=playground.port, decode_responses=True)
            client.set("ready", "yes")
            return client
        except (redis.RedisError, RedisClusterException):
            if time.monotonic() > deadline:
                raise
            time.sleep(0.2)


def pytest_sessionfinish(session, exitstatus):
    """What is skipped has not been shown: with STRICT set it fails the run."""
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    skipped = reporter.stats.get("skipped", []) if reporter else []
    if os.environ.get("STRICT") and skipped and exitstatus == 0:
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
