"""The main loop of the Python applications. test_tenants.py describes their input and output."""

import itertools
import os
import time
from collections.abc import Callable

TENANT, URI = os.environ["CACHE_USERNAME"], os.environ["CACHE_URI"]


def say(line: str) -> None:
    """Writes a line in one system call: Celery's processes share the pipe, and it redirects `sys.stdout`."""
    os.write(1, f"{line}\n".encode())


def expect(found: object, *allowed: object) -> None:
    if found not in allowed:
        say(f"wrong {found!r} is none of {allowed!r}")


def repeat(one_round: Callable[[int], None]) -> None:
    for number in itertools.count(1):
        try:
            one_round(number)
            say(f"ok {number}")
        except Exception as error:
            say(f"error {type(error).__name__}: {error}")
        time.sleep(0.1)
