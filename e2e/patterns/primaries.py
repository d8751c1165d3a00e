"""Changes the primaries of a playground: by a handover, proposed as the operator does it, or by `kill -9`."""

import contextlib
import http.client
import json
import os
import pathlib
import signal
from typing import Any


class Primaries:
    def __init__(self, playground: Any) -> None:
        self.playground = playground
        token = pathlib.Path(playground.status()["folder"], "token")
        self.headers = {"Authorization": f"Bearer {token.read_text()}", "Content-Type": "application/json"}
        # Only members of shard 0 are killed, so this one stays.
        self.survivor = next(member for member in playground.members() if member.shard == 1)

    def ask(self, method: str, path: str, body: str | None = None) -> tuple[int, Any]:
        connection = http.client.HTTPConnection("127.0.0.1", self.survivor.http_port, timeout=30)
        with contextlib.closing(connection):
            connection.request(method, path, body, self.headers)
            response = connection.getresponse()
            return response.status, json.load(response)

    def ring(self) -> Any:
        return self.ask("GET", "/v1/ring")[1]

    def hand_over(self, number: int) -> bool:
        """Whether the ring has begun it."""
        shard = self.ring()["shards"][str(number)]
        if not (to := successor(shard)):
            return False
        change = {
            "shard": number,
            "ifEpoch": shard["epoch"],
            "ifVersion": shard["version"],
            "change": {"handover": {"to": to}},
        }
        return self.ask("POST", "/v1/propose", json.dumps({"shard": change}))[0] == 200

    def first_port(self) -> int:
        """Where the primary of shard 0 serves."""
        ring = self.ring()
        return int(ring["members"][str(ring["shards"]["0"]["primary"]["member"])]["present"]["address"]["clientPort"])

    def kill_first(self) -> bool:
        """Kills the primary of shard 0, if another member can take over."""
        pids = {member.port: member.pid for member in self.playground.members()}
        if not successor(self.ring()["shards"]["0"]):
            return False
        os.kill(pids[self.first_port()], signal.SIGKILL)
        return True


def successor(shard: Any) -> dict[str, Any] | None:
    holders = ({"member": int(member), "boot": boot} for member, boot in shard["inSync"].items())
    return (
        None if shard.get("pendingFrom") else next((holder for holder in holders if holder != shard["primary"]), None)
    )
