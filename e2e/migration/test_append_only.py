"""Append-only files of real servers, as one file or as a folder with a manifest."""

import gzip
import os
import shutil
import time

import pytest
from dataset import assert_same, fill
from replacement import until
from workload import write

APPEND = ["appendonly yes", "appendfsync always"]


def rewritten(source):
    source.call("BGREWRITEAOF")
    until(lambda: not source.info("persistence")["aof_rewrite_in_progress"], source.log)


@pytest.mark.parametrize(
    ("kind", "lines"),
    [
        ("valkey9", ["aof-timestamp-enabled yes"]),
        pytest.param("redis8", ["aof-use-rdb-preamble no"], marks=pytest.mark.slow),
        pytest.param("redis6", [], marks=pytest.mark.slow),
    ],
)
def test_a_data_folder_gives_the_newest_data_and_names_the_older_dump(servers, targets, kind, lines):
    source = servers.standalone(kind, *APPEND, *lines)
    fill(source, field_ttls=kind != "redis6")
    source.save()
    source.call("SET", "renewed", 1, "PX", 1_500)
    rewritten(source)
    assert source.call("PERSIST", "renewed")
    if kind != "redis6":
        write(source, seed=1)
    time.sleep(1.5)
    target = targets.importing(source.folder, shards=2)
    # A server's own replay is the reference. Redis 6 cannot show all that is compared.
    source.kill()
    source.start()
    assert_same(servers.standalone("redis7", rdb=source.save()) if kind == "redis6" else source, target)
    target.until(lambda: "dump.rdb" in target.output())


@pytest.mark.slow
def test_a_compressed_folder_with_a_torn_end_loads_and_an_incomplete_one_is_refused(servers, targets, tmp_path):
    source = servers.standalone("redis7", *APPEND)
    source.call("SET", "after the base", 1)
    folder = shutil.copytree(source.folder / "appendonlydir", tmp_path / "copy")
    increment = next(folder.glob("*.incr.aof"))
    assert "only a part" in targets.importing(increment, wait=False).playground.failure()
    increment.write_bytes(
        increment.read_bytes() + b"*1\r\n$5\r\nMULTI\r\n*2\r\n$4\r\nINCR\r\n$1\r\na\r\n*1\r\n$4\r\nEX"
    )
    for path in list(folder.iterdir()):
        path.with_name(f"{path.name}.gz").write_bytes(gzip.compress(path.read_bytes()))
        path.unlink()
    target = targets.importing(folder)
    assert_same(source, target)
    target.until(lambda: "ends within a command" in target.output() and "about 1 key" in target.output())

    (folder / "dump.rdb").write_bytes(source.save().read_bytes())
    os.utime(folder / "dump.rdb", (time.time() + 7_200,) * 2)
    assert "a newer RDB file" in targets.importing(folder, wait=False).playground.failure()
    (folder / "dump.rdb").unlink()
    (folder / "other.aof").write_bytes(b"*1\r\n$8\r\nFLUSHALL\r\n")
    assert "beside the files of other servers" in targets.importing(folder, wait=False).playground.failure()
    next(folder.glob("*.incr.aof.gz")).unlink()
    assert "incr.aof is missing" in targets.importing(folder, wait=False).playground.failure()
