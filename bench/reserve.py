"""Memory that is quick to touch, for `moves`.

Some hypervisors take back what a virtual machine has had free for two seconds. Whoever touches such a page waits for the host: a gigabyte then takes
seconds, in pieces of milliseconds in which a processor does nothing else. A server that fills memory is measured by that alone. So this keeps touched
memory, and frees it as fast as others take some: the kernel hands out first what was freed last.
"""

import mmap
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

# Linux has it since 5.14, and Python no name for it.
MADV_POPULATE_WRITE = 23
LARGE_PAGE_BYTES = 2 << 20
# So much is free ahead of those who take it.
AHEAD_BYTES = 64 << 20
LOOK_S = 0.01


class Reserve:
    def __init__(self, size_bytes: int) -> None:
        self.memory = mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        self.memory.madvise(mmap.MADV_HUGEPAGE)
        # A child would keep the pages.
        self.memory.madvise(mmap.MADV_DONTFORK)

    def fill(self) -> None:
        self.memory.madvise(MADV_POPULATE_WRITE)

    @contextmanager
    def lent(self) -> Iterator[None]:
        stop = threading.Event()
        lender = threading.Thread(target=self.lend, args=(stop,))
        lender.start()
        try:
            yield
        finally:
            stop.set()
            lender.join()

    def lend(self, stop: threading.Event) -> None:
        freed_bytes, wanted_bytes = 0, free_bytes() + AHEAD_BYTES
        while freed_bytes < len(self.memory) and not stop.is_set():
            pages = min(wanted_bytes - free_bytes(), len(self.memory) - freed_bytes) // LARGE_PAGE_BYTES
            if pages > 0:
                self.memory.madvise(mmap.MADV_DONTNEED, freed_bytes, pages * LARGE_PAGE_BYTES)
                freed_bytes += pages * LARGE_PAGE_BYTES
            stop.wait(LOOK_S)


def free_bytes() -> int:
    return int(Path("/proc/meminfo").read_text().split("MemFree:", 1)[1].split()[0]) << 10
