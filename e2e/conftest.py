"""Starts `ringmaster playground` for tests in Python: the README's first command, and a cluster client of it. In:
RINGMASTER, the program (default: target/release/ringmaster, else target/debug/ringmaster)."""

import contextlib
import os
import pathlib
import time

import pytest
import redis
from playground import Playground
from redis.exceptions import RedisClusterException

ROOT = pathlib.Path(__file__).resolve().parents[1]
STARTS_WITHIN_S = 60
# Each worker of pytest-xdist has its own ports, so that a stale client cannot reach another worker's playground.
FIRST_PORT = 7_000 + 64 * int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))


def program():
    given = os.environ.get("RINGMASTER")
    candidates = [given] if given else [ROOT / "target" / kind / "ringmaster" for kind in ("release", "debug")]
    found = next((path for path in candidates if os.access(path, os.X_OK)), None)
    assert found, f"no program at {candidates}; build it with `cargo build -p ringmaster-operator`"
    return str(found)


def playgrounds():
    """Gives a function that starts a playground, and ends those afterwards. Idle ones would take the processor from later tests."""
    started = []

    def start(*arguments, wait=True):
        started.append(Playground(program(), FIRST_PORT, *arguments))
        if wait:
            started[-1].wait_until_up()
        return started[-1]

    yield start
    with contextlib.ExitStack() as stack:
        for playground in started:
            stack.callback(playground.end)


@pytest.fixture
def start_playground():
    yield from playgrounds()


@pytest.fixture(scope="module")
def start_for_module():
    yield from playgrounds()


@pytest.fixture(scope="session")
def start_for_session():
    yield from playgrounds()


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
        except redis.RedisError, RedisClusterException:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.2)


def pytest_sessionfinish(session, exitstatus):
    """What is skipped has not been shown: with STRICT set it fails the run."""
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    skipped = reporter.stats.get("skipped", []) if reporter else []
    if os.environ.get("STRICT") and skipped and exitstatus == 0:
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
