"""What the ledger claims to find, it finds: the writers of all three languages work on the playground at the same time, somebody tampers
with the keys of each, and the summary of each must say so. In: RINGMASTER_CLIENTS, the folder that `build` made."""

import itertools
import os
import pathlib
import signal
import time

import pytest
from ledgers import PATIENCE_S, running_ledgers, summaries
from replacement import ready_proxy_ports

pytestmark = pytest.mark.timeout(3 * PATIENCE_S)


@pytest.fixture
def ledgers(request, playground, cache):
    """One of each language, each of which has written for a while."""
    flags = getattr(request, "param", ())
    port = ready_proxy_ports(playground)[0] if "--plain" in flags else playground.port
    with running_ledgers(port, *flags, rate=300, first_writes=50) as ledgers:
        yield ledgers


def test_an_untouched_run_is_clean(ledgers):
    for ledger, summary in summaries(ledgers):
        assert summary["acknowledged"] > 50 and summary["verified"] > 50, ledger.said("too little was done")
        found = [summary[name] for name in ("errors", "unknown", "lost", "doubled", "unverified")]
        assert found == [0] * 5, ledger.said(summary)


def test_a_lost_key_is_found(ledgers, cache):
    for ledger in ledgers:
        fresh = next(key for n in range(1, 100) if cache.exists(key := ledger.key(f"fresh-{n}")))
        assert cache.delete(fresh) == 1
    for ledger, summary in summaries(ledgers):
        assert summary["lost"] > 0, ledger.said(summary)


def test_a_deletion_that_comes_back_is_found(ledgers, cache):
    for ledger in ledgers:
        # Its oldest: while others were waited for, it has deleted some.
        names = (ledger.key(f"fresh-{n}") for n in range(5_000))
        written = list(itertools.islice((name for name in names if cache.exists(name)), 10))
        assert written, ledger.said("none of its keys is there")
        deadline = time.monotonic() + PATIENCE_S
        while any(cache.exists(name) for name in written):
            assert time.monotonic() < deadline, ledger.said("it does not delete its oldest keys")
            time.sleep(0.05)
        cache.set(written[-1], "again")
    for ledger, summary in summaries(ledgers):
        assert summary["lost"] == 1, ledger.said(summary)


def test_a_lost_field_and_a_lost_member_are_found(ledgers, cache):
    for ledger in ledgers:
        assert cache.delete(ledger.key("hash")) == 1
        assert cache.delete(ledger.key("zset")) == 1
    for ledger, summary in summaries(ledgers):
        assert summary["lost"] > 1, ledger.said(summary)


def test_a_lost_increment_is_found(ledgers, cache):
    for ledger in ledgers:
        cache.decr(ledger.key("counter"))
    for ledger, summary in summaries(ledgers):
        assert summary["lost"] > 0, ledger.said(summary)


def test_a_write_that_another_client_cannot_see_is_found(ledgers, cache):
    deadline = time.monotonic() + PATIENCE_S
    for reader in ledgers:
        while not any(line["kind"] == "wrong" for line in reader.lines):
            assert time.monotonic() < deadline, reader.said("it believes the notes")
            # Their owners keep overwriting them.
            for owner in ledgers * 100:
                cache.set(owner.key("note"), 10**9)
            while not reader.coming.empty():
                reader.until(lambda _: True, "line")
    for ledger, summary in summaries(ledgers):
        assert summary["lost"] > 0, ledger.said(summary)


def test_a_doubled_increment_is_found(ledgers, cache):
    for ledger in ledgers:
        cache.incr(ledger.key("counter"))
    for ledger, summary in summaries(ledgers):
        assert (summary["doubled"], summary["lost"]) == (1, 0), ledger.said(summary)


@pytest.mark.parametrize("ledgers", [["--patient"], ["--patient", "--plain"]], indirect=True, ids=["cluster", "plain"])
def test_a_request_that_the_client_itself_sent_twice_is_told_apart(ledgers, playground, cache):
    """Its connection breaks after the effect and before the answer, which waits for a copy that stands still."""
    copies = [cache.info("server", target_nodes=node)["process_id"] for node in cache.get_replicas()]
    assert copies
    for ledger in ledgers:
        deadline = time.monotonic() + PATIENCE_S
        while not any(line["kind"] == "wrong" for line in ledger.lines):
            assert time.monotonic() < deadline, ledger.said("no request came twice")
            for pid in copies:
                os.kill(pid, signal.SIGSTOP)
            try:
                time.sleep(0.3)
                for node in cache.get_primaries():
                    cache.get_redis_connection(node).client_kill_filter(_type="normal", skipme=True)
            finally:
                for pid in copies:
                    os.kill(pid, signal.SIGCONT)
            ledger.until(lambda line: line["kind"] == "second", "second")
    for ledger, summary in summaries(ledgers):
        assert (summary["lost"], summary["doubled"]) == (0, 0), ledger.said(summary)
        assert summary["repeated"] > 0, ledger.said(summary)


def test_an_error_that_reaches_the_application_is_counted(ledgers, cache):
    for ledger in ledgers:
        # The next HSET of this worker is refused: its hash is a string now.
        cache.set(ledger.key("hash"), "a string")
        ledger.until(lambda line: line["kind"] == "error", "error")
        cache.delete(ledger.key("hash"))
    for ledger, summary in summaries(ledgers):
        assert summary["errors"] > 0, ledger.said(summary)
        assert any("WRONGTYPE" in text for text in summary["error_texts"]), ledger.said(summary)


def test_a_phase_has_figures_of_its_own(ledgers):
    for ledger in ledgers:
        ledger.tell("phase drain")
    for ledger in ledgers:
        ledger.until(lambda line: line["kind"] == "second" and line["phase"] == "drain", "phase")
        ledger.until(lambda line: line["kind"] == "second" and line["writes"] > 0, "second of the phase")
    for ledger, summary in summaries(ledgers):
        phases = {phase["name"]: phase for phase in summary["phases"]}
        assert phases["drain"]["writes"] > 0 and phases["drain"]["max_ms"] > 0, ledger.said(summary)


@pytest.mark.parametrize("writer", ["node", "python"])
def test_a_ledger_fails_when_its_driver_dies(playground, writer):
    with running_ledgers(playground.port, writers=[writer]) as (ledger,):
        children = pathlib.Path(f"/proc/{ledger.process.pid}/task").glob("*/children")
        (driver,) = "".join(file.read_text() for file in children).split()
        os.kill(int(driver), signal.SIGKILL)
        ledger.until(lambda line: "the driver did not reply" in line.get("text", ""), "complaint")
        assert ledger.process.wait(PATIENCE_S) == 1
