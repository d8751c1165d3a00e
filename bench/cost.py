"""The options and servers of the Python benchmarks that use Valkey or valkey-benchmark, and a process's CPU time."""

import argparse
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from harness import ENDS_WITHIN_S, ROOT, Playground, wait

CONNECTIONS = 50


class Server(NamedTuple):
    pid: int
    port: int
    replica_pids: tuple[int, ...] = ()


def parser(description: str | None) -> argparse.ArgumentParser:
    shipped = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")) / "dist/ringmaster"
    made = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    made.add_argument("--ringmaster", type=Path, default=shipped, help="default: %(default)s")
    made.add_argument("--rounds", type=int, default=7)
    made.add_argument("--seconds", type=float, default=0.7, help="of one measurement")
    made.add_argument("--port", type=int, default=13_000, help="the first of those that the servers take")
    return made


def find_valkey() -> Path:
    return Path(subprocess.check_output([ROOT / "bench/peers", "valkey"], text=True).splitlines()[-1])


def start_cluster(stack: ExitStack, program: Path, port: int, manifest: str, copies: int) -> Server:
    """The primary of a cluster of one shard."""
    if not program.is_file():
        sys.exit(f"error: no {program}: run `cargo build --profile dist --package ringmaster-operator`")
    playground = Playground(program.resolve(), port, manifest=manifest)
    stack.callback(playground.end, ENDS_WITHIN_S)
    playground.wait_until_up()

    def in_sync() -> int:
        return sum(one.state == "InSync" for one in playground.members() if one.shard is not None)

    wait(lambda: in_sync() == copies, "all copies")
    primary = next(member for member in playground.members() if member.role == "Primary")
    return Server(primary.pid, primary.port, tuple(one.pid for one in playground.members() if one.role == "Copy"))


def start_valkey(stack: ExitStack, program: Path, port: int, *options: str) -> Server:
    folder = stack.enter_context(tempfile.TemporaryDirectory())
    command = [str(program), "--bind", "127.0.0.1", "--port", str(port), "--save", "", "--dir", folder, *options]
    return Server(stack.enter_context(running(command)).pid, port)


def cpu_ns(pid: int) -> int:
    """The time on a CPU of all threads, also of those that have ended."""
    # This is the number that clock_getcpuclockid(3) gives on Linux.
    return time.clock_gettime_ns(~pid << 3 | 2)


def info(server: Server, name: str) -> int:
    with socket.create_connection(("127.0.0.1", server.port), timeout=10) as client, client.makefile("rb") as reply:
        client.sendall(b"INFO stats\r\n")
        text = reply.read(int(reply.readline()[1:])).decode()
    return int(text.split(f"\n{name}:")[1].split()[0])


def benchmark(valkey: Path, keys: int, value_bytes: int) -> list[str]:
    """valkey-benchmark, with the loader and the libraries that `bench/peers` has unpacked beside it."""
    loader = next(valkey.parent.glob("usr/lib/*-linux-gnu/ld-linux-*.so.*"))
    program = [str(loader), "--library-path", str(loader.parent), str(valkey.parent / "usr/bin/valkey-benchmark")]
    return [*program, "-h", "127.0.0.1", "-q", "-c", str(CONNECTIONS), "-r", str(keys), "-d", str(value_bytes)]


@contextmanager
def running(command: list[str]) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.kill()
