"""Drives `ringmaster playground` for the tests and benchmarks in Python, with the standard library alone.

In: the program, its first port and its arguments. Out: the ports and members that `playground status -o json` reports, and the results of the
other subcommands. Each playground has its own control socket, so several can run at once. Whatever goes wrong is an `AssertionError`.
"""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import threading
import time
import urllib.request
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

PATIENCE_S = 60
ENDS_WITHIN_S = 30


class CommandFailed(AssertionError):
    """A subcommand failed, perhaps because the playground does not respond yet."""


class Ports(NamedTuple):
    """The playground's own ports. All but `page` lead to a member that is ready."""

    client: int
    proxy: int
    memcached: int
    http_api: int
    sentinel: int | None
    page: int | None


class Member(NamedTuple):
    """A member whose process runs. A witness has no `shard`. `http_port` serves `/metrics` and `/v1`."""

    name: str
    shard: int | None
    role: str
    state: str
    leads: bool
    zone: str
    node: str
    pid: int
    port: int
    proxy_port: int
    http_port: int

    def get(self, path: str, timeout_s: float = 5) -> Any:
        """The JSON at this path of its HTTP port. Raises `OSError` if there is none."""
        with urllib.request.urlopen(f"http://127.0.0.1:{self.http_port}{path}", timeout=timeout_s) as response:
            return json.load(response)


class Playground:
    """Starts at once, and does not wait. `manifest` is the text for `--file`, and `variables` are added to the environment."""

    def __init__(
        self, program: str | Path, port: int, *arguments: str, manifest: str = "", variables: Mapping[str, str] = {}
    ) -> None:
        self.program, self._scratch = Path(program), tempfile.mkdtemp(prefix="playground-")
        folders = {"TMPDIR": self._scratch, "XDG_RUNTIME_DIR": self._scratch}
        # Its ports stand for a Service. A test that wants a sidecar starts the real one.
        self.environment = {**os.environ, "RINGMASTER_PLAYGROUND_NO_SIDECAR": "true", **variables, **folders}
        if manifest:
            file = Path(self._scratch, "cluster.yaml")
            file.write_text(manifest)
            arguments = ("--file", str(file), *arguments)
        self.process = subprocess.Popen(
            [program, "playground", "--port", str(port), *arguments],
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env=self.environment,
        )  # fmt: skip
        self._lines: list[str] = []
        self._ports: Ports | None = None
        self._changed = threading.Condition()
        self._has_ended = self._has_failed = False
        threading.Thread(target=self._read, daemon=True).start()

    def wait_until_up(self) -> Ports:
        """Returns at once if it has been up before, however the cluster is now."""
        deadline = time.monotonic() + PATIENCE_S
        while not self._ports:
            # Polling for the condition `Ready` would take CPU from the members, and could miss it.
            self.wait_for_line("^Ready: ")
            try:
                ports = self.status()["ports"]
                required = ports["client"], ports["proxy"], ports["memcached"], ports["httpApi"]
                self._ports = Ports(*required, ports.get("sentinel"), ports.get("page"))
            except (CommandFailed, KeyError) as error:
                assert time.monotonic() < deadline and not self._has_ended, self.said(f"has no ports ({error!r})")
                time.sleep(0.1)
        return self._ports

    @property
    def ports(self) -> Ports:
        return self.wait_until_up()

    @property
    def port(self) -> int:
        return self.ports.client

    def status(self) -> Any:
        """The object that `status -o json` prints. Its `members` include those without a process."""
        return json.loads(self.command("status", "-o", "json"))

    def members(self) -> list[Member]:
        return running_members(self.status())

    def nodes(self) -> set[str]:
        """The nodes that have a member, whether or not its process runs."""
        return {member["node"] for member in self.status()["members"] if "node" in member}

    def is_whole(self) -> bool:
        """Whether each shard has a primary and exactly its copies, all of them are in sync, and the ring has a leader."""
        status = self.status()
        members, shards = running_members(status), status["shards"]["wanted"]
        copies = [member for member in members if member.shard is not None]
        return (
            [member.state for member in copies] == ["InSync"] * shards * status["copies"]["wanted"]
            and sum(member.role == "Primary" for member in copies) == shards
            and any(member.leads for member in members)
        )

    def command(self, *words: str) -> str:
        """Runs `ringmaster playground WORDS`, which must succeed, and returns its output."""
        result: subprocess.CompletedProcess[str] = self.attempt(*words)
        if result.returncode != 0:
            raise CommandFailed(result.stderr + result.stdout)
        return result.stdout

    def attempt(self, *words: str, text: bool = True) -> subprocess.CompletedProcess[Any]:
        """Runs `ringmaster playground WORDS`, which may fail."""
        line = [str(self.program), "playground", *words]
        return subprocess.run(
            line, check=False, capture_output=True, text=text, timeout=PATIENCE_S, env=self.environment
        )

    def output(self) -> str:
        """All that it has printed, with its errors."""
        return "".join(self._lines)

    def wait_for_line(self, pattern: str) -> re.Match[str]:
        """For what the status does not report, such as a bucket's URL."""
        line = re.compile(pattern, re.MULTILINE)
        with self._changed:
            self._changed.wait_for(lambda: self._has_ended or line.search(self.output()), PATIENCE_S)
        found = line.search(self.output())
        assert found, self.said(f"{'ended with' if self._has_ended else 'prints'} no line like {pattern}")
        return found

    def failure(self) -> str:
        """Waits until it ends with an error, and returns its output."""
        with self._changed:
            assert self._changed.wait_for(lambda: self._has_ended, PATIENCE_S), self.said("does not end")
        self._has_failed = self.process.wait(ENDS_WITHIN_S) != 0
        assert self._has_failed, self.said("ended without an error")
        return self.output()

    def end(self, within_s: float = ENDS_WITHIN_S) -> None:
        """Presses Ctrl-C. The playground must exit with success, unless `failure` has seen it fail."""
        self.process.send_signal(signal.SIGINT)
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(within_s)
        self.process.kill()
        code = self.process.wait()
        shutil.rmtree(self._scratch, ignore_errors=True)
        assert code == 0 or self._has_failed, self.said(f"ended with status {code}")

    def said(self, what: str) -> str:
        """A message for a failure, with the end of the output."""
        return f"the playground {what}\n{''.join(self._lines[-40:])}"

    def _read(self) -> None:
        for line in self.process.stdout or ():
            with self._changed:
                self._lines.append(line)
                self._changed.notify_all()
        with self._changed:
            self._has_ended = True
            self._changed.notify_all()


def running_members(status: Any) -> list[Member]:
    return [
        Member(
            name=member["name"],
            shard=member.get("shard"),
            role=member["role"],
            state=member["state"],
            leads=member.get("ring") == "leads",
            zone=member.get("zone", ""),
            node=member.get("node", ""),
            pid=member["pid"],
            port=member["ports"]["client"],
            proxy_port=member["ports"]["proxy"],
            http_port=member["ports"]["http"],
        )
        for member in status["members"]
        if "pid" in member
    ]
