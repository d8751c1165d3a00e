"""A large playground forms, and passes a cordon and a scale-out under the ledgers. It takes minutes and the whole
machine, so it runs only where it is named:

    cargo build --release --workspace && e2e/frameworks/run -s e2e/clients/many_shards.py

In: E2E_SHARDS (default: 30), each with two copies. Out: how long each phase took."""

import contextlib
import os
import time

import pytest
import redis
from ledgers import assert_all_kept, running_ledgers
from resharding import PATIENCE_S, Cluster

SHARDS = int(os.environ.get("E2E_SHARDS", "30"))
CLUSTER = f"""
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata: {{name: playground}}
spec:
  shards: {SHARDS}
  copies: 2
  memory: {{max: 64Mi, policy: noeviction}}
  auth: {{generatePassword: false}}
  storage: {{type: Memory}}
  maintenance: {{lingerSeconds: 15}}
"""

pytestmark = pytest.mark.timeout(10 * PATIENCE_S)


@contextlib.contextmanager
def timed(phase):
    began = time.monotonic()
    yield
    print(f"\n{SHARDS} shards, {phase}: {time.monotonic() - began:.1f} s", end=" ")


@pytest.fixture
def cluster(start_playground, tmp_path):
    file = tmp_path / "cluster.yaml"
    file.write_text(CLUSTER)
    with timed("forming"):
        cluster = Cluster(start_playground("--file", str(file)))
        cluster.has(SHARDS)
    return cluster


@pytest.mark.parametrize("attempt", range(5))
def test_it_forms_and_every_shard_takes_a_write(cluster, attempt):
    with redis.RedisCluster(host="127.0.0.1", port=cluster.playground.port) as client:
        keys = {client.get_node_from_key(str(key)).name: key for key in range(50 * SHARDS)}
        assert len(keys) == SHARDS
        assert all(client.set(key, attempt) for key in keys.values())


def test_a_cordon_and_a_scale_out_are_not_noticed(cluster):
    def on_node():
        return sum(member.node == "node1" for member in cluster.playground.members())

    with running_ledgers(cluster.playground.port) as ledgers:
        with timed("cordon"):
            members = on_node()
            assert members > 0
            cluster.order("cordon", "node1")
            for left in reversed(range(members)):
                cluster.until(lambda left=left: on_node() <= left, f"{left} members on node1")
            cluster.has(SHARDS)
        with timed("scale-out"):
            cluster.scale(SHARDS + 2)
            cluster.has(SHARDS + 2)
        assert all(shard["slots"] and not shard["losses"] for shard in cluster.ring()["shards"].values())
        for ledger in ledgers:
            ledger.writing()
        assert_all_kept(ledgers)
