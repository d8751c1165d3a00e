"""Runs ledgers for tests. In: RINGMASTER_CLIENTS, the folder that `build` made."""

import contextlib
import json
import os
import pathlib
import queue
import subprocess
import threading
import time

import pytest

CLIENTS = pathlib.Path(os.environ.get("RINGMASTER_CLIENTS", "target/e2e/clients")).resolve()
COMMANDS = {
    "go": [CLIENTS / "bin/ledger"],
    "node": ["node", CLIENTS / "node/ledger.mjs"],
    "python": ["python3", CLIENTS / "python/ledger.py"],
}
# Nothing is waited for beyond this, and nothing comes near it unless a request stays without its answer.
PATIENCE_S = 20


class Program:
    """A program at work that prints lines of JSON, and a summary when its input ends."""

    def __init__(self, name, command):
        self.name = name
        self.process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        self.lines, self.coming = [], queue.SimpleQueue()
        threading.Thread(target=self.listen, daemon=True).start()

    def listen(self):
        for line in self.process.stdout:
            self.coming.put(line)
        self.coming.put(None)

    def until(self, wanted, what):
        """The first line to come that is wanted."""
        deadline = time.monotonic() + PATIENCE_S
        while True:
            try:
                line = self.coming.get(timeout=max(0, deadline - time.monotonic()))
            except queue.Empty:
                pytest.fail(self.said(f"after {PATIENCE_S} s still no {what}"))
            if line is None:
                pytest.fail(self.said(f"it ended without {what}"))
            try:
                self.lines.append(json.loads(line))
            except ValueError:
                self.lines.append({"kind": "said", "text": line})
            if wanted(self.lines[-1]):
                return self.lines[-1]

    def said(self, why):
        return f"{self.name}: {why}\n" + "\n".join(map(str, self.lines[-20:]))

    def tell(self, line):
        self.process.stdin.write(f"{line}\n")
        self.process.stdin.flush()

    def summary(self):
        self.process.stdin.close()
        summary = self.until(lambda line: line["kind"] == "summary", "summary")
        assert self.process.wait(PATIENCE_S) == 0
        return summary


class Ledger(Program):
    """A writer at work, whose keys can be tampered with."""

    def __init__(self, writer, port, prefix, rate=300, workers=2, flags=()):
        self.writer, self.prefix = writer, prefix
        options = ["--port", str(port), "--keys-prefix", prefix, "--rate", str(rate), "--workers", str(workers)]
        super().__init__(writer, [*COMMANDS[writer], *options, *flags])

    def key(self, name):
        return f"{self.prefix}:{self.writer}:0:{name}"

    def writing(self):
        """Waits for a write that is acknowledged after this call."""
        after_ms = time.time() * 1000
        self.until(lambda line: line["kind"] == "second" and line["t"] > after_ms, "second")
        self.until(lambda line: line["kind"] == "second" and line["writes"] > 0, "write")

    def move(self, port):
        self.tell(f"move 127.0.0.1 {port}")
        self.until(lambda line: line["kind"] == "moved", "move")


@contextlib.contextmanager
def running_ledgers(port, *flags, rate=100, writers=COMMANDS, first_writes=1):
    """One ledger of each language, all of them writing."""
    prefix = f"ledger-{time.time_ns()}"
    ledgers = [Ledger(writer, port, prefix, rate, flags=flags) for writer in writers]
    try:
        for ledger in ledgers:
            ledger.until(lambda line: line["kind"] == "second" and line["writes"] >= first_writes, "busy second")
        yield ledgers
    finally:
        for ledger in ledgers:
            ledger.process.kill()
            ledger.process.wait()


def summaries(ledgers):
    """Each ledger with its summary; all stop at the same time."""
    for ledger in ledgers:
        ledger.process.stdin.close()
    return [(ledger, ledger.summary()) for ledger in ledgers]


def assert_all_kept(ledgers, allow_errors=False):
    """Ends the ledgers. No write was lost or doubled and, unless that is allowed, none failed or was repeated."""
    counts = ["lost", "doubled", "unverified", *([] if allow_errors else ["errors", "repeated"])]
    for ledger, summary in summaries(ledgers):
        wrong = [line for line in ledger.lines if line["kind"] in ("wrong", "error")]
        assert summary["verified"] > 0 and not any(summary[name] for name in counts), f"{summary}\n{wrong[:10]}"
