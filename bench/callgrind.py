"""Runs members under Callgrind, and counts the instructions and system calls of the threads that handle requests.

Work that is driven by time, or that has a budget per second, is left out: under Valgrind it would weigh many times as much as at full speed.
"""

import re
import shlex
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

# The hit ratio's estimate, usage hints and copy checks.
BUDGETED_FUNCTIONS = ["*HitCurves::replay", "*HintQueue::push", "*::apply_primary_hints", "*Engine>::compare"]
# Makes short timers fire after 25 ms. A primary sends a heartbeat when 2 ms have passed without a write. Under Valgrind a write takes about that
# long, so the number of heartbeats would depend on the machine's speed.
COARSE_TIMERS = """
int epoll_wait(int epoll, void *events, int count, int timeout_ms) {
    static int (*next)(int, void *, int, int);
    if (!next) next = dlsym(RTLD_NEXT, "epoll_wait");
    return next(epoll, events, count, timeout_ms > 0 && timeout_ms < 25 ? 25 : timeout_ms);
}
"""


class Counts(NamedTuple):
    instructions: float
    system_calls: float
    # Valgrind hides the vDSO, so these are system calls there. They are not part of `system_calls`.
    clock_reads: float


def write_launcher(node: Path, folder: Path, wrappers: str = "") -> Path:
    """A program that stands in for `node`. It runs members with data under Callgrind, and a witness as it is.

    `wrappers` is C source whose functions replace those of the C library.
    """
    library = folder / "wrappers.so"
    compiler = ["cc", "-O1", "-shared", "-fPIC", "-D_GNU_SOURCE", "-include", "dlfcn.h", "-x", "c", "-"]
    subprocess.run([*compiler, "-o", library], input=COARSE_TIMERS + wrappers, text=True, check=True)
    options = ["--tool=callgrind", "--quiet", "--fair-sched=yes", "--separate-threads=yes", "--collect-systime=yes"]
    options += [*(f"--toggle-collect={name}" for name in BUDGETED_FUNCTIONS), "--collect-atstart=yes"]
    options += ["--compress-strings=no", f"--callgrind-out-file={folder}/out.%p", f"--vgdb-prefix={folder}/pipe"]
    program, variables = shlex.quote(str(node.resolve())), f"LD_PRELOAD={shlex.quote(str(library))}"
    launcher = folder / "launcher"
    launcher.write_text(
        f'#!/bin/sh\ncase "$*" in *--shard=*) {variables} exec valgrind {shlex.join(options)} {program} "$@" ;; esac\n'
        f'exec {program} "$@"\n'
    )
    launcher.chmod(0o755)
    return launcher


class Counter:
    """Counts for processes of the launcher in `folder`. `threads` has the names of each process's counted threads."""

    def __init__(self, folder: Path, threads: Mapping[int, Sequence[str]]) -> None:
        self._folder = folder
        self._threads = {pid: self._numbers(pid, names) for pid, names in threads.items()}

    def reset(self) -> None:
        for pid in self._threads:
            self._ask(pid, "zero")
        for file in self._folder.glob("out.*"):
            file.unlink()

    def read(self) -> tuple[Counts, list[Path]]:
        """The sum since `reset`, and the profiles of the counted threads."""
        profiles: list[Path] = []
        for pid, threads in self._threads.items():
            self._ask(pid, "dump")
            profiles += (file for thread in threads for file in self._folder.glob(f"out.{pid}.*-{thread:02}"))
        return Counts(*map(sum, zip(*map(read_profile, profiles)))), profiles

    def _numbers(self, pid: int, wanted: Sequence[str]) -> list[int]:
        """The numbers that Valgrind has given these threads."""
        threads = re.findall(r"Thread (\d+): status = \w+.*\(lwpid (\d+)\)", self._ask(pid, "v.info scheduler"))
        names = {int(number): Path(f"/proc/{pid}/task/{task}/comm") for number, task in threads}
        numbers = [number for number, name in names.items() if name.exists() and name.read_text().strip() in wanted]
        assert len(numbers) == len(wanted), f"process {pid} lacks one of the threads {wanted}"
        return numbers

    def _ask(self, pid: int, command: str) -> str:
        line = ["vgdb", f"--pid={pid}", f"--vgdb-prefix={self._folder}/pipe", "--max-invoke-ms=0", *command.split()]
        return subprocess.run(line, check=True, capture_output=True, text=True, timeout=60).stdout


def read_profile(file: Path) -> Counts:
    text = file.read_text()
    instructions, calls, *_ = [*map(int, text.split("summary:", 1)[1].split("\n", 1)[0].split()), 0]
    callees = re.findall(r"^cfn=(?:clock_gettime|.*::clock_gettime_via_syscall).*\ncalls=(\d+)", text, re.MULTILINE)
    clock_reads = sum(map(int, callees))
    return Counts(instructions, calls - clock_reads, clock_reads)
