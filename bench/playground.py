"""A playground that runs beside others, for `handovers`, `takeovers` and `tls`."""

import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

SETTLES_S = 180
NODES = ["node1", "node2", "node3", "node4"]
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
  maintenance: {lingerSeconds: 2, repairAfterSeconds: 10}
"""


class Member(NamedTuple):
    shard: str
    role: str
    state: str
    leads: bool
    port: int
    pid: int
    node: str


class Playground:
    """Three shards of two copies, or `one_shard` in their place. The pretend kubelet starts what was killed again."""

    def __init__(self, program: str, port: int, one_shard: bool = False, options: Sequence[str] = ()) -> None:
        self.program = program
        self.copies = 2 if one_shard else 6
        self.folder = Path(tempfile.mkdtemp())
        # Each has a socket of its own for its commands.
        self.environment = {**os.environ, "XDG_RUNTIME_DIR": str(self.folder)}
        command = [program, "playground", "--port", str(port), *options]
        if one_shard:
            (self.folder / "cluster.yaml").write_text(ONE_SHARD)
            command += ["--file", str(self.folder / "cluster.yaml")]
        self.process = subprocess.Popen(command, env=self.environment, stdout=subprocess.DEVNULL)

    def ask(self, *words: str) -> str:
        # A playground that is not up yet answers nothing.
        command = [self.program, "playground", *words]
        return subprocess.run(command, env=self.environment, check=False, capture_output=True, text=True).stdout

    def members(self) -> list[Member]:
        """Those whose processes run."""
        members = []
        for line in self.ask("status").splitlines():
            words = line.removesuffix(" (cordoned)").split()
            if not line.startswith("playground-") or len(words) < 8:
                continue
            if not words[1].isdigit():
                # A witness has no shard.
                words.insert(1, "")
            port, pid = words[5:7] if words[4] in ("leads", "votes") else words[4:6]
            if port.isdigit() and pid.isdigit():
                leads = words[4] == "leads"
                members.append(Member(words[1], words[2], words[3], leads, int(port), int(pid), words[-1]))
        return members

    def is_whole(self) -> bool:
        """Every copy is there and in sync, and nobody is about to go."""
        members = self.members()
        copies = [member for member in members if member.shard]
        in_sync = [member for member in copies if member.state == "InSync"]
        primaries = [member for member in copies if member.role == "Primary"]
        are_there = len(copies) == len(in_sync) == self.copies and len(primaries) == self.copies // 2
        return are_there and any(member.leads for member in members)

    def end(self) -> None:
        self.process.send_signal(signal.SIGINT)
        self.process.wait(SETTLES_S)
        shutil.rmtree(self.folder, ignore_errors=True)


def wait(holds: Callable[[], object], what: str) -> None:
    until = time.monotonic() + SETTLES_S
    while not holds():
        if time.monotonic() > until:
            sys.exit(f"error: waited {SETTLES_S} s for {what}")
        time.sleep(0.1)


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
