"""Every state of a migration has a way on: serving without the source, a new copy, and repairing single keys."""

import pytest
from dataset import assert_same, pipelined
from servers import SCAN_ONLY
from workload import repeating

BOTH_PATHS = pytest.mark.parametrize(
    "lines", [[], pytest.param(SCAN_ONLY, marks=pytest.mark.slow)], ids=["psync", "scan"]
)


def write(endpoint, prefix, count):
    pipelined(endpoint.node(), [("SET", f"{prefix}:{number}", number) for number in range(count)])


def unreplicated(source, *words):
    source.call("EVAL", "redis.set_repl(redis.REPL_NONE) redis.call(unpack(ARGV))", 0, *words)


@BOTH_PATHS
def test_the_copy_serves_after_its_source_has_died(servers, targets, lines):
    source = servers.standalone("valkey9", *lines)
    target = targets.following(source)
    write(target, "key", 1_000)
    target.playground.command("verify")
    source.kill()
    assert "not known to reject writes" in target.cut_over("--source-lost")
    assert (target.call("DBSIZE"), target.call("INCR", "key:7")) == (1_000, 8)


@pytest.mark.slow
def test_half_a_copy_does_not_serve(servers, targets):
    source = servers.standalone("valkey9", "rdb-key-save-delay 20000")
    source.call("DEBUG", "POPULATE", 2_000)
    target = targets.following(source, wait=False)
    target.until(lambda: target.report().get("phase") == "Copying")
    source.call("CLIENT", "KILL", "TYPE", "replica")
    source.kill()
    assert "CopyIncomplete" in target.refusal("--source-lost")


@BOTH_PATHS
@pytest.mark.parametrize("saved", ["before the migration", "during the migration"])
def test_a_source_that_restarts_from_an_older_snapshot_does_not_erase_the_copy(servers, targets, lines, saved):
    source = servers.standalone("valkey9", *lines)
    write(source, "early", 1_899)
    source.save()
    target = targets.following(source)
    if saved == "during the migration":
        source.save()
    write(target, "late", 1)
    target.playground.command("verify")
    source.kill()
    source.start()
    target.until(lambda: target.problem()["reason"] == "SourceRewound")
    target.cut_over("--source-lost")
    assert target.call("DBSIZE") == 1_900


def test_verify_finds_and_repairs_keys_while_they_change(servers, targets):
    source = servers.standalone()
    source.node().mset({"count": 1, "extra": 1})
    target = targets.following(source, shards=2)
    unreplicated(source, "SET", "session", "ann", "EX", 3_600)
    unreplicated(source, "DEL", "extra")
    client = source.node()
    with repeating(lambda: client.pipeline().expire("session", 3_600).incr("count").execute(), 0.0005):
        failed = target.playground.attempt("verify")
        assert failed.returncode == 1 and '"session" is missing here' in failed.stderr
        assert "2 repaired" in target.playground.command("verify", "--repair")
    unreplicated(source, "SET", "count", 0)
    assert "1 repaired" in target.playground.command("verify", "--repair")
    target.cut_over()
    assert_same(source, target)
    assert source.info("stats")["sync_full"] == 1


@pytest.mark.slow
def test_verify_repairs_a_write_that_sent_no_notification(servers, targets):
    source = servers.standalone("valkey9", *SCAN_ONLY)
    source.call("SET", "bits", "a")
    target = targets.following(source)
    source.node().pipeline().execute_command("BITFIELD bits OVERFLOW FAIL SET u2 99 9").set("other", 1).execute()
    assert "1 repaired" in target.playground.command("verify", "--repair")


@pytest.mark.slow
def test_a_new_copy_ends_a_lack_of_memory_and_a_stop_at_a_renamed_command(servers, targets):
    source = servers.standalone("valkey9", "rename-command FLUSHDB s3cretflush", "repl-backlog-size 64mb")
    target = targets.following(source, memory={"max": "16Mi"})
    pipelined(source.node(), [("SET", number, "x" * 1_000) for number in range(30_000)])
    assert target.problem()["reason"] == "TooLittleMemory"
    source.call("FLUSHALL")
    target.playground.command("copy-again")
    target.caught_up()

    source.call("s3cretflush")
    message = target.problem()["message"]
    assert "renamed" in message and "s3cretflush" not in message
    write(source, "after", 10)
    target.playground.command("copy-again")
    target.caught_up()
    assert "has once stopped" in target.warnings()
    target.cut_over()
    assert_same(source, target)


@pytest.mark.slow
def test_unusual_spellings_are_replayed(servers, targets):
    source = servers.standalone("redis8")
    target = targets.following(source)
    for line in "SET c 2", "SET c 3 XX XX", "HSETEX h FIELDS 1 a 5 EX 9000", "ZADD z 0x10 a -0x1.8p3 b":
        source.call(*line.split())
    target.cut_over()
    assert_same(source, target)
    assert source.info("stats")["sync_full"] == 1


@pytest.mark.slow
def test_a_broken_link_resumes_at_once_after_several_full_copies(servers, targets):
    source = servers.standalone("valkey9", "repl-backlog-size 16kb")
    target = targets.following(source)

    def break_link(written_bytes):
        source.node().pipeline().client_kill_filter(_type="replica").set("written", "x" * written_bytes).execute()

    for full_copies in 2, 3, 4:
        break_link(1 << 20)
        target.until(lambda copies=full_copies: source.info("stats")["sync_full"] == copies)
        target.playground.command("verify")
    # These writes would overrun the backlog during the pause that precedes a fifth full copy.
    client = source.node()
    with repeating(lambda: client.set("steady", "x" * 200), 0.05):
        break_link(1)
        target.until(lambda: source.info("stats")["sync_partial_ok"] or source.info("stats")["sync_full"] > 4)
    assert source.info("stats")["sync_full"] == 4
