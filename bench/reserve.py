"""Memory that is quick to touch, for `moves`.

Some hypervisors take back what a virtual machine has had free for two seconds. Whoever touches such a page waits for the host: a gigabyte then takes
seconds, in pieces of milliseconds in which a processor does nothing else. A server that fills memory is measured by that alone. So this keeps touched
memory, and frees it as fast as others take some: the kernel hands out first what was freed last.

Taking memory back costs, too: for a quarter of a gigabyte, both processors of one such machine stood still for 30 ms and an fsync took 200 ms. So little is
left free, and what others free is taken up again.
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
AHEAD_BYTES = 16 << 20
# So much is taken up again at a look, which keeps a processor for a millisecond or two.
TAKEN_BYTES_MAX = 8 << 20
LOOK_S = 0.004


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
        freed_bytes, wanted_bytes = 0, used_bytes() - AHEAD_BYTES
        while not stop.is_set():
            more = int((used_bytes() - wanted_bytes) / LARGE_PAGE_BYTES) * LARGE_PAGE_BYTES
            more = min(max(more, -TAKEN_BYTES_MAX, -freed_bytes), len(self.memory) - freed_bytes)
            if more > 0:
                self.memory.madvise(mmap.MADV_DONTNEED, freed_bytes, more)
            elif more < 0:
                self.memory.madvise(MADV_POPULATE_WRITE, freed_bytes + more, -more)
            freed_bytes += more
            stop.wait(LOOK_S)


def used_bytes() -> int:
    """Of all processes. MemFree would not do: it falls while pages are given to the hypervisor, and ever more would be freed for that.
    The page cache is not counted, so files that grow take cold memory."""
    return int(Path("/proc/meminfo").read_text().split("AnonPages:", 1)[1].split()[0]) << 10
