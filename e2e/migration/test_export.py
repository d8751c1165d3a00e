"""Real Redis and Valkey servers load what `ringmaster export` and SYNC write."""

import os
import pathlib
import pty
import random
import signal
import socket
import subprocess
import threading

import buckets
import pytest
import redis
from dataset import LIBRARY, assert_same, content, fill, pipelined
from replacement import until
from servers import HOST, KINDS, Cluster, Endpoint, free_port, server_program


@pytest.fixture(scope="module")
def shared_single(module_targets):
    target = module_targets.start(copies=2)
    target.until(lambda: target.info()["connected_slaves"] == 1)
    return target


@pytest.fixture
def single(shared_single):
    """An empty primary and its replica, with cluster mode off."""
    shared_single.call("FLUSHALL")
    shared_single.call("FUNCTION", "FLUSH")
    return shared_single


@pytest.fixture(scope="module")
def sharded(module_targets):
    target = module_targets.start(shards=3)
    fill(target)
    return target


@pytest.fixture
def load(servers, tmp_path):
    def start(file, kind="valkey9"):
        (tmp_path / "loaded.rdb").write_bytes(file)
        return servers.standalone(kind, "sanitize-dump-payload yes", rdb=tmp_path / "loaded.rdb")

    return start


def export(playground, *flags):
    result = playground.attempt("export", *flags, text=False)
    assert result.returncode == 0, result.stderr.decode()
    return result.stdout


def refusal(playground, *flags):
    result = playground.attempt("export", *flags, text=False)
    assert result.returncode != 0 and not result.stdout
    return result.stderr.decode()


def start_export(playground, stdout=subprocess.PIPE):
    words = [playground.program, "playground", "export"]
    return subprocess.Popen(words, stdout=stdout, stderr=subprocess.PIPE, env=playground.environment, bufsize=0)


def export_interrupted(playground, interrupt):
    """Calls `interrupt` while the export is blocked on its output, in the middle of the first shard."""
    with start_export(playground) as process:
        head = b"".join(process.stdout.read(1) for _ in range(1_000))
        interrupt()
        assert process.poll() is None, process.stderr.read()
        rest, errors = process.communicate(timeout=120)
    return process.returncode, head + rest, errors.decode()


def cli(kind, *words):
    server = pathlib.Path(server_program(kind)).resolve()
    program = server.with_name("valkey-cli" if kind == "valkey9" else "redis-cli")
    result = subprocess.run([program, *map(str, words)], capture_output=True, text=True, timeout=300, check=False)
    assert result.returncode == 0, result.stderr + result.stdout


def add_strings(target, count):
    with target.client() as client:
        pipelined(client, (("SET", f"bulk:{n}", f"{n:01000}") for n in range(count)))


def kill_last_primary(target):
    _, port = max(target.slots(), key=lambda owned: owned[0].start)
    os.kill(Endpoint(port).info()["process_id"], signal.SIGKILL)


@pytest.mark.parametrize(("kind", "flags"), [("valkey9", []), ("redis8", ["--for", "redis-8.8"])])
def test_all_shards_go_into_one_file(sharded, load, kind, flags):
    assert_same(sharded, load(export(sharded.playground, *flags), kind))


def test_without_field_ttls_every_server_loads_the_default(single, load):
    assert_same(single, load(export(single.playground)))
    fill(single, databases=[0, 15], field_ttls=False)
    file, expected = export(single.playground), content(single)
    for kind in KINDS:
        assert_same(expected, load(file, kind))
    file = export(single.playground, "--for", "valkey-8")
    assert file.startswith(b"REDIS0011")
    assert_same(expected, load(file))


@pytest.mark.parametrize(
    ("kind", "flags"), [("redis7", ["--for=redis-7"]), ("redis8", ["--for=redis-8"]), ("valkey9", [])]
)
def test_stream_values_whose_encoding_differs_between_releases(single, load, kind, flags):
    for length in 16_377, 16_378, 16_379, 2_097_146:
        single.call("XADD", "events", "*", "field", "v" * length)
    result = single.playground.attempt("export", *flags, text=False)
    assert b'the stream "events"' in result.stderr
    assert_same(single, load(result.stdout, kind))


def test_losses_are_counted_and_need_consent(single, load):
    for key in "a", "b":
        single.call("SET", key, "tagged", "TAGS", 1, "tag")
    single.call("BF.ADD", "filter\n", "item")
    single.call("HSETEX", "hash", "EX", 1_000, "FIELDS", 1, "field", "value")
    single.call("FUNCTION", "LOAD", LIBRARY.replace("redis.", "server."))
    with socket.create_connection((HOST, single.playground.ports.memcached), 30) as connection:
        connection.sendall(b"set item 7 0 1\r\nv\r\n")
        assert connection.makefile("rb").readline() == b"STORED\r\n"
    message = refusal(single.playground, "--for", "redis-7.0")
    for part in "--lossy", "tags: 2", "flags: 1", r'strings: 1, such as "filter\n"', "field TTLs", '"moved"':
        assert part in message
    loaded = load(export(single.playground, "--for", "redis-7.0", "--lossy"), "redis7")
    assert loaded.call("MGET", "a", "item") == [b"tagged", b"v"]
    assert loaded.call("HGET", "hash", "field") == b"value"


def test_a_library_that_differs_between_shards_is_a_loss(sharded):
    _, port = sharded.slots()[1]
    Endpoint(port).call("FUNCTION", "LOAD", "REPLACE", LIBRARY.replace("GET", "TYPE"))
    try:
        assert "conflict" in refusal(sharded.playground)
    finally:
        Endpoint(port).call("FUNCTION", "LOAD", "REPLACE", LIBRARY)


def test_bad_arguments_a_terminal_and_a_full_disk_fail(single):
    assert "7.0 or later" in refusal(single.playground, "--for", "redis-6.2")
    assert "no bucket shop" in refusal(single.playground, "--bucket", "shop")
    keyboard, terminal = pty.openpty()
    for output, message in (terminal, b"redirect the output"), (os.open("/dev/full", os.O_WRONLY), b"No space"):
        process = start_export(single.playground, output)
        assert message in process.communicate(timeout=60)[1] and process.returncode != 0
        os.close(output)
    os.close(keyboard)


def test_a_large_key_is_exported_whole_while_it_is_written(single, load, tmp_path):
    elements, stop = [b"%01000d" % n for n in range(4_000)], threading.Event()
    single.call("RPUSH", "queue", *elements)

    def rotate():
        with single.node() as client:
            while not stop.is_set():
                client.lmove("queue", "queue")

    writer = threading.Thread(target=rotate)
    writer.start()
    try:
        cli("valkey9", "-p", single.info()["slave0"]["port"], "--rdb", tmp_path / "dump.rdb")
        files = [export(single.playground), (tmp_path / "dump.rdb").read_bytes()]
        assert writer.is_alive()
    finally:
        stop.set()
        writer.join()
    for file in files:
        found = load(file).call("LRANGE", "queue", 0, -1)
        first = int(found[0])
        assert found == elements[first:] + elements[:first]


def test_jobs_that_move_between_lists_are_exported_exactly_once(single, load, tmp_path):
    names, stop = [f"queue{n}" for n in range(200)], threading.Event()
    add_strings(single, 5_000)
    pipelined(single.raw(), (("RPUSH", names[n % 200], n) for n in range(1_000)))

    def move():
        client = single.raw()
        while not stop.is_set():
            pipelined(client, (("LMOVE", *random.sample(names, 2), "LEFT", "RIGHT") for _ in range(100)))

    writer = threading.Thread(target=move)
    writer.start()
    try:
        cli("valkey9", "-p", single.info()["slave0"]["port"], "--rdb", tmp_path / "dump.rdb")
        files = [export(single.playground), (tmp_path / "dump.rdb").read_bytes()]
        assert writer.is_alive()
    finally:
        stop.set()
        writer.join()
    for loaded in map(load, files):
        assert sorted(int(job) for name in names for job in loaded.call("LRANGE", name, 0, -1)) == list(range(1_000))


def test_the_command_line_clients_fetch_a_file_from_any_member(single, load, tmp_path):
    fill(single, databases=[0, 3])
    expected, replica = content(single), single.info()["slave0"]["port"]
    # After HELLO, which -3 sends, a replica forwards the connection to its primary.
    for kind, *flags in ("redis7", "-p", single.port), ("redis8", "-p", replica), ("valkey9", "-3", "-p", replica):
        cli(kind, *flags, "--rdb", tmp_path / kind)
        assert_same(expected, load((tmp_path / kind).read_bytes()))
    cli("valkey9", "-p", replica, "--functions-rdb", tmp_path / "functions")
    assert content(load((tmp_path / "functions").read_bytes(), "redis7")) == {"functions": [LIBRARY.encode()]}


def test_psync_sends_a_file_after_earlier_replies_and_closes(single, load):
    with socket.create_connection((HOST, single.port), 30) as connection:
        connection.sendall(b"SET a 1\r\nREPLCONF capa eof\r\nPSYNC ? -1\r\n")
        *replies, resync, mark, rest = connection.makefile("rb").read().split(b"\r\n", 4)
    assert replies == [b"+OK", b"+OK"] and resync.startswith(b"+FULLRESYNC ") and mark == b"$EOF:" + rest[-40:]
    assert load(rest[:-40]).call("GET", "a") == b"1"


def test_a_cluster_backup_has_a_file_for_each_shard(sharded, load, tmp_path):
    cli("valkey9", "--cluster", "backup", f"{HOST}:{sharded.slots()[0][1]}", tmp_path)
    parts = [content(load(file.read_bytes())) for file in list(tmp_path.glob("*.rdb"))]
    assert len(parts) == 3
    assert_same(sharded, parts[0] | parts[1] | parts[2])


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("rule", "message"), [("+replconf", "does not replicate"), ("-replconf", "'replconf'")])
def test_a_replica_is_refused_and_keeps_its_data(single, servers, kind, rule, message):
    single.call("ACL", "SETUSER", "copier", "on", ">secret", "+ping", "+sync", "+psync", rule)
    server = servers.standalone(kind, "masteruser copier", "masterauth secret")
    server.call("SET", "own", "data")
    server.call("REPLICAOF", HOST, single.port)
    until(
        lambda: any("aborted replication" in line and message in line for line in server.log().splitlines()), server.log
    )
    assert server.call("GET", "own") == b"data"


def test_each_bucket_is_exported_alone_and_its_user_cannot_sync(start_playground, load, tmp_path):
    playground = buckets.start_with_buckets(start_playground, tmp_path, 2, shop="OneShard", blog="Spread")
    port = playground.ports.proxy
    users = {
        name: Endpoint(port, username=name, password=buckets.password(name)) for name in ("default", "shop", "blog")
    }
    for name, user in users.items():
        for database in 0, 2:
            pipelined(user.raw(db=database), (("SET", f"{name}:{n}", database) for n in range(20)))
    assert "Export each with --bucket: blog, shop" in refusal(playground)
    for name, user in users.items():
        found = content(load(export(playground, *(["--lossy"] if name == "default" else ["--bucket", name]))))
        assert set(found) == {"functions", *((db, f"{name}:{n}".encode()) for db in (0, 2) for n in range(20))}
        for command in ["SYNC"], ["PSYNC", "?", -1]:
            with pytest.raises(
                redis.ResponseError, match="covers one shard" if name == "default" else "no permissions"
            ):
                user.call(*command)


def test_a_cluster_that_follows_refuses_an_ordinary_export_until_the_cut_over(servers, targets, load):
    source = servers.standalone()
    fill(source)
    target = targets.following(source)
    assert "cut over first" in refusal(target.playground)
    with pytest.raises(redis.ResponseError, match="cut over first"):
        target.call("SYNC")
    assert_same(source, load(export(target.playground, "--source-lost")))
    target.cut_over()
    assert_same(source, load(export(target.playground)))


def test_a_cluster_that_is_being_restored_refuses_an_export(servers, targets):
    source = servers.standalone(password="unknown")
    target = targets.start(restoreFrom={"url": source.url}, wait=False)
    target.until(lambda: "being restored" in refusal(target.playground, "--source-lost"))


@pytest.mark.slow
def test_an_export_continues_after_slots_have_moved_and_after_a_failover(targets, load):
    target = targets.start(shards=2, copies=2)
    add_strings(target, 2_000)
    expected = content(target)

    def scale():
        target.playground.command("scale", "3")
        # The last slots, which the export has yet to read, have left their shard.
        target.until(
            lambda: max(sum(len(r) for r, p in target.slots() if p == port) for _, port in target.slots()) < 5_500
        )
        target.until(lambda: all(Endpoint(port).info()["connected_slaves"] for _, port in target.slots()))

    for interrupt in scale, lambda: kill_last_primary(target):
        code, file, errors = export_interrupted(target.playground, interrupt)
        assert code == 0, errors
        assert_same(expected, load(file))


@pytest.mark.slow
def test_an_export_fails_if_a_shard_loses_its_data_and_no_server_loads_the_file(targets, load):
    target = targets.start(shards=3)
    add_strings(target, 2_000)
    code, file, errors = export_interrupted(target.playground, lambda: kill_last_primary(target))
    assert code != 0 and "lost data during the export" in errors
    for kind in KINDS:
        with pytest.raises(AssertionError, match="Short read|Unexpected EOF"):
            load(file, kind)


@pytest.mark.slow
def test_values_in_the_disk_tier_are_exported(targets, load):
    target = targets.start(memory={"max": "32Mi"}, storage={"type": "Volume", "tier": {"size": "256Mi"}})
    fill(target)
    expected = content(target)
    with target.node() as client:
        for n in range(1_000):
            # One slot gets more than the export buffers in memory.
            key, value = b"{one}%d" % n if n % 4 else b"%d" % n, b"%050000d" % n
            client.set(key, value)
            expected[0, key] = ("string", value, -1)
    assert target.info("everything")["tier_values"] > 0
    assert_same(expected, load(export(target.playground)))


@pytest.mark.slow
def test_the_way_back_into_a_valkey_cluster(sharded, servers):
    first, second = (servers.standalone("valkey9", "cluster-enabled yes", f"cluster-port {free_port()}") for _ in "12")
    first.call("CLUSTER", "ADDSLOTSRANGE", 0, 16_383)
    first.kill()
    (first.folder / "dump.rdb").write_bytes(export(sharded.playground))
    first.start()
    cli("valkey9", "--cluster", "add-node", f"{HOST}:{second.port}", f"{HOST}:{first.port}")
    cluster = Cluster([first, second])
    until(cluster.is_formed, first.log)
    # Moving half of the slots would take over a minute.
    weight = ["--cluster-weight", first.call("CLUSTER", "MYID").decode() + "=20"]
    cli("valkey9", "--cluster", "rebalance", f"{HOST}:{first.port}", "--cluster-use-empty-primaries", *weight)
    assert second.call("DBSIZE") > 0
    # MIGRATE sends relative TTLs, so expiry times shift a little.
    expected, found = ({key: entry[:2] for key, entry in content(side).items()} for side in (sharded, cluster))
    assert_same(expected, found)


def test_twice_the_memory_of_compressed_strings_is_exported_as_plain_ones(targets, load):
    target = targets.start(memory={"max": "16Mi", "policy": "noeviction", "compression": "Zstd"})

    def batch(first):
        return {
            f"page:{n}": f"<li>item {n}, at {n * 7_919 % 1_000} cents</li>".encode() * 64
            for n in range(first, first + 200)
        }

    def is_stored(pages):
        try:
            return target.call("MSET", *(word for pair in pages.items() for word in pair))
        except redis.OutOfMemoryError:
            # A very fast client can fill the memory before the first dictionary is trained.
            return False

    batches = [batch(first) for first in range(0, 18_000, 200)]
    assert sum(len(page) for pages in batches for page in pages.values()) > 2 * (16 << 20)
    for pages in batches:
        target.until(lambda pages=pages: is_stored(pages))
    valkey = load(export(target.playground))
    assert all(valkey.call("MGET", *pages) == list(pages.values()) for pages in batches)
