"""Job queues in a bucket on one shard with default limits, through the proxy port."""

import concurrent.futures
import sys

import pytest
import redis
import rq
import tasks
from buckets import secret, start_with_buckets
from replacement import LIBRARIES, ready_proxy_ports


@pytest.fixture
def uris(start_playground, tmp_path):
    playground = start_with_buckets(start_playground, tmp_path, shards=1, jobs="OneShard", shop="OneShard")
    ports = sorted(ready_proxy_ports(playground))
    return {name: [secret(playground, name, port)["CACHE_URI"] for port in ports] for name in ("jobs", "shop")}


@pytest.mark.parametrize("jobs", [5_000, pytest.param(50_000, marks=pytest.mark.slow)])
def test_bullmq_lists_its_workers_and_drains_a_backlog_while_a_neighbour_is_served(uris, program, jobs):
    script = LIBRARIES / "node" / "bullmq-backlog.mjs"
    with concurrent.futures.ThreadPoolExecutor() as pool, redis.Redis.from_url(uris["shop"][0]) as neighbour:
        running = pool.submit(program, "node", script, str(jobs), CACHE_URI=uris["jobs"][0])
        visits = 0
        while not concurrent.futures.wait([running], timeout=0.01).done:
            visits += 1
            assert neighbour.incr("visits") == visits
    print(running.result())
    assert running.result().splitlines()[:3] == ["workers 1", f"waiting {jobs}", "waiting 0"]


def test_an_rq_worker_finds_its_address_and_does_a_job(uris, program):
    connection = redis.Redis.from_url(uris["jobs"][0])
    # The job reads the address, because RQ sometimes takes 60 s to exit, and its record expires in that time.
    job = rq.Queue("main", connection=connection).enqueue(tasks.worker_address)
    program(sys.executable, "-m", "rq.cli", "worker", "--burst", "--name", "w", "--url", uris["jobs"][1], "main")
    assert job.return_value(refresh=True).startswith(b"127.0.0.1:")
