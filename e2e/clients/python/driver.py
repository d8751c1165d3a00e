"""The ledger's driver for redis-py: its cluster client, with retries off beyond redirections unless it is patient, or its
plain or Sentinel client. In: commands. Out: replies, as ../README.md describes."""

import json
import select
import socket
import sys
import threading
import time
from dataclasses import dataclass
from typing import Any

import redis
from redis.backoff import ConstantBackoff, NoBackoff
from redis.exceptions import RedisClusterException
from redis.retry import Retry

FIRST_SOCKET = 3
# The cluster client does not pause between two attempts, whatever its backoff says: it only reads the topology.
PATIENT_RETRIES = 1_000

type Client = redis.RedisCluster | redis.Redis


@dataclass
class Target:
    host: str
    port: int
    password: str
    patient: bool
    plain: bool
    sentinel: str
    trust: str


class Attempts(threading.local):
    """How many attempts at this thread's request have ended without the server's answer: each may have had its effect."""

    unanswered = 0


ATTEMPTS = Attempts()


class WatchedCluster(redis.RedisCluster):  # type: ignore[misc]  # The linter does not have the library.
    """Counts the attempts. The library tells only of the last one."""

    def _execute_command(self, target_node: object, *args: object, **kwargs: object) -> object:
        try:
            return super()._execute_command(target_node, *args, **kwargs)
        except Exception as error:
            ATTEMPTS.unanswered += is_unanswered(error)
            raise


class WatchedServer(redis.Redis):  # type: ignore[misc]
    """The same for a client of one server."""

    def _send_command_parse_response(self, *args: object, **kwargs: object) -> object:
        try:
            return super()._send_command_parse_response(*args, **kwargs)
        except Exception as error:
            ATTEMPTS.unanswered += is_unanswered(error)
            raise


def main() -> None:
    client = connect(Target(**json.loads(sys.argv[1])))
    for worker in range(int(sys.argv[2])):
        threading.Thread(target=serve, args=(client, FIRST_SOCKET + worker), daemon=True).start()
    print("ready", flush=True)
    sys.stdin.read()
    client.close()


def connect(target: Target) -> Client:
    shared: dict[str, Any] = {"password": target.password or None, "decode_responses": True}
    if target.trust:
        shared |= {"ssl": True, "ssl_ca_data": target.trust}
    while True:
        try:
            if target.plain or target.sentinel:
                client = server_client(target, shared)
                client.ping()
                return client
            return WatchedCluster(
                host=target.host,
                port=target.port,
                retry=Retry(NoBackoff(), PATIENT_RETRIES if target.patient else 0),
                # As its manual says for names that lead to changing addresses: it would ask members that are gone.
                # But it gives up if all that it asks fail, and the one name may lead to the member that has crashed.
                dynamic_startup_nodes=target.patient,
                **shared,
            )
        except (redis.RedisError, RedisClusterException) as error:
            # A client that finds no cluster has promised nothing yet; whoever started it sees why it waits.
            print(f"no cluster at {target.host}:{target.port} yet: {error}", file=sys.stderr)
            closed, _, _ = select.select([sys.stdin], [], [], 0.5)
            if closed:
                sys.exit()


def server_client(target: Target, options: dict[str, Any]) -> Client:
    # The Sentinel client has no retries by default, so docs/use/sentinel.md advises some.
    if target.patient or target.sentinel:
        options = options | {"retry": Retry(ConstantBackoff(0.1), 100 if target.patient else 10)}
    if target.sentinel:
        return redis.Sentinel([(target.host, target.port)]).master_for(target.sentinel, WatchedServer, **options)
    return WatchedServer(target.host, target.port, **options)


def serve(client: Client, descriptor: int) -> None:
    with socket.socket(fileno=descriptor) as ledger, ledger.makefile("rb") as lines:
        for line in lines:
            reply = execute(client, json.loads(line))
            ledger.sendall(f"{json.dumps(reply)}\n".encode())


def execute(client: Client, command: list[str]) -> dict[str, object]:
    ATTEMPTS.unanswered = 0
    reply: dict[str, object] = {"began_ns": time.monotonic_ns()}
    try:
        value = call(client, command)
        reply["value"] = None if value is None else str(value)
    # Not all that redis-py raises is a RedisError: "Redis Cluster cannot be connected" is none.
    except Exception as error:
        reply["error"] = f"{type(error).__name__}: {error}"
        reply["unknown"] = ATTEMPTS.unanswered > 0 or is_unanswered(error)
    return reply | {"ended_ns": time.monotonic_ns(), "unanswered": ATTEMPTS.unanswered}


def call(client: Client, command: list[str]) -> object:
    """Uses the library's method for each command, as an application would."""
    match command:
        case ["DEL", key]:
            # The cluster client's `delete` uses a pipeline, whose retries `WatchedCluster` does not see.
            return client.execute_command("DEL", key)
        case ["ZADD", key, score, member]:
            return client.zadd(key, {member: int(score)})
        case ["ZSCORE", key, member]:
            found = client.zscore(key, member)
            return None if found is None else f"{found:.17g}"
        case _:
            return getattr(client, command[0].lower())(*command[1:])


def is_unanswered(error: Exception) -> bool:
    """Whether an attempt may have had its effect: whatever is no answer of the server."""
    if isinstance(error, redis.ConnectionError) and "connecting to" in str(error):
        return False
    return not isinstance(error, redis.ResponseError)


if __name__ == "__main__":
    main()
