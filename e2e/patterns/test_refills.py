"""docs/use/cache-aside.md and docs/use/tags.md: their code in front of a real PostgreSQL, while primaries change and slots move."""

import collections
import concurrent.futures
import contextlib
import functools
import itertools
import pathlib
import random
import resource
import threading
import time

import pages
import postgres
import psycopg
import pytest
import redis
from primaries import Primaries
from redis.exceptions import ClusterError, RedisClusterException, TryAgainError

PAGE = "use/cache-aside.md"
READERS, WRITERS, CROWD = 50, 10, 1000
PATIENCE_S = 90
# No hold, wait or key ends by itself within a test.
LONG_S = 3600
# Without this, each connection reads the version of redis-py from the disk.
DRIVER = redis.DriverInfo()


@pytest.fixture(scope="module")
def connect():
    with postgres.server() as address:
        yield functools.partial(psycopg.connect, address, autocommit=True)


@pytest.fixture(scope="module")
def primaries(start_for_module):
    # The crowd needs more sockets than a process may have by default, here and at the members.
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    playground = start_for_module("-f", str(pathlib.Path(__file__).with_name("refills.yaml")))
    return Primaries(playground)


def until(holds, what, every_s=0.05):
    deadline = time.monotonic() + PATIENCE_S
    while not holds():
        assert time.monotonic() < deadline, what
        time.sleep(every_s - time.monotonic() % every_s)


def insist(work, *arguments):
    """Repeats what fails because a member has died."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            return work(*arguments)
        except redis.ConnectionError, redis.TimeoutError, ClusterError, RedisClusterException, TryAgainError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


class Race:
    """Each row is updated once while readers ask for it, so no later deletion hides an old value."""

    def __init__(self, table, cache, cached, connect, forget=None):
        self.table, self.cache, self.cached, self.connect = table, cache, cached, connect
        self.forget = forget or (lambda row: cache.delete(row))
        self.numbers, self.rows, self.deleted = itertools.count(), [], set()
        self.old_reads, self.overtaken, self.over = [], [], threading.Event()

    def write(self):
        with self.connect() as database:
            while not self.over.is_set():
                row = f"{self.table}:{next(self.numbers)}"
                database.execute(f"INSERT INTO {self.table} VALUES (%s, 'old')", [row])
                self.rows.append(row)
                time.sleep(random.uniform(0, 0.5))
                database.execute(f"UPDATE {self.table} SET value = 'new' WHERE id = %s", [row])
                insist(self.forget, row)
                self.deleted.add(row)

    def read(self):
        until(lambda: self.rows, "nobody writes")
        with self.connect() as database:
            while not self.over.wait(random.uniform(0, 0.5)):
                row = random.choice(self.rows[-2 * WRITERS :])
                was_deleted = row in self.deleted
                if insist(self.cached, row, functools.partial(self.load, database, row)) == "old" and was_deleted:
                    self.old_reads.append(row)

    def load(self, database, row):
        (value,) = database.execute(f"SELECT value FROM {self.table} WHERE id = %s", [row]).fetchone()
        # Some readers pause for so long that their shard changes its primary meanwhile.
        self.over.wait(random.uniform(0, 3 if value == "old" and random.random() < 0.05 else 0.3))
        if value == "old" and row in self.deleted:
            self.overtaken.append(row)
        return value

    @contextlib.contextmanager
    def running(self):
        with self.connect() as database:
            database.execute(f"CREATE TABLE {self.table} (id text PRIMARY KEY, value text)")
        with concurrent.futures.ThreadPoolExecutor(READERS + WRITERS) as threads:
            clients = [threads.submit(work) for work in [self.write] * WRITERS + [self.read] * READERS]
            try:
                yield
                until(lambda: len(self.overtaken) >= 30, "writers do not overtake readers")
            finally:
                self.over.set()
                for client in clients:
                    client.result()

    def values(self):
        """How many keys have which value in the end, when every row is new."""
        values = collections.Counter(insist(self.cache.get, row) for row in self.rows)
        print(f"{self.table}: {len(self.overtaken)} readers overtaken, keys: {dict(values)}")
        return values


def disturb(primaries):
    """A handover each second while a third shard comes, a primary is killed and that shard goes. Returns how many there were."""
    begun = []

    def hand_over_until(shards, handovers):
        def is_done():
            begun.append(primaries.hand_over(len(begun) % 2))
            ring = primaries.ring()
            serving = [shard for shard in ring["shards"].values() if shard["slots"]]
            return len(serving) == shards and not ring.get("moves") and sum(begun) >= handovers

        primaries.playground.command("scale", str(shards))
        until(is_done, f"there are no {shards} shards", every_s=1)

    hand_over_until(shards=3, handovers=5)
    until(primaries.kill_first, "no replica is in sync")
    hand_over_until(shards=2, handovers=10)
    return sum(begun)


def new_client(primaries):
    options = {"decode_responses": True, "dynamic_startup_nodes": False, "driver_info": DRIVER}
    return insist(lambda: redis.RedisCluster("127.0.0.1", primaries.survivor.port, **options))


class ClientOfThread(threading.local):
    """Each thread has a client of its own. When members change, one that is shared can close a socket that another thread reads."""

    def __init__(self, primaries):
        self.client = new_client(primaries)

    def __getattr__(self, name):
        return getattr(self.client, name)


@pytest.fixture
def client(primaries):
    with new_client(primaries) as client:
        yield client


def test_one_caller_renews_early_while_others_get_the_old_value(client):
    cached = pages.run_python(PAGE, client)["cached"]
    assert cached("renewed", lambda: "old") == "old"
    client.expire("renewed", 59, lt=True)
    assert cached("renewed", lambda: "after " + cached("renewed", pytest.fail)) == "after old"
    assert cached("renewed", pytest.fail) == "after old"


def test_a_missing_row_is_cached_too(client):
    cached = pages.run_python(PAGE, client)["cached"]
    assert cached("no row", lambda: None) is None
    assert cached("no row", pytest.fail) is None


def test_a_waiting_caller_takes_over_from_one_that_never_refills(client):
    _, abandoned = client.execute_command("GETEX", "abandoned", "FILL", 0.3)
    _, token = client.execute_command("GETEX", "abandoned", "FILL", 10, "WAIT", 0)
    assert token not in (None, abandoned)


def test_javascript_stores_a_refill_unless_a_writer_overtook_it(primaries):
    before = f"""import {{ Cluster }} from 'ioredis'
        const cache = new Cluster([{{ host: '127.0.0.1', port: {primaries.survivor.port} }}])"""
    after = """const overtaken = await cached('js', async () => { await cache.del('js'); return 'old' })
        let loads = 0
        const ask = () => cached('js', () => `new ${++loads}`, { hold: 60, wait: 60 })
        console.log(JSON.stringify([overtaken, ...await Promise.all(Array.from({ length: 20 }, ask)), await ask()]))
        cache.disconnect()"""
    assert pages.run_javascript(PAGE, before, after) == ["old", *["new 1"] * 21]


@pytest.mark.timeout(4 * PATIENCE_S)
@pytest.mark.parametrize("kills", [False, True], ids=["calm", "failover"])
def test_a_crowd_that_misses_one_key_reads_the_database_once_for_each_primary(primaries, connect, kills):
    # The tag leads to shard 0.
    key, loads = f"{{b}}crowd-{kills}", itertools.count()
    options = {"decode_responses": True, "max_connections": CROWD, "socket_timeout": PATIENCE_S, "driver_info": DRIVER}
    cache = redis.Redis("127.0.0.1", primaries.survivor.proxy_port, **options)
    cached = pages.run_python(PAGE, cache)["cached"]

    def all_others_wait():
        with redis.Redis("127.0.0.1", primaries.first_port()) as primary:
            return cache.exists(key) or primary.info("clients")["blocked_clients"] >= CROWD - 1

    def load():
        database.execute("SELECT nextval('reads')")
        if next(loads) == 0:
            until(all_others_wait, "the others do not wait", every_s=0.2)
            if kills:
                until(primaries.kill_first, "no replica is in sync")
        return "row"

    epoch = primaries.ring()["shards"]["0"]["epoch"]
    with cache, connect() as database, concurrent.futures.ThreadPoolExecutor(CROWD) as threads:
        database.execute("CREATE TEMPORARY SEQUENCE reads")
        values = threads.map(lambda _: insist(cached, key, load, LONG_S, LONG_S, PATIENCE_S), range(CROWD))
        assert list(values) == ["row"] * CROWD
        (reads,) = database.execute("SELECT currval('reads')").fetchone()
    # A busy machine may bring a failover that nobody has asked for.
    failovers = primaries.ring()["shards"]["0"]["epoch"] - epoch
    print(f"{CROWD} clients, {failovers} failovers, {reads} reads")
    assert failovers >= kills
    assert reads <= 1 + failovers


# It waits six times: for each of the three disturbances, and for each race.
@pytest.mark.timeout(7 * PATIENCE_S)
def test_keys_stay_old_with_setex_and_none_does_with_tokens(primaries, connect):
    client = ClientOfThread(primaries)

    def cached(key, load):
        if (value := client.get(key)) is None:
            client.execute_command("SETEX", key, LONG_S, value := load())
        return value

    plain = Race("plain", client, cached, connect)
    tokens = Race("tokens", client, pages.run_python(PAGE, client)["cached"], connect)
    page = pages.run_python("use/tags.md", client)

    def cached_with_tag(row, load):
        return page["cached"](row, [f"tag of {row}", "rows"], load)

    tags = Race("tags", client, cached_with_tag, connect, forget=lambda row: page["changed"](f"tag of {row}"))
    with plain.running(), tokens.running(), tags.running():
        print(disturb(primaries), "handovers")
    assert plain.values()["old"] > 0
    for race in tokens, tags:
        assert race.values().keys() - {None} == {"new"}
        assert race.old_reads == []


def test_javascript_stores_a_result_unless_one_of_its_tags_was_flushed_meanwhile(primaries):
    before = f"""import {{ Cluster }} from 'ioredis'
        const cache = new Cluster([{{ host: '127.0.0.1', port: {primaries.survivor.port} }}])"""
    after = """const ask = (load) => cached('top10', ['row:7', 'row:9'], load)
        const seen = [await ask(async () => { await changed('row:9'); return 'overtaken' })]
        seen.push(await ask(() => 'first'), await ask(() => 'not loaded'))
        await changed('row:7')
        console.log(JSON.stringify([...seen, await ask(() => 'second')]))
        cache.disconnect()"""
    assert pages.run_javascript("use/tags.md", before, after) == ["overtaken", "first", "first", "second"]
