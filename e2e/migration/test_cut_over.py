"""The cut-over: what it waits for, what it leaves at the source, and crashes at each stage."""

import os
import signal
import time

import pytest
import redis
from ledgers import assert_all_kept, running_ledgers
from replacement import ready_ports
from tripwire import Tripwire

PAUSE = rb"PAUSE\r\n\$\d\r\n[1-9]"
FENCE = rb"min-replicas-to-write\r\n\$2\r\n99"


def test_a_forgotten_application_blocks_the_cut_over_and_is_fenced_after_it(servers, targets):
    source = servers.standalone("valkey9", "min-replicas-max-lag 0", password="old", tls=True)
    forgotten = source.node(client_name="shop")
    forgotten.set("key", "before")
    target = targets.following(source)

    refused = target.playground.attempt("cut-over")
    assert refused.returncode != 0 and "127.0.0.1 (shop)" in refused.stdout + refused.stderr
    assert forgotten.set("key", "later")

    target.cut_over()
    with pytest.raises(redis.ResponseError, match="NOREPLICAS"):
        forgotten.set("key", "after")
    assert target.call("GET", "key") == b"later"

    source.restart()
    target.until(lambda: source.call("CONFIG", "GET", "min-replicas-to-write")[1] == b"99")
    assert not target.report()["problem"]
    source.node().pipeline(transaction=False).config_set("min-replicas-to-write", 0).set("key", "stray").execute()
    assert target.problem()["reason"] == "SourceWritten"


@pytest.mark.slow
def test_an_unrelated_server_at_the_address_of_a_lost_node_does_not_become_the_source(servers, targets):
    source = servers.cluster(shards=2)
    target = targets.following(source)
    assert target.call("SET", "key", "value")
    for server in source.servers:
        server.kill()
    stranger = source.servers[1]
    (stranger.folder / "server.conf").write_text(f"bind 127.0.0.1\nport {stranger.port}\n")
    stranger.start()
    target.until(lambda: stranger.info("commandstats").get("cmdstat_cluster|myid", {}).get("calls", 0) > 5)
    with pytest.raises(redis.ResponseError, match="source"):
        target.call("SET", "{b}in the first shard", "value")
    assert stranger.call("DBSIZE") == 0


@pytest.mark.slow
def test_members_end_the_hold_of_a_bridge_that_hangs(servers, targets):
    source = servers.standalone()
    wire = Tripwire(source)
    target = targets.following(wire)
    pid, seen = target.bridge()["pid"], []

    def write_while_it_hangs():
        os.kill(pid, signal.SIGSTOP)
        try:
            seen.extend([target.call("INCR", "count"), source.call("GET", "count")])
        finally:
            os.kill(pid, signal.SIGCONT)
        return True

    wire.actions[PAUSE] = write_while_it_hangs
    target.cut_over()
    assert seen == [1, b"1"]
    assert target.call("INCR", "count") == 2


@pytest.mark.slow
@pytest.mark.timeout(240)
@pytest.mark.parametrize("victim", ["bridge", "primary"])
def test_no_acknowledged_write_is_lost_by_a_kill_at_each_stage(servers, targets, victim):
    source = servers.standalone("valkey9", "rdb-key-save-delay 5000")
    source.call("DEBUG", "POPULATE", 2_000, "old", 100)
    wire = Tripwire(source)
    target = targets.following(wire, {"holdSeconds": 5}, shards=2, copies=2, wait=False)
    target.serving()
    playground, killed = target.playground, []

    def kill():
        members = playground.members()
        primary = next(member for member in members if member.role == "Primary")
        killed.append(target.until(lambda: target.bridge()["pid"]) if victim == "bridge" else primary.pid)
        os.kill(killed[-1], signal.SIGKILL)
        return victim != "bridge"

    def heal():
        time.sleep(2)
        target.until(lambda: len(ready_ports(playground)) == 4)

    with running_ledgers(target.port, "--patient", rate=50) as ledgers:
        heal()
        target.until(lambda: target.report().get("phase") == "Copying")
        kill()
        source.call("CONFIG", "SET", "rdb-key-save-delay", 0)
        heal()
        target.caught_up()
        kill()
        heal()
        wire.actions |= {PAUSE: kill, FENCE: kill}
        target.cut_over()
        target.until(lambda: target.report().get("isFenced"))
        heal()
        for ledger in ledgers:
            ledger.writing()
        assert_all_kept(ledgers, allow_errors=victim == "primary")
    assert len(set(killed)) == 4
    assert target.client().exists(*(f"old:{number}" for number in range(2_000))) == 2_000
