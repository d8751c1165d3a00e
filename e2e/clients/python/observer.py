"""Watches any Redis Cluster from outside, whoever runs it: how many copies each shard has, and for how long it takes no write.

Each node is asked ten times a second for its own word (CLUSTER NODES, INFO). A process is a copy of its shard while it answers and is the shard's
primary, or has been in sync with it and has not begun to fetch all data anew. So is a replica that its primary calls online.
Nodes hear of a change one after the other, so a number of copies counts once it has lasted for half a second.
Each shard gets one small write after the other, sent to whoever takes it: no client library's pauses
and retries are in that figure.

    observer --host HOST [--port PORT]     until standard input ends; a line `phase NAME` there begins a phase

Out: one line of JSON with the fewest copies and the longest stall of each phase."""

import argparse
import asyncio
import binascii
import json
import sys
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field

SLOTS = 16_384
LOOK_EVERY_S = 0.1
COUNT_EVERY_S = 0.05
# Half a second.
COUNTS_THAT_LAST = 10
PAUSE_S = 0.005
AGAIN_S = 0.002
CONNECT_S = 0.2
PATIENCE_S = 1.0

Address = tuple[str, int]


@dataclass
class Phase:
    name: str
    fewest_copies: int | None = None
    longest_stall_ms: float = 0


@dataclass
class Process:
    """What is known of one node's present process."""

    run: str = ""
    is_copy: bool = False
    replicas: int = 0


@dataclass
class Shard:
    slots: range
    nodes: frozenset[Address]


@dataclass
class Seen:
    phases: list[Phase] = field(default_factory=lambda: [Phase("start")])
    processes: dict[Address, Process] = field(default_factory=dict)
    shards: list[Shard] = field(default_factory=list)
    epoch: int = 0
    counts: deque[int] = field(default_factory=lambda: deque(maxlen=COUNTS_THAT_LAST))

    def copies_of(self, shard: Shard) -> int:
        """Two addresses may lead to one process, and none to a new replica yet: its primary tells of that one."""
        processes = (self.processes.get(node, Process()) for node in shard.nodes)
        copies = {process.run: process for process in processes if process.is_copy}
        return max([len(copies), *(1 + process.replicas for process in copies.values())])

    def count(self) -> None:
        if not self.shards:
            return
        self.counts.append(min(map(self.copies_of, self.shards)))
        if len(self.counts) == COUNTS_THAT_LAST:
            copies, phase = max(self.counts), self.phases[-1]
            phase.fewest_copies = copies if phase.fewest_copies is None else min(phase.fewest_copies, copies)


class Connection:
    """One request at a time. Whatever goes wrong is an OSError."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    @classmethod
    async def to(cls, address: Address) -> Connection:
        return cls(*await asyncio.wait_for(asyncio.open_connection(*address), CONNECT_S))

    async def ask(self, *words: str) -> str:
        request = f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)
        self.writer.write(request.encode())
        try:
            return await asyncio.wait_for(self.answer(), PATIENCE_S)
        except asyncio.IncompleteReadError as error:
            raise ConnectionResetError from error

    async def answer(self) -> str:
        line = (await self.reader.readuntil(b"\r\n"))[:-2].decode()
        if not line.startswith("$"):
            return line
        return (await self.reader.readexactly(int(line[1:]) + 2))[:-2].decode()

    def close(self) -> None:
        self.writer.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--host", required=True)
    parser.add_argument("--port", type=int, default=6379)
    flags = parser.parse_args()
    seen = asyncio.run(observe((flags.host, flags.port)))
    phases = [vars(phase) for phase in seen.phases]
    print(json.dumps({"kind": "summary", "writer": "observer", "phases": phases}), flush=True)


async def observe(seed: Address) -> Seen:
    seen = Seen()
    await learn(seed, seen)
    tasks = [asyncio.create_task(write(shard.slots, seen)) for shard in seen.shards]
    tasks.append(asyncio.create_task(look(seen)))
    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    while line := (await lines.readline()).decode():
        if line.startswith("phase "):
            seen.phases.append(Phase(line.removeprefix("phase ").strip()))
    for task in tasks:
        if task.done():
            task.result()
        task.cancel()
    return seen


async def learn(seed: Address, seen: Seen) -> None:
    """Waits until somebody behind the name knows who has all slots."""
    while not seen.shards:
        try:
            connection = await Connection.to(seed)
            note_nodes(await connection.ask("CLUSTER", "NODES"), seen)
            connection.close()
        except OSError:
            await asyncio.sleep(LOOK_EVERY_S)


async def look(seen: Seen) -> None:
    """Follows each node that the newest view names, and counts."""
    following: dict[Address, asyncio.Task[None]] = {}
    began_s = time.monotonic()
    while True:
        named = {node for shard in seen.shards for node in shard.nodes}
        for node in named - following.keys():
            following[node] = asyncio.create_task(follow(node, seen))
        for node in following.keys() - named:
            following.pop(node).cancel()
            seen.processes.pop(node, None)
        # Before that not everybody had a chance to answer.
        if time.monotonic() > began_s + PATIENCE_S:
            seen.count()
        await asyncio.sleep(COUNT_EVERY_S)


async def follow(node: Address, seen: Seen) -> None:
    process = seen.processes.setdefault(node, Process())
    connection: Connection | None = None
    while True:
        try:
            connection = connection or await Connection.to(node)
            note_process(await connection.ask("INFO"), process)
            note_nodes(await connection.ask("CLUSTER", "NODES"), seen)
            if sum(other.run == process.run for other in seen.processes.values()) > 1:
                # One of the addresses is about to lead to another process, which only a new connection reaches.
                connection.close()
                connection = None
            await asyncio.sleep(LOOK_EVERY_S)
        except OSError:
            # A connection may break; a process that takes no new one is gone.
            if connection is None:
                process.is_copy = False
                await asyncio.sleep(LOOK_EVERY_S)
            else:
                connection.close()
            connection = None


def note_process(info: str, process: Process) -> None:
    facts = dict(line.split(":", 1) for line in info.splitlines() if ":" in line)
    if facts.get("run_id", "") != process.run:
        process.run, process.is_copy = facts.get("run_id", ""), False
    process.replicas = info.count("state=online") if facts.get("role") == "master" else 0
    if facts.get("loading", "0") != "0" or facts.get("master_sync_in_progress", "0") != "0":
        process.is_copy = False
    elif facts.get("role") == "master" or facts.get("master_link_status") == "up":
        process.is_copy = True


def note_nodes(text: str, seen: Seen) -> None:
    """Takes a node's view for the newest if it knows all slots and no view with a later epoch was seen."""
    lines = [line.split() for line in text.splitlines() if line and not line.startswith("-")]
    # A shard's epoch grows with each new primary.
    epoch = sum(int(line[6]) for line in lines if any(slots_of(line)))
    shards = [Shard(slots, frozenset(nodes_of(lines, line[0]))) for line in lines for slots in slots_of(line)]
    if epoch >= seen.epoch and sum(len(shard.slots) for shard in shards) == SLOTS:
        seen.epoch, seen.shards = epoch, shards


def nodes_of(lines: list[list[str]], primary: str) -> Iterator[Address]:
    for line in lines:
        host, _, port = line[1].partition("@")[0].rpartition(":")
        # Ringmaster names an address that has no member as a replica that has failed.
        has_failed = {"slave", "fail"} <= set(line[2].split(","))
        if host and primary in (line[0], line[3]) and not has_failed:
            yield host, int(port)


def slots_of(line: list[str]) -> Iterator[range]:
    for slots in line[8:]:
        if not slots.startswith("["):
            first, _, last = slots.partition("-")
            yield range(int(first), int(last or first) + 1)


async def write(slots: range, seen: Seen) -> None:
    """One write after the other to one slot, and how long it was from one acknowledgement to the next."""
    key = next(key for n in range(SLOTS * 100) if binascii.crc_hqx((key := f"pulse:{n}").encode(), 0) % SLOTS in slots)
    slot = binascii.crc_hqx(key.encode(), 0) % SLOTS
    connection: Connection | None = None
    target: Address | None = None
    acknowledged_s: float | None = None
    turn = 0
    while True:
        try:
            if connection is None:
                everybody = sorted({node for shard in seen.shards for node in shard.nodes})
                turn += 1
                target = target or everybody[turn % len(everybody)]
                connection = await Connection.to(target)
            answer = await connection.ask("SET", key, "1")
        except OSError:
            answer = "the connection broke"
        if answer == "+OK":
            now_s = time.monotonic()
            if acknowledged_s is not None:
                phase = seen.phases[-1]
                phase.longest_stall_ms = max(phase.longest_stall_ms, round((now_s - acknowledged_s) * 1000, 1))
            acknowledged_s = now_s
            await asyncio.sleep(PAUSE_S)
            continue
        if connection is not None:
            connection.close()
        connection, target = None, None
        if answer.startswith(f"-MOVED {slot} "):
            host, _, port = answer.split()[2].rpartition(":")
            target = host, int(port)
        else:
            await asyncio.sleep(AGAIN_S)


if __name__ == "__main__":
    main()
