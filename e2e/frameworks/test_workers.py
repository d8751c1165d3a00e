"""Applications that work while every member is replaced. Each counts in a key of its own, one request at a time: no request is executed twice or lost, and
the application hears of no error but those of `ALLOWED`. The libraries have their defaults, but for Lettuce's refresh in a cluster and valkey-glide's
timeout, which is the default, too, with QUIET=1. The Service leads them to any member."""

import os
import re
import sys

import pytest
import redis
from replacement import HERE, JAVA, LIBRARIES, Program, all_ended, ready_ports, replace, start_pair, until

NODE = ["node", LIBRARIES / "node" / "worker.mjs"]
IN_BOTH_MODES = {
    "Redisson": [*JAVA, HERE / "java" / "Worker.java", "Redisson"],
    "Lettuce": [*JAVA, HERE / "java" / "Worker.java", "Lettuce"],
    "Spring Session": [*JAVA, HERE / "java" / "SpringSessions.java"],
    "publisher": [sys.executable, HERE / "workers" / "publisher.py"],
    "imitation of StackExchange.Redis": [sys.executable, HERE / "workers" / "stackexchange_imitation.py"],
}
WORKERS = {
    "cluster": IN_BOTH_MODES,
    "standalone": {
        **IN_BOTH_MODES,
        "Jedis": [*JAVA, HERE / "java" / "Worker.java", "Jedis"],
        "ioredis": [*NODE, "ioredis"],
        "node-redis": [*NODE, "node-redis"],
        "redis-rb": ["ruby", HERE / "workers" / "redis_rb.rb"],
        "phpredis": ["php", HERE / "workers" / "phpredis.php"],
        "redis-py": [sys.executable, HERE / "workers" / "redis_py.py"],
        "valkey-glide": [sys.executable, HERE / "workers" / "valkey_glide.py"],
    },
}
MEMBERS = 2
# Without the cluster protocol a retired member has to end each connection. For each library: how many errors that may cause, and what they say.
ALLOWED = {
    # It looks whether a connection has ended only when it uses it.
    "Jedis": (MEMBERS, "JedisConnectionException"),
    # These do not send a request again that has crossed with the end of its connection. That takes a busy machine, which shifts their pauses.
    "phpredis": (MEMBERS, "read error on connection|Connection lost"),
    "valkey-glide": (MEMBERS, "(?i)connection|broken pipe"),
    "imitation of StackExchange.Redis": (MEMBERS, "ConnectionError"),
    # Nor does Redisson. On a busy machine it also uses connections whose end it has not seen yet: each of the 24 in its pool may cost an error.
    "Redisson": (24 * MEMBERS, "RedisResponseTimeoutException|RedisConnectionException|ClosedChannelException"),
}
# A sync of so much takes 6 s at the lowest rate, and Redisson reads the topology every 5 s.
SYNC_BYTES_PER_SECOND, BALLAST_BYTES = 64 << 10, 7 * 64 << 10


class Applications(dict):
    """The workers of a mode by their names."""

    def counts(self, name):
        return [int(line) for line in list(self[name].said) if line.isdigit()]

    def sessions(self, word):
        """The numbers of the sessions that Spring says `began` or `expired` of."""
        found = (re.fullmatch(rf"{word} (\d+)", line) for line in list(self["Spring Session"].said))
        return [int(number[1]) for number in found if number]

    def go_on(self):
        def progress():
            counts = {name: len(self.counts(name)) // 25 for name in self}
            if "Spring Session" in self:
                counts["Spring Session"] = len(self.sessions("began"))
            return {**counts, "kin of Redisson's lock": self["Redisson"].said.count("released all")}

        before = progress()

        def stuck():
            for name, lines in self.errors().items():
                most, _ = ALLOWED.get(name, (0, ""))
                assert len(lines) < most + 20, f"{name} only fails: {lines[:3]}"
            return [name for name, count in progress().items() if count < before[name] + 2]

        until(lambda: not stuck(), lambda: f"{stuck()} do not go on: {self.errors()}")

    def hear_that_sessions_end(self):
        """Of sessions that begin from now on."""
        begun = max(self.sessions("began"))
        until(
            lambda: any(number > begun for number in self.sessions("expired")),
            lambda: f"Spring Session: {self['Spring Session'].said[-5:]}",
        )

    def errors(self):
        errors = {name: [line for line in list(one.said) if line.startswith("!")] for name, one in self.items()}
        return {name: lines for name, lines in errors.items() if lines}

    def end(self):
        for one in self.values():
            one.end()

    def judge(self, allowed):
        self.end()
        for one in self.values():
            one.said.pop()  # It may have been ended in the middle of a line.
        errors = self.errors()
        for name in self:
            counts = self.counts(name)
            assert counts == list(range(1, len(counts) + 1)), f"{name}: each exactly once, {errors.get(name)}"
        for name, lines in errors.items():
            most, kind = allowed.get(name, (0, ""))
            assert len(lines) <= most and all(re.search(kind, line) for line in lines), f"{name}: {lines}"


@pytest.fixture
def start(start_playground, tmp_path):
    """Starts a playground and the workers of a mode, and ends the workers afterwards."""
    started = []

    def start(mode, **maintenance):
        playground, service, where = start_pair(start_playground, tmp_path, mode, **maintenance)
        programs = {name: Program(words, tmp_path / f"{name}.log", **where) for name, words in WORKERS[mode].items()}
        started.extend([applications := Applications(programs), service])
        applications.go_on()
        return playground, applications

    yield start
    for one in started:
        one.end()


def primary_and_replica(playground):
    members = playground.members()
    return [{member.name for member in members if member.role == role} for role in ("Primary", "Copy")]


def primary_of(playground):
    return redis.Redis(port=ready_ports(playground)[0], decode_responses=True)


def hear(playground, channel, beginning=""):
    """Waits at the primary for a message that begins so."""
    with primary_of(playground).pubsub(ignore_subscribe_messages=True) as subscriber:
        subscriber.subscribe(channel)

        def is_heard():
            return any(message["data"].startswith(beginning) for message in iter(subscriber.get_message, None))

        until(is_heard, f"nothing is published to {channel}")


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "maintenance", [{"lingerSeconds": 4}, pytest.param({}, marks=pytest.mark.slow)], ids=["fixed", "automatic"]
)
def test_applications_of_one_server_work_on_while_every_member_is_replaced(start, maintenance):
    playground, applications = start("standalone", **maintenance)
    applications.hear_that_sessions_end()
    primary, replica = primary_and_replica(playground)
    all_ended(playground, replace(playground, primary) | replace(playground, replica))
    applications.go_on()
    applications.hear_that_sessions_end()
    hear(playground, "numbers")
    applications.judge(ALLOWED)


@pytest.mark.timeout(600)
def test_applications_of_a_cluster_work_on_while_every_member_is_replaced(start):
    playground, applications = start("cluster", lingerSeconds=4, syncBytesPerSecond=SYNC_BYTES_PER_SECOND)
    # Redisson reads at each replica that it is told of: it must not be told of one that syncs.
    with primary_of(playground) as client:
        for number in range(64):
            client.set(f"ballast:{number}", os.urandom(BALLAST_BYTES // 64))
    primary, replica = primary_and_replica(playground)
    replace(playground, primary)
    all_ended(playground, replace(playground, replica))
    applications.go_on()

    # PUBLISH is never redirected. So the publisher keeps the first primary, which was retired before the replica, and is heard from there.
    assert primary <= {member.name for member in playground.members()}
    hear(playground, "numbers")
    assert "publisher" not in applications.errors()
    applications.pop("publisher").end()
    all_ended(playground, primary)
    applications.go_on()

    # Spring Session listens at one member of its own choice, so it hears of few sessions of any cluster. What it has switched on holds at the new members.
    hear(playground, "__keyevent@0__:expired", "spring:session:")
    applications.judge({})
    # A member may end while it is asked. Every answer has to be of use.
    refreshes = re.findall(r"Cannot (?:determine|refresh|retrieve).*", applications["Lettuce"].log.read_text())
    assert not [line for line in refreshes if not re.search("[Cc]onnect|[Tt]ime", line)]


@pytest.mark.timeout(600)
def test_a_client_that_knows_only_a_retired_member_finds_the_cluster(start_playground, tmp_path, program):
    playground, service, _ = start_pair(start_playground, tmp_path, "cluster", lingerSeconds=300)
    service.end()
    (primary, _), (port, _) = primary_and_replica(playground), ready_ports(playground)
    with redis.Redis(port=port) as client:
        client.publish("news", "keeps this member")
        replace(playground, primary)
        until(lambda: "noaddr" in str(client.execute_command("CLUSTER NODES")), "it still lists itself")
        said = program(*JAVA, HERE / "java" / "Newcomer.java", CLUSTER_PORT=port)
    assert [line for line in said.splitlines() if line.isdigit()] == ["1", "2"]
