"""A playground for tests, and small things that they share: asking ports, and waiting."""

import os
import socket
import subprocess
import time
import urllib.request
from contextlib import closing, contextmanager, suppress

from playground import Playground

PATIENCE_S = 90


def ask(port, path):
    with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=10) as answer:
        return answer.read().decode()


def until(what, look):
    """The first answer that is none of: an error, None, nothing."""
    end, last = time.monotonic() + PATIENCE_S, None
    while time.monotonic() < end:
        try:
            last = look()
            if last:
                return last
        except OSError as error:
            last = error
        time.sleep(0.3)
    raise AssertionError(f"waited {PATIENCE_S} s for {what}, but: {last}")


def free_port(begin):
    """The first one from here on. Outgoing connections take none below 32,768."""
    for port in range(begin, begin + 100):
        with closing(socket.socket()) as one, suppress(OSError):
            one.bind(("127.0.0.1", port))
            return port
    raise AssertionError(f"no port from {begin} on is free")


@contextmanager
def running(command, **options):
    process = subprocess.Popen(command, **options)
    try:
        yield process
    finally:
        process.terminate()
        process.wait(30)


@contextmanager
def running_playground(*arguments):
    playground = Playground(os.environ["RINGMASTER"], 27_000, *arguments)
    try:
        playground.wait_until_up()
        yield playground
    finally:
        playground.end()


def ring_of(playground):
    return until("the first member to know the ring", lambda: playground.members()[0].get("/v1/ring"))
