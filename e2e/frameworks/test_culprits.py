"""Three applications share a small cache and one misbehaves. `top` in its defaults names that one."""

import concurrent.futures
import itertools
import pathlib
import re
import uuid

import pytest
import redis
from buckets import API, password, resource
from replacement import ready_ports, until
from test_top import parse

NAMES = {
    "plain": (lambda number: f"report:{number}", '"report:*"'),
    "with IDs": (lambda number: f"{uuid.uuid4()}:report:{number}", '"*:report:*"'),
    "without a separator": (lambda _: f"report{uuid.uuid4().hex}", '"report*"'),
}


@pytest.fixture(scope="module", params=[True, False], ids=["sharded", "one server"])
def cache(request, start_for_module, tmp_path_factory):
    shards = 2 if request.param else 1
    spec = {
        "shards": shards,
        "copies": 2,
        "clusterMode": request.param,
        "memory": {"max": "16Mi"},
        "auth": {"passwordSecret": {"name": "default"}},
    }
    secret = resource("v1", "Secret", "default", stringData={"password": password("default")})
    manifest = tmp_path_factory.mktemp("culprits") / "cache.yaml"
    manifest.write_text(resource(API, "CacheCluster", "shared", spec=spec) + "\n---\n" + secret)
    playground = start_for_module("-f", str(manifest))
    until(lambda: len(ready_ports(playground)) == 2 * shards, lambda: playground.command("status"))
    return playground, playground.ports.proxy if request.param else playground.port


def connect(cache, name):
    return redis.Redis(port=cache[1], password=password("default"), client_name=name, socket_timeout=60)


def top_while(cache, misbehave):
    """Runs `top` while two applications use sessions and pages, and a third calls `misbehave`."""
    login, site, culprit = (connect(cache, name) for name in ("login", "site", "reports"))
    with concurrent.futures.ThreadPoolExecutor() as pool:
        top = pool.submit(cache[0].command, "top")
        for number in itertools.takewhile(lambda _: not top.done(), itertools.count()):
            login.set(f"session:{number % 500}", "s" * 200, ex=600)
            login.get(f"session:{500 + number}")
            site.set(f"page:{number % 200}", "p" * 1_000, ex=600)
            misbehave(culprit)
    return parse(top.result())


def percent(cell):
    return float(cell.rstrip("%"))


@pytest.mark.parametrize("style", NAMES)
@pytest.mark.parametrize(("size", "ttl"), [(50, 600), (5_000, None)], ids=["many small keys", "keys without a TTL"])
def test_top_names_the_prefix_that_fills_the_cache(cache, style, size, ttl):
    name, prefix = NAMES[style]
    numbers = itertools.count()
    client = connect(cache, "reports")
    client.flushall()

    def fill(client, count=200):
        pipeline = client.pipeline(transaction=False)
        for number in itertools.islice(numbers, count):
            pipeline.set(name(number), "r" * size, ex=ttl)
        pipeline.execute()

    fill(client, 30_000 if ttl else 8_000)
    rows = {row["PREFIX"]: row for row in top_while(cache, fill)["Keys by prefix"]}
    assert next(iter(rows)) == prefix, rows
    culprit = rows[prefix]
    assert percent(culprit["SHARE"]) > 80 and percent(culprit["NO TTL"]) == (0 if ttl else 100), rows
    assert ttl or float(culprit["EVICTIONS/S"]) > 0, rows
    assert float(rows['"session:*"']["MISSES/S"]) > float(culprit["MISSES/S"]) == 0, rows


def test_top_and_the_log_name_the_client_with_a_slow_command(cache):
    connect(cache, "reports").config_set("slowlog-log-slower-than", 1_000)
    connect(cache, "reports").rpush("rows\x1b[2J\n", *range(100_000))
    tables = top_while(
        cache, lambda client: client.sort("rows\x1b[2J\n", start=0, num=99_999, alpha=True, store="{rows\x1b[2J\n}")
    )
    assert [tables["Clients by time"][0][column] for column in ("CLIENT", "TOP COMMAND")] == ['"reports"', "sort"]
    assert [tables["Commands by time"][0][column] for column in ("COMMAND", "TOP CLIENT")] == ["sort", '"reports"']
    assert [tables["Users by time"][0][column] for column in ("USER", "TOP CLIENT")] == ['"default"', '"reports"']
    logs = (path.read_text() for path in pathlib.Path(cache[0].status()["folder"]).rglob("log") if path.is_file())
    lines = [line for line in "".join(logs).splitlines() if "a command was slow" in line and '"sort"' in line]
    assert 1 <= len(lines) <= 20
    pattern = r'key="rows\\u\{1b\}\[2J\\n" took_ms=\S+ user="default" addr=127.0.0.1:\d+ name="reports"'
    assert re.search(pattern, lines[0]) and "99999" not in lines[0], lines[0]


def test_top_names_the_client_that_floods_with_cheap_commands(cache):
    def flood(client):
        pipeline = client.pipeline(transaction=False)
        for number in range(200):
            pipeline.incr(f"hits:{number}")
        pipeline.execute()

    clients = top_while(cache, flood)["Clients by time"]
    assert [clients[0][column] for column in ("CLIENT", "TOP COMMAND")] == ['"reports"', "incrby"], clients
    assert {'"login"', '"site"'} < {row["CLIENT"] for row in clients}
