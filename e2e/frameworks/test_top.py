"""`playground top` finds the busiest and largest keys, and only those who may read them get their names."""

import collections
import concurrent.futures
import json
import re
import urllib.error
import urllib.request

import pytest
import redis
from buckets import password, start_with_buckets
from redis.crc import key_slot


@pytest.fixture(scope="module")
def shared(start_for_module, tmp_path_factory):
    playground = start_with_buckets(start_for_module, tmp_path_factory.mktemp("top"), 2, "8Mi", jobs="OneShard")
    client = connect(playground, "default")
    client.mset({f"small:{number}": "x" for number in range(200)} | {b"big\x1b[2J\n\xff": "x" * 500_000})
    connect(playground, "jobs", db=2).rpush("queue", *["job" * 10] * 3_000)
    return playground


def connect(playground, user, db=0):
    port = playground.ports.proxy
    return redis.Redis(port=port, username=user, password=password(user), db=db, socket_timeout=60)


def parse(text):
    """The rows of each table, by its title."""
    tables = {}
    for title, *lines in (part.splitlines() for part in text.split("\n\n")[1:]):
        head, *rows = (re.split(" {2,}", line) for line in lines)
        tables[title] = [dict(zip(head, row, strict=True)) for row in rows]
    return tables


def fetch(url, body=None, **headers):
    request = urllib.request.Request(url, body, {name.replace("_", "-"): value for name, value in headers.items()})
    try:
        with urllib.request.urlopen(request, timeout=60) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def test_top_ranks_keys_slots_and_buckets(shared):
    client, jobs = connect(shared, "default"), connect(shared, "jobs", db=2)
    with concurrent.futures.ThreadPoolExecutor() as pool:
        top = pool.submit(shared.command, "top", "--seconds", "2", "--count", "5")
        while not top.done():
            # These two keys are on different shards.
            client.mget(["a"] * 20 + ["b"])
            client.eval("return redis.call('INCR', KEYS[1])", 1, "scripted")
            jobs.pipeline().incr("done").llen("queue").execute()
    tables = parse(top.result())
    hot = {row["KEY"].strip('"'): row for row in tables["Busiest keys"]}
    assert next(iter(hot)) == "a"
    assert {key: (row["DATABASE"], row["WRITES/S"] == row["OPS/S"]) for key, row in hot.items()} == {
        "a": ("0", False),
        "b": ("0", False),
        "scripted": ("0", True),
        "done": ("jobs/2", True),
        "queue": ("jobs/2", False),
    }
    assert [tables["Busiest slots"][0][column] for column in ("SHARD", "SLOT")] == ["1", str(key_slot(b"a"))]
    large = [(row["KEY"], row["TYPE"], row["ELEMENTS"]) for row in tables["Largest keys"]]
    assert (len(large), large[:2]) == (5, [(r'"big\x1b[2J\n\xff"', "string", "-"), ('"queue"', "list", "3000")])
    assert tables["Largest slots"][0]["SLOT"] == tables["Largest keys"][0]["SLOT"]
    [bucket] = tables["Busiest buckets"]
    assert bucket["BUCKET"] == "jobs" and float(bucket["OPS/S"]) > float(bucket["WRITES/S"]) > 0


def test_names_need_the_token_at_a_member_and_the_secret_at_the_page(shared):
    member = shared.members()[0].http_port
    body = json.dumps({"seconds": 1, "count": 1, "withSizes": True}).encode()
    assert fetch(f"http://127.0.0.1:{member}/v1/top", body, content_type="application/json")[0] == 401
    with pytest.raises(redis.exceptions.NoPermissionError):
        connect(shared, "jobs").execute_command("CLUSTER", "SLOT-STATS", "ORDERBY", "key-count")

    page = f"http://127.0.0.1:{shared.ports.page}/top.json"
    assert fetch(page)[0] == 403
    status, text = fetch(page, x_page_secret="0")
    assert status == 200 and "(hidden)" in text and "queue" not in text


def test_wrong_options_are_explained(shared):
    assert "the cluster has 2, numbered from 0" in shared.attempt("top", "--shard", "2").stderr
    assert "1..=45" in shared.attempt("top", "--seconds", "0").stderr


def test_a_bucket_counts_its_evictions_and_refusals(shared):
    def metrics():
        """The largest value of each of the bucket's series, at any member."""
        largest = collections.defaultdict(float)
        for member in shared.members():
            text = fetch(f"http://127.0.0.1:{member.http_port}/metrics")[1]
            for name, limit, value in re.findall(r'ringmaster_bucket_(\w+)\{bucket="jobs"(.*)\} (\S+)', text):
                largest[name + limit] = max(largest[name + limit], float(value))
        return largest

    jobs = connect(shared, "jobs", db=3)
    quota = int(metrics()["max_bytes"])
    for number in range(30):
        jobs.set(f"filler:{number}", "x" * (quota // 20))
    with pytest.raises(redis.exceptions.OutOfMemoryError):
        jobs.set("huge", "x" * 2 * quota)
    after = metrics()
    assert after["evicted_keys_total"] >= 10 and quota / 2 < after["used_bytes"] < 1.1 * quota, after
    assert [after[f'refusals_total,limit="{limit}"'] for limit in ("memory", "rate")] == [1, 0]
