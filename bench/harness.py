"""What the benchmarks in Python share: the driver of the playground, and ways to wait for a server and to fill it."""

import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent / "verify/testkit"))

from playground import CommandFailed, Member, Playground

__all__ = ["CommandFailed", "Member", "Playground"]

ROOT = Path(__file__).resolve().parent.parent
SETTLES_S = 180
# Many members, or much memory, take long to end.
ENDS_WITHIN_S = 180
VALUE_BYTES = 1_000
ONE_SHARD = """
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata: {name: playground}
spec:
  shards: 1
  copies: 2
  clusterMode: false
  memory: {max: 4Gi, policy: noeviction}
  auth: {generatePassword: false}
  storage: {type: Memory}
  maintenance: {lingerSeconds: 2, repairAfterSeconds: 10}
"""


def release_program() -> str:
    """RINGMASTER, or else a release build, which this makes."""
    if given := os.environ.get("RINGMASTER"):
        return given
    subprocess.run(["cargo", "build", "--quiet", "--release", "--package", "ringmaster-operator"], cwd=ROOT, check=True)
    return str(Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")) / "release" / "ringmaster")


def wait(holds: Callable[[], object], what: str) -> None:
    until = time.monotonic() + SETTLES_S
    while time.monotonic() < until:
        # A playground that is starting or overloaded does not respond.
        with suppress(CommandFailed):
            if holds():
                return
        time.sleep(0.1)
    sys.exit(f"error: waited {SETTLES_S} s for {what}")


def fill(port: int, megabytes: int) -> None:
    """Writes so much through this port."""
    if megabytes == 0:
        return
    wait(lambda: answers(port, b"SET filling 1\r\n", 1), "the shard to take writes")
    value = b"x" * VALUE_BYTES
    for thousand in range(megabytes * 1_000_000 // VALUE_BYTES // 1_000):
        keys = (b"filled:%d" % (thousand * 1_000 + number) for number in range(1_000))
        sets = [b"*3\r\n$3\r\nSET\r\n$%d\r\n%b\r\n$%d\r\n%b\r\n" % (len(key), key, VALUE_BYTES, value) for key in keys]
        if not answers(port, b"".join(sets), 1_000):
            sys.exit("error: the shard does not take all writes")


def answers(port: int, requests: bytes, count: int) -> bool:
    """Whether each request is answered by OK."""
    try:
        with socket.create_connection(("127.0.0.1", port), timeout=10) as client:
            client.sendall(requests)
            replies = b""
            while len(replies) < 5 * count and (more := client.recv(1 << 16)):
                replies += more
            return replies == b"+OK\r\n" * count
    except OSError:
        return False
