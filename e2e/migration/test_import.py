"""RDB files and DUMP payloads of real servers: into Ringmaster, and out again."""

import functools
import gzip
import json
import os
import pathlib
import random
import signal
import socket
import subprocess
import urllib.request

import pytest
import redis
from dataset import assert_same, content, fill, pipelined
from replacement import until
from servers import HOST, KINDS, Endpoint, free_port


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


def primary_of(target):
    return next(member for member in target.playground.members() if member.role == "Primary")


@pytest.fixture(scope="module")
def filled(module_servers):
    """Gives a server of a kind with every data type. Tests only read it."""

    @functools.cache
    def start(kind):
        server = module_servers.standalone(kind)
        fill(server)
        return server

    return start


@pytest.fixture(scope="module")
def large(module_servers):
    """A server whose file takes several pieces, and several ranges in S3."""
    server, generator = module_servers.standalone("valkey9"), random.Random(1)
    server.call("RPUSH", "long", *(generator.randbytes(10_000) for _ in range(900)))
    server.call("EXPIRE", "long", 86_400)
    fill(server, databases=[0, 15])
    return server


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize("kind", KINDS)
def test_every_type_survives_import_and_export(filled, servers, targets, tmp_path, kind, shards):
    expected = content(filled(kind))
    target = targets.importing(filled(kind).save(), shards=shards)
    assert_same(expected, target)
    assert target.client().fcall("read", 1, "string:7") == b"value 7"

    exported = target.playground.attempt("export", text=False)
    assert exported.returncode == 0, exported.stderr
    (tmp_path / "exported.rdb").write_bytes(exported.stdout)
    assert_same(expected, servers.standalone("valkey9", rdb=tmp_path / "exported.rdb"))


def test_restore_takes_the_dumps_of_every_server(filled, servers, targets):
    target = targets.start()
    for kind, command in [*((kind, "RESTORE") for kind in KINDS), ("redis6", "RESTORE-ASKING")]:
        source = filled(kind).raw()
        keys = source.keys()
        dumps = pipelined(source, (("DUMP", key) for key in keys))
        # Redis 6.2 lacks commands by which the contents are read.
        reference = servers.standalone("redis7" if kind == "redis6" else kind)
        for server in target, reference:
            pipelined(server.raw(), [("FLUSHALL",), *((command, key, 0, dump) for key, dump in zip(keys, dumps))])
        assert_same(reference, target)

        # Old and new servers encode a listpack item of exactly this length differently.
        reference.call("XADD", "edge", "1-1", "field", "x" * 16_378)
        target.call(command, "edge", 0, reference.call("DUMP", "edge"))
        assert target.call("XRANGE", "edge", "-", "+") == reference.call("XRANGE", "edge", "-", "+")


def test_values_that_only_redis_8_has_are_carried_over_or_named(servers, targets):
    source = servers.standalone("redis8", "databases 20", "enable-debug-command yes")
    source.call("DEBUG", "SET-ACTIVE-EXPIRE", 0)
    first, _ = (source.call("XADD", "jobs", "IDMP", "producer", n, "*", "n", n) for n in range(2))
    source.call("XGROUP", "CREATE", "jobs", "workers", 0)
    source.call("XREADGROUP", "GROUP", "workers", "ann", "STREAMS", "jobs", ">")
    source.call("XNACK", "jobs", "workers", "FAIL", "IDS", 1, first)
    expected = content(source)
    source.call("VADD", "odd:vectors", "VALUES", 2, 1, 2, "element")
    source.raw(db=1).execute_command("ARSET", "odd:array", 0, "text", 1, 2.5)
    source.raw(db=19).set("odd:database", 1)
    source.raw(db=19).set("expired", 1, px=1)
    path = source.save()

    said = targets.importing(path, wait=False).playground.failure()
    assert '"odd:vectors" holds a value of the module type vectorset' in said and "skipKeys" in said
    assert_same(expected, targets.start("--import", str(path), "--skip-keys", "odd:*"))


def test_a_folder_with_the_compressed_files_of_a_cluster_is_merged(servers, targets, tmp_path):
    source, folder = servers.cluster("redis8"), tmp_path / "dumps"
    fill(source)
    folder.mkdir()
    first, second, third = (server.save().read_bytes() for server in source.primaries())
    # redis-cli leaves the mark of a diskless transfer on its standard output.
    (folder / "a.rdb").write_bytes(first + b"0123456789" * 4)
    (folder / "b.rdb.gz").write_bytes(gzip.compress(second))
    # As from pzstd, which begins with a skippable frame.
    (folder / "c.rdb.zst").write_bytes(b"\x50\x2a\x4d\x18\4\0\0\0size" + zstd_frame(third))
    (folder / "temp-12.rdb").write_bytes(first[:100])
    (folder / "nodes.conf").write_text("other files are ignored")
    target = targets.importing(folder, shards=2)
    assert_same(source, target)
    target.until(lambda: "temp-12.rdb" in target.output())
    assert "nodes.conf" not in target.output()


def test_a_folder_with_two_dumps_of_one_server_is_refused(servers, targets, tmp_path):
    source, folder = servers.standalone(), tmp_path / "dumps"
    folder.mkdir()
    source.call("MSET", "kept", 1, "deleted", 1)
    (folder / "monday.rdb").write_bytes(source.save().read_bytes())
    source.call("DEL", "deleted")
    (folder / "tuesday.rdb").write_bytes(source.save().read_bytes())
    target = targets.start(restoreFrom={"url": str(folder)}, wait=False)
    target.until(lambda: "RdbsOverlap: 1 of 3 keys are in several files" in target.output())


def zstd_frame(data):
    """A frame of uncompressed blocks, as in RFC 8878, with the window of `zstd --long=28`."""
    blocks = (data[at : at + 1024] for at in range(0, len(data), 1024))
    body = b"".join((len(block) << 3).to_bytes(3, "little") + block for block in blocks)
    return b"\x28\xb5\x2f\xfd\0\x90" + body + b"\x01\0\0"


def test_a_cut_file_serves_nothing_until_it_is_replaced(large, servers, targets, tmp_path):
    path, whole = tmp_path / "dump.rdb", large.save().read_bytes()
    other = servers.standalone("valkey9")
    other.call("SET", "leftover", "x" * 2_000_000)
    path.write_bytes(other.save().read_bytes()[:-5])
    target = targets.start(restoreFrom={"url": str(path)}, copies=2, wait=False)
    target.until(lambda: f"RdbCut: {path}: the RDB data is cut off" in target.output())
    with pytest.raises(redis.BusyLoadingError):
        Endpoint(primary_of(target).port).call("STRLEN", "leftover")

    path.write_bytes(whole)
    target.serving()
    assert_same(large, target)


def test_an_import_that_would_be_evicted_in_part_fails(servers, targets):
    source = servers.standalone()
    # This is a sixteenth too much, which a member accepts while it loads.
    source.node().mset({str(number): "x" * 1_000 for number in range(17_000)})
    said = targets.importing(source.save(), memory={"max": "16Mi"}, wait=False).playground.failure()
    assert "TooLittleMemory" in said and "shard 0 holds more than memory.max" in said, said


COMMAND = b"*2\r\n$6\r\nSELECT\r\n$1\r\n0\r\n"


@pytest.mark.parametrize(
    ("spoil", "cause"),
    [
        (lambda file: file.replace(b"value 77", b"value 78"), "wrong checksum"),
        (lambda file: b"VALKEY082" + file[9:], "RDB version 82 is newer"),
        (lambda file: file + COMMAND, "more data follows"),
        slow(lambda _: COMMAND + b"garbage here\r\n", "lacks this command"),
        slow(lambda _: b"", "cut off after 0 bytes"),
        slow(lambda file: gzip.compress(file)[:-1_000], "cut off"),
        slow(lambda file: file + file, "more data follows"),
        slow(lambda file: b"PK\x03\x04" + file, "packed with zip"),
        slow(lambda _: b"<Error>AccessDenied</Error>", "not an RDB file"),
        slow(lambda _: b"REDIS0010\xf5\x0c#!js name=a\n\xff" + bytes(8), 'library "#!js name=a" cannot be loaded'),
    ],
)
def test_a_bad_file_is_refused_with_its_cause(filled, targets, tmp_path, spoil, cause):
    path = tmp_path / "bad.rdb"
    path.write_bytes(spoil(filled("valkey9").save().read_bytes()))
    said = targets.importing(path, wait=False).playground.failure()
    assert f"{path}: " in said and cause in said, said


@pytest.mark.slow
def test_an_import_shows_progress_and_begins_again_after_a_failover(large, targets, tmp_path):
    path, whole = tmp_path / "dump.rdb", large.save().read_bytes()
    # A pipe holds the first attempt half-way.
    os.mkfifo(path)
    target = targets.importing(path, copies=2, wait=False)
    with path.open("wb", buffering=0) as pipe:
        pipe.write(whole[:-100])
        target.until(lambda: target.report().get("bytesDone") == len(whole) - 100)
        path.unlink()
        path.write_bytes(whole)
        os.kill(primary_of(target).pid, signal.SIGKILL)
        pipe.write(whole[-100:])
    target.serving()
    assert_same(large, target)


@pytest.fixture(scope="module")
def s3_secret(large, tmp_path_factory):
    """Credentials for a SeaweedFS that has the file of `large` in the bucket `old`."""
    folder = tmp_path_factory.mktemp("s3")
    user = {"name": "job", "credentials": [{"accessKey": "id", "secretKey": "secret"}], "actions": ["Read", "List"]}
    (folder / "users.json").write_text(json.dumps({"identities": [user]}))
    program = subprocess.check_output([pathlib.Path(__file__).parents[1] / "seaweedfs"], text=True).strip()
    ports = {
        f"{part}.port{kind}": free_port() for part in ("s3", "filer", "master", "volume") for kind in ("", ".grpc")
    }
    words = [program, "server", "-dir=.", f"-ip={HOST}", f"-ip.bind={HOST}", "-master.peers=none"]
    words += ["-master.telemetry=false", "-master.volumeSizeLimitMB=64", "-volume.max=32"]
    # Right after its start, it fails to store several chunks of a file in parallel.
    words += ["-filer.maxMB=32"]
    words += ["-s3", "-s3.config=users.json", "-s3.port.iceberg=0", *(f"-{name}={n}" for name, n in ports.items())]

    def ask_filer(method, name, body=None):
        url = f"http://{HOST}:{ports['filer.port']}/buckets/old/{name}"
        headers = {"content-type": "application/octet-stream"} if body else {}
        request = urllib.request.Request(url, body, headers, method=method)
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60).close()

    def listens():
        with socket.socket() as probe:
            return probe.connect_ex((HOST, ports["s3.port"])) == 0

    with subprocess.Popen(words, cwd=folder, stdout=subprocess.DEVNULL) as process:
        try:
            until(listens, lambda: "the S3 server does not start", 60)
            ask_filer("POST", "")
            for name in "daily/node%20%5B1%5D.rdb", "snapshot", "both/dump.rdb":
                ask_filer("PUT", name, large.save().read_bytes())
            for data in "data", "both":
                ask_filer("PUT", f"{data}/appendonlydir/a.aof.manifest", b"file a.aof.1.base.rdb seq 1 type b\n")
                ask_filer("PUT", f"{data}/appendonlydir/a.aof.1.base.rdb", large.save().read_bytes())
            endpoint = f"http://{HOST}:{ports['s3.port']}"
            yield {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret", "AWS_ENDPOINT_URL": endpoint}
        finally:
            process.kill()


@pytest.mark.slow
@pytest.mark.parametrize(
    "path",
    ["daily", "daily/node [1].rdb", "snapshot", "data", "data/appendonlydir/a.aof.manifest", "both/appendonlydir"],
)
def test_a_file_or_a_folder_is_imported_from_s3(large, s3_secret, targets, path):
    assert_same(large, targets.start(restoreFrom={"url": f"s3://old/{path}", "secretName": "source"}, secret=s3_secret))


@pytest.mark.slow
def test_a_folder_in_s3_with_both_kinds_of_files_is_refused(s3_secret, targets):
    target = targets.start(restoreFrom={"url": "s3://old/both", "secretName": "source"}, secret=s3_secret, wait=False)
    target.until(lambda: "cannot tell which is newer" in target.output())


@pytest.mark.slow
def test_a_missing_file_in_s3_is_named(s3_secret, targets):
    target = targets.start(restoreFrom={"url": "s3://old/no.rdb", "secretName": "source"}, secret=s3_secret, wait=False)
    target.until(lambda: "RdbMissing: s3://old/no.rdb" in target.output())
