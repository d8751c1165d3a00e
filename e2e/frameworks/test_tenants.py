"""Two tenants run the same applications with the same key, queue and channel names, each in a bucket on one shard,
while every member is replaced and shards are added. The libraries have their default settings.

An application gets only its bucket's Secret, as environment variables. Its output is the ledger:

    ok N                 round N has ended
    enqueued TENANT N    the server has acknowledged a job; every fifth job is delayed by 2 s
    done TENANT N        a worker has run that job
    error TEXT           the library has raised an error
    missed ID            a job's result was stored, but the message about it did not arrive
    wrong TEXT           a value was lost, stale or a neighbour's
"""

import collections
import os
import re
import sys

import pytest
import redis
from buckets import password, secret, start_with_buckets
from replacement import (
    GEMS,
    HERE,
    LIBRARIES,
    TRIXIE,
    Program,
    Service,
    all_ended,
    ready_proxy_ports,
    replace_everybody,
    ruby,
    until,
)

SOURCES = HERE / "tenants"
ARTISAN = ["php", "-d", f"include_path={TRIXIE / 'share' / 'php'}", SOURCES / "laravel.php"]
BULLMQ = ["node", LIBRARIES / "node" / "bullmq-tenant.mjs"]
APPLICATIONS = {
    "Django": [sys.executable, SOURCES / "django_app.py"],
    "Laravel": [*ARTISAN, "visit"],
    "Celery": [sys.executable, SOURCES / "celery_app.py"],
    "Sidekiq": [*ruby(), SOURCES / "sidekiq_app.rb"],
    "BullMQ": BULLMQ,
    "valkey-go": [LIBRARIES / "go" / "valkeygo"],
    "phpredis sessions": ["php", SOURCES / "sessions.php", "redis"],
    "memcached sessions": ["php", SOURCES / "sessions.php", "memcached"],
}
WORKERS = {
    "Laravel": [*ARTISAN, "queue:work", "--quiet"],
    "Celery": [sys.executable, "-m", "celery", "--workdir", SOURCES, "--app", "celery_app", "worker"],
    "Sidekiq": [*ruby(), *GEMS.glob("sidekiq-*/bin/sidekiq"), "--require", SOURCES / "sidekiq_app.rb"],
    "BullMQ": [*BULLMQ, "work"],
}
MEMBERS = 4
# A replaced member closes its connections, and these libraries do not resend a request that races with the close.
# Each has so many connections, and may report this error once for each. docs/use/clients.md lists the same errors.
PHPREDIS = "read error on connection|socket error on read socket|Connection lost"
ALLOWED = {
    "Django": (1, "ConnectionError"),
    "Laravel": (2, PHPREDIS),
    "Laravel worker": (2, PHPREDIS),
    "phpredis sessions": (1, PHPREDIS),
    "valkey-go": (4, "EOF|broken pipe|connection reset"),
}


class Tenant:
    """The applications and workers of one bucket."""

    def __init__(self, variables, folder):
        self.name = variables["CACHE_USERNAME"]
        commands = APPLICATIONS | {f"{name} worker": words for name, words in WORKERS.items()}
        self.programs = {
            name: Program(words, folder / f"{self.name} {name}.log", TMPDIR=folder, **variables)
            for name, words in commands.items()
        }

    def lines(self, name, kind):
        return [line.partition(" ")[2] for line in list(self.programs[name].said) if line.startswith(f"{kind} ")]

    def describe(self, name):
        program = self.programs[name]
        return f"{name} of {self.name}: {program.said[-5:]}\n{program.log.read_text()[-2000:]}"

    def check(self, replaced):
        """No program has seen a wrong value, or had more errors than so many replaced members explain."""
        for name, program in self.programs.items():
            connections, pattern = ALLOWED.get(name, (0, ""))
            crashes, errors = program.crashes, self.lines(name, "error")
            # Laravel's worker exits after an error, and relies on its supervisor.
            assert crashes <= len(errors), self.describe(name)
            assert not self.lines(name, "wrong"), self.describe(name)
            # Celery can miss one when it reconnects, or when a job overtakes its SUBSCRIBE. See docs/use/clients.md.
            assert len(self.lines(name, "missed")) <= replaced + 1, self.describe(name)
            assert len(errors) <= connections * replaced, self.describe(name)
            assert all(re.search(pattern, error) for error in errors), f"{name}: {errors}"

    def keeps_working(self, replaced):
        """Waits until each application has ended ten more rounds, and each worker ten more jobs."""

        def progress(name):
            return len(self.lines(name, "ok") + self.lines(name, "done"))

        def stuck():
            self.check(replaced)
            return [name for name in self.programs if progress(name) < before[name] + 10]

        before = {name: progress(name) for name in self.programs}
        until(lambda: not stuck(), lambda: "\n".join(map(self.describe, stuck())))

    def ran_each_job(self, queue):
        def missing():
            return set(self.lines(queue, "enqueued")) - set(self.lines(f"{queue} worker", "done"))

        until(lambda: not missing(), lambda: f"lost {sorted(missing())}: {self.describe(f'{queue} worker')}")
        runs = collections.Counter(self.lines(f"{queue} worker", "done"))
        assert {job.split()[0] for job in runs} == {self.name}, queue
        # When Celery reconnects, it requeues the jobs that it has started but not acknowledged yet. It prefetches four
        # for each CPU. The other workers do not log this line, and must run each job exactly once.
        reconnects = self.programs[f"{queue} worker"].log.read_text().count("Connection to broker lost")
        assert runs.total() - len(runs) <= reconnects * 4 * os.cpu_count(), f"{queue}: {runs.most_common(5)}"
        print(f"{queue} of {self.name}: {len(runs)} jobs")

    def end(self, names=None):
        for name in names or self.programs:
            self.programs[name].end()


def shard_of(playground, bucket):
    """The shard whose primary has the bucket's keys. The others redirect a cluster client."""
    for member in playground.members():
        if member.role == "Primary":
            with redis.Redis(port=member.port, username=bucket, password=password(bucket)) as client:
                try:
                    if client.exists("PHPREDIS_SESSION:visitor"):
                        return member.shard
                except redis.exceptions.MovedError:
                    continue
    return None


@pytest.fixture
def shared(start_playground, tmp_path):
    return start_with_buckets(start_playground, tmp_path, shards=1, shop="OneShard", blog="OneShard")


@pytest.fixture
def tenants(shared, tmp_path):
    service = Service(shared, ready_proxy_ports)
    tenants = [Tenant(secret(shared, name, service.port), tmp_path) for name in ("shop", "blog")]
    yield tenants
    for tenant in tenants:
        tenant.end()
    service.end()


@pytest.mark.timeout(900)
def test_frameworks_lose_nothing_while_members_are_replaced_and_a_bucket_moves(shared, tenants):
    def all_keep_working(replaced):
        for tenant in tenants:
            tenant.keeps_working(replaced)

    def shards():
        return {shard_of(shared, tenant.name) for tenant in tenants}

    all_keep_working(replaced=0)
    assert shards() == {0}

    shared.command("scale", "2")
    until(lambda: 1 in shards(), lambda: f"no bucket has moved\n{shared.command('status')}")
    all_keep_working(replaced=0)

    all_ended(shared, replace_everybody(shared))
    all_keep_working(MEMBERS)

    for tenant in tenants:
        tenant.end(APPLICATIONS)
    for tenant in tenants:
        for queue in WORKERS:
            tenant.ran_each_job(queue)
        tenant.check(MEMBERS)
        print({name: errors for name in tenant.programs if (errors := tenant.lines(name, "error"))})
