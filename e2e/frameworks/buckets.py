"""Starts a playground with buckets, and gives their Secrets."""

import json
import pathlib
from collections.abc import Callable
from typing import Any

import pytest
from replacement import ready_ports, until

API = "cache.ringmaster.dev/v1alpha1"


def password(user: str) -> str:
    return f"{user}-password"


def start_with_buckets(
    start: Callable[..., Any], folder: pathlib.Path, shards: int, quota: str | None = None, **placements: str
) -> Any:
    """Returns the playground once all members are in sync. Each keyword names a bucket."""
    cluster = {
        "shards": shards,
        "copies": 2,
        "memory": {"max": "256Mi"},
        "maintenance": {"lingerSeconds": 4},
        "auth": {"passwordSecret": {"name": "default"}},
    }
    documents = [resource(API, "CacheCluster", "shared", spec=cluster)]
    for name, placement in placements.items():
        bucket = {"cluster": "shared", "placement": placement} | ({"memory": quota} if quota else {})
        documents.append(resource(API, "CacheBucket", name, spec=bucket))
    for name in ("default", *placements):
        documents.append(resource("v1", "Secret", name, stringData={"password": password(name)}))
    (folder / "buckets.yaml").write_text("\n---\n".join(documents))
    with pytest.MonkeyPatch.context() as patch:
        # On a busy machine 800 ms may pass without a failover.
        patch.setenv("RINGMASTER_MEMCACHED_PATIENCE_MS", "30000")
        playground = start("-f", str(folder / "buckets.yaml"))
    for name in placements:
        playground.wait_for_line(rf"^Bucket {name}: redis://.*:\d+")
    until(lambda: len(ready_ports(playground)) == 2 * shards, lambda: playground.command("status"))
    return playground


def resource(version: str, kind: str, name: str, **fields: object) -> str:
    return json.dumps({"apiVersion": version, "kind": kind, "metadata": {"name": name}, **fields})


def secret(playground: Any, name: str, port: int) -> dict[str, object]:
    """A bucket's Secret as environment variables, and the port that stands for 11211."""
    return {
        "CACHE_HOST": "127.0.0.1",
        "CACHE_PORT": port,
        "CACHE_USERNAME": name,
        "CACHE_PASSWORD": password(name),
        "CACHE_URI": f"redis://{name}:{password(name)}@127.0.0.1:{port}",
        "MEMCACHED_PORT": playground.ports.memcached,
    }
