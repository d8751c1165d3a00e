"""`fill HOST PASSWORD` writes keys that nobody changes afterwards. `compare HOST PASSWORD` loads the RDB file on
standard input into the Valkey of this pod, and compares that with HOST and with what `fill` wrote."""

import pathlib
import sys
from typing import Any

import redis

YEAR_2100_MS = 4_102_444_800_000
FILLED = {f"filled:{n}": (f"{n:0300}", YEAR_2100_MS + n) for n in range(10_000)}


def connect(host: str, password: str | None = None) -> Any:
    options = {"host": host, "password": password, "protocol": 2, "decode_responses": True, "socket_timeout": 60}
    client = redis.Redis(**options)
    return redis.RedisCluster(**options) if client.info("cluster")["cluster_enabled"] else client


def fill(client: Any) -> None:
    pipeline = client.pipeline(transaction=False)
    for key, (value, expiry) in FILLED.items():
        pipeline.set(key, value, pxat=expiry)
    pipeline.execute()


def content(client: Any) -> dict[str, Any]:
    keys, pipeline = list(client.scan_iter(count=1_000)), client.pipeline(transaction=False)
    for key in keys:
        # Ledgers name their collections after the type.
        if key.endswith(":hash"):
            pipeline.hgetall(key)
        elif key.endswith(":zset"):
            pipeline.zrange(key, 0, -1, withscores=True)
        else:
            pipeline.get(key)
        pipeline.pexpiretime(key)
    replies = pipeline.execute()
    return dict(zip(keys, zip(replies[::2], replies[1::2])))


def compare(client: Any) -> None:
    pathlib.Path("dump.rdb").write_bytes(sys.stdin.buffer.read())
    valkey = connect("127.0.0.1")
    valkey.execute_command("DEBUG", "RELOAD", "NOSAVE")
    served, loaded = content(client), content(valkey)
    different = [key for key in served | loaded if served.get(key) != loaded.get(key)]
    assert not different, f"{len(different)} keys differ in the export, such as {different[:5]}"
    lost = [key for key in FILLED if loaded.get(key) != FILLED[key]]
    assert not lost, f"{len(lost)} keys of the source are lost or changed, such as {lost[:5]}"
    assert len(loaded) > len(FILLED), "the ledgers' keys are missing"
    print(f"{len(loaded)} keys are equal in Valkey")


{"fill": fill, "compare": compare}[sys.argv[1]](connect(*sys.argv[2:]))
