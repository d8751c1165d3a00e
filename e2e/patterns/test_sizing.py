"""The example of docs/operate/sizing.md, at a hundredth of its size."""

import re

import pages
import redis

PAGE = "operate/sizing.md"
SCALE = 100


def test_the_estimate_covers_the_keys_and_the_manifest_the_estimate(start_playground, tmp_path):
    example, manifest = pages.run_python(PAGE), pages.code(PAGE, "yaml")
    shards, gib = (int(re.search(pattern, manifest)[1]) for pattern in (r"shards: (\d+)", r"max: (\d+)Gi"))
    assert example["gib"] <= shards * gib
    (tmp_path / "cluster.yaml").write_text(manifest.replace(f"{gib}Gi", f"{gib * 1024 // SCALE}Mi"))
    playground = start_playground("-f", str(tmp_path / "cluster.yaml"))
    password = playground.wait_for_line(r"^The generated password is (\S+)")[1]
    client = redis.RedisCluster("127.0.0.1", playground.port, password=password)
    keys = example["keys"] // SCALE
    for first in range(0, keys, 1_000):
        with client.pipeline() as pipeline:
            for number in range(first, first + 1_000):
                pipeline.set(f"{number:0{example['key_bytes']}}", "v" * example["value_bytes"], ex=3_600)
            pipeline.execute()
    assert client.dbsize(target_nodes=client.PRIMARIES) == keys
    used = sum(info["used_memory"] for info in client.info("memory", target_nodes=client.PRIMARIES).values())
    assert 0.75 < used * SCALE / 2**30 / example["gib"] <= 1
