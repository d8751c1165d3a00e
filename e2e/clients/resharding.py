"""The playground goes from 3 shards to 5 and back under the ledgers, also while a node is drained or a member is killed. It takes minutes and the whole
machine, so it runs only where it is named:

    cargo build --release --workspace && e2e/frameworks/run -s e2e/clients/resharding.py

In: E2E_KEYS (default: 1,000,000 of 300 bytes), E2E_WRITES_PER_S (2,500), and `sampler` beside the program. Out: the figures of each phase. The operator is no
process of its own here: `e2e/run scale` kills it."""

import contextlib
import itertools
import os
import signal
import subprocess
import time

import pytest
from ledgers import CLIENTS, Ledger, Program, summaries
from playground import running_members
from redis.crc import key_slot

KEYS = int(os.environ.get("E2E_KEYS", "1000000"))
WRITES_PER_S = int(os.environ.get("E2E_WRITES_PER_S", "2500"))
PATIENCE_S = 240
# The first move has 2/15 of the data and half of this speed, so it lasts for 4 s: time enough to act in its middle.
SYNC_BYTES_PER_S = max(KEYS * 20, 64 << 10)
CLUSTER = f"""
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata: {{name: playground}}
spec:
  shards: 3
  copies: 2
  memory: {{max: 768Mi, policy: noeviction}}
  auth: {{generatePassword: false}}
  storage: {{type: Memory}}
  maintenance: {{lingerSeconds: 15, syncBytesPerSecond: "{SYNC_BYTES_PER_S}"}}
"""

pytestmark = pytest.mark.timeout(6 * PATIENCE_S)


class Cluster:
    """A playground with its keys."""

    def __init__(self, playground):
        self.playground, self.members = playground, []

    def preload(self, what):
        command = [CLIENTS / "bin/preload", what, "--port", str(self.playground.port), "--keys", str(KEYS)]
        done = subprocess.run(command, check=False, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr

    def until(self, holds, what):
        deadline = time.monotonic() + PATIENCE_S
        while time.monotonic() < deadline:
            try:
                if result := holds():
                    return result
            except AssertionError as error:
                # It answers between two plans, and on a busy machine one plan may outlast a command's patience.
                if "the playground does not respond" not in str(error):
                    raise
            time.sleep(0.3)
        pytest.fail(f"waited in vain for {what}:\n{self.playground.command('status')}")

    def order(self, *words):
        self.until(lambda: self.playground.command(*words), f"an answer to {words}")

    def member(self, **fields):
        def fits(member):
            return all(getattr(member, name) == value for name, value in fields.items())

        return self.until(lambda: next(filter(fits, self.playground.members()), None), f"a member with {fields}")

    def ring(self):
        """As one of the members knows it that were there when it was last at rest."""

        def ask():
            for member in self.members:
                with contextlib.suppress(OSError):
                    return member.get("/v1/ring", timeout_s=2)
            return None

        return self.until(ask, "a ring")

    def some_has_arrived(self, move):
        """Only then is there something that whoever follows a killed member has to go on from."""
        target = self.member(shard=move["to"], role="Primary")

        def has_some():
            imports = target.get("/v1/status", timeout_s=2).get("imports", [])
            return any(each["progress"]["bytesDone"] > each["progress"]["bytesTotal"] / 10 for each in imports)

        self.until(has_some, "a part of the slots to arrive")

    def scale(self, shards):
        self.order("scale", str(shards))

    def has(self, shards):
        """Waits for so many shards with all their copies, and for nothing else to be under way."""

        def is_done():
            status = self.playground.status()
            if len(status["members"]) != 2 * shards or not is_at_rest(status):
                return False
            self.members = running_members(status)
            ring = self.ring()
            return len(ring["shards"]) == shards and not ring["moves"]

        self.until(is_done, f"{shards} shards")

    @contextlib.contextmanager
    def in_mid_move(self, shards):
        """Scales, and gives the largest of the first moves. Its slots must not have arrived when the block ends."""
        self.scale(shards)
        moves = self.until(lambda: self.ring()["moves"], "slots to move")
        move = max(moves, key=lambda move: length(move["slots"]))
        yield move
        owned = self.ring()["shards"][str(move["from"])]["slots"]
        assert any(slots["first"] <= move["slots"]["first"] <= slots["last"] for slots in owned), f"too late for {move}"


def is_at_rest(status):
    """All members respond and are in sync, no copies differ, and the operator has nothing to do."""
    reasons = {condition["type"]: condition["reason"] for condition in status["conditions"]}
    return (
        all(member["state"] == "InSync" and "keys" in member for member in status["members"])
        and not (status.get("replacing") or status.get("moves") or "CopiesDiffer" in reasons)
        and reasons.get("Progressing") == "Settled"
    )


def length(slots):
    return slots["last"] - slots["first"] + 1


class Run:
    """The ledgers and the sampler at work."""

    def __init__(self, cluster, name, ends, flags):
        # Two fifths of the slots move. With a sixth of the writes on one of them, half of all writes are on moving slots.
        first_shard = next(iter(cluster.ring()["shards"].values()))
        slot = max(first_shard["slots"], key=length)["last"]
        tag = next(tag for tag in itertools.count() if key_slot(str(tag).encode()) == slot)
        shares = [
            ("go", name, 68, 32),
            ("node", name, 10, 8),
            ("python", name, 5, 4),
            ("go", f"{{{tag}}}{name}", 17, 8),
        ]
        self.cluster, self.ledgers = cluster, []
        for writer, prefix, percent, workers in shares:
            rate = WRITES_PER_S * percent // 100
            self.ledgers.append(Ledger(writer, cluster.playground.port, prefix, rate, workers, flags))
            ends.callback(self.ledgers[-1].process.kill)
        seed = f"127.0.0.1:{cluster.members[0].http_port}"
        sampler = cluster.playground.program.with_name("sampler")
        self.sampler = Program("sampler", [sampler, "watch", "--seed", seed])
        ends.callback(self.sampler.process.kill)
        self.phase("control")
        # By then every ledger deletes keys, too.
        time.sleep(25)

    def phase(self, name):
        """Begins one, and waits until every ledger has written in it."""
        for program in [*self.ledgers, self.sampler]:
            program.tell(f"phase {name}")
        for ledger in self.ledgers:
            ledger.until(lambda line: line.get("phase") == name and line["writes"] > 0, f"write in {name}")

    def must_have_kept_all(self):
        """Ends the run. Returns the summaries of the ledgers, and the phases of the sampler."""
        self.phase("afterwards")
        ended, sampled = summaries(self.ledgers), self.sampler.summary()
        for phase in sampled["phases"][1:]:
            same = [each for _, summary in ended for each in summary["phases"] if each["name"] == phase["name"]]
            print(
                f"\n{phase['name']}: {sum(each['writes'] / each['seconds'] for each in same):.0f} writes/s (goal: 2000),",
                f"{sum(each['errors'] for each in same)} errors, longest request {max(each['max_ms'] for each in same):.0f} ms,",
                f"{phase['takeovers_in_moves']} takeovers in mid move",
                end="",
            )
        print(f"\n{sum(summary['repeated'] for _, summary in ended)} effects of repeated requests came twice", end="")
        for ledger, summary in ended:
            assert summary["acknowledged"] > 0 and summary["verified"] > 0, ledger.said("nothing was written")
            assert [summary[name] for name in ("lost", "doubled", "unverified")] == [0] * 3, ledger.said(summary)
        assert sum(phase["rings"] for phase in sampled["phases"]) > 0, "the sampler saw nothing"
        for name in ("slots_astray", "two_primaries", "unread"):
            assert not any(phase[name] for phase in sampled["phases"]), (name, sampled["findings"])
        self.cluster.preload("check")
        return ended, sampled["phases"][1:]

    def must_be_flawless(self):
        ended, phases = self.must_have_kept_all()
        for ledger, summary in ended:
            assert (summary["errors"], summary["repeated"]) == (0, 0), ledger.said(summary)
        assert all(phase["fewest_in_sync"] >= 2 for phase in phases), phases


@pytest.fixture(scope="module")
def cluster(start_for_module, tmp_path_factory):
    file = tmp_path_factory.mktemp("resharding") / "cluster.yaml"
    file.write_text(CLUSTER)
    cluster = Cluster(start_for_module("--file", str(file)))
    cluster.preload("load")
    return cluster


@pytest.fixture
def run(request, cluster):
    # A test that failed may have left more.
    cluster.scale(3)
    cluster.has(3)
    with contextlib.ExitStack() as ends:
        yield Run(cluster, f"run-{time.time_ns()}", ends, getattr(request, "param", ()))


def test_shards_are_added_and_removed_unnoticed(cluster, run):
    for shards in (5, 3):
        run.phase(f"{shards} shards")
        cluster.scale(shards)
        cluster.has(shards)
    run.must_be_flawless()


def test_a_number_of_shards_that_is_changed_back_in_mid_move_is_not_noticed(cluster, run):
    run.phase("changed back")
    with cluster.in_mid_move(5):
        cluster.scale(3)
    cluster.has(3)
    run.must_be_flawless()


def test_a_drain_in_mid_move_is_not_noticed(cluster, run):
    playground = cluster.playground
    for shards in (5, 3):
        run.phase(f"{shards} shards and a drain")
        with contextlib.ExitStack() as ends:
            with cluster.in_mid_move(shards) as move:
                node = cluster.member(shard=move["from"], role="Primary").node
                cluster.order("cordon", node)
                ends.callback(cluster.order, "uncordon", node)
            cluster.until(lambda node=node: node not in playground.nodes(), f"{node} to be empty")
        cluster.has(shards)
    run.must_be_flawless()


@pytest.mark.parametrize("victim", ["source", "target", "leader"])
@pytest.mark.parametrize("run", [["--patient"]], indirect=True, ids=["patient"])
def test_a_kill_in_mid_move_loses_nothing_and_reaches_no_application(cluster, run, victim):
    """The crash breaks connections, so clients send requests again, which may then have their effect twice."""
    for shards in (5, 3):
        run.phase(f"{shards} shards, {victim} killed")
        with cluster.in_mid_move(shards) as move:
            fields = {
                "source": {"shard": move["from"], "role": "Primary"},
                "target": {"shard": move["to"], "role": "Primary"},
                "leader": {"leads": True},
            }
            pid = cluster.member(**fields[victim]).pid
            cluster.some_has_arrived(move)
            os.kill(pid, signal.SIGKILL)
        cluster.has(shards)
    ended, phases = run.must_have_kept_all()
    if victim != "leader":
        assert all(phase["takeovers_in_moves"] > 0 for phase in phases if phase["name"].endswith("killed")), phases
    for ledger, summary in ended:
        assert summary["errors"] == 0, ledger.said(summary)
