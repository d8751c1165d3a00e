"""A standalone server that starts in the folder of a real server, as after swapping the image in a Compose file."""

import os
import subprocess
import time

import pytest
from dataset import assert_same, content, fill
from replacement import until
from servers import HOST, Endpoint, free_port
from workload import write


@pytest.fixture
def swap(tmp_path):
    """Starts `redis-server` of our image in a folder. Each call kills the previous server."""
    running = []

    def end():
        for process in running:
            process.kill()
            process.wait()

    def start(folder, *arguments):
        end()
        server = Endpoint(free_port())
        node = [os.environ["RINGMASTER"], "node"]
        ports = {f"RINGMASTER_{name}_PORT": str(free_port()) for name in ("PEER", "HTTP")}
        words = [*node, "redis-server", *arguments, "--bind", HOST, "--port", str(server.port)]
        with open(tmp_path / "log", "a") as log:
            running.append(subprocess.Popen(words, cwd=folder, env=ports, stderr=log))
        health = [*node, "health"]
        until(
            lambda: not subprocess.run(health, env=ports, capture_output=True, check=False).returncode,
            (tmp_path / "log").read_text,
        )
        return server

    yield start
    end()


def files_in(folder):
    return {path: path.read_bytes() for path in folder.rglob("*.*") if "standalone" not in path.parts}


@pytest.mark.parametrize("kind", ["valkey9", pytest.param("redis8", marks=pytest.mark.slow)])
def test_a_snapshot_is_loaded_once_and_left_as_it_is(servers, swap, kind):
    source = servers.standalone(kind, "save 3600 1", "dbfilename cache.rdb")
    fill(source, databases=(0, 15))
    source.call("SET", "short", 1, "PX", 200)
    source.call("SAVE")
    time.sleep(0.2)
    expected = content(source)
    source.kill()
    before = files_in(source.folder)
    server = swap(source.folder, "server.conf")
    assert_same(expected, server)
    server = swap(source.folder, "server.conf", "--appendonly", "yes", "--appendfsync", "always")
    assert_same(expected, server)
    server.call("FLUSHALL")
    assert swap(source.folder, "server.conf").call("DBSIZE") == 0
    assert files_in(source.folder) == before


@pytest.mark.parametrize(
    ("kind", "line"),
    [
        ("valkey9", "aof-timestamp-enabled yes"),
        pytest.param("redis8", "aof-use-rdb-preamble no", marks=pytest.mark.slow),
    ],
)
def test_an_append_only_file_wins_over_an_older_snapshot(servers, swap, kind, line):
    source = servers.standalone(kind, "appendonly yes", "appendfsync always", line)
    fill(source, databases=(0, 3))
    source.save()
    source.call("SET", "renewed", 1, "PX", 1_500)
    source.call("BGREWRITEAOF")
    until(lambda: not source.info("persistence")["aof_rewrite_in_progress"], source.log)
    assert source.call("PERSIST", "renewed")
    write(source, seed=1)
    time.sleep(1.5)
    # A server's own replay is the reference.
    source.kill()
    source.start()
    expected = content(source)
    source.kill()
    # With `save ""` nothing is stored, so every start loads the files.
    assert_same(expected, swap(source.folder, "--save", ""))
    assert swap(source.folder, "--save", "", "--appendonly", "no").call("EXISTS", "renewed") == 0
    assert_same(expected, swap(source.folder, "server.conf"))
    assert_same(expected, swap(source.folder, "server.conf"))
