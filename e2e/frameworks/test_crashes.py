"""Frameworks with their default settings run behind the sidecar, while the primary is killed again and again. None may
lose a job or run one twice, and only a flush may fail."""

import collections
import os
import signal

import pytest
import test_tenants
from buckets import secret, start_with_buckets
from replacement import Service, ready_proxy_ports, until
from test_sidecar import Sidecar

CRASHES = 10


@pytest.mark.timeout(900)
def test_frameworks_run_every_job_once(start_playground, started, tmp_path):
    playground = start_with_buckets(start_playground, tmp_path, 1, shop="OneShard")
    service = started(Service(playground, ready_proxy_ports))
    sidecar = started(Sidecar(playground, service.port, playground.ports.memcached))
    variables = secret(playground, "shop", sidecar.ports[0]) | {"MEMCACHED_PORT": sidecar.ports[1]}
    tenant = started(test_tenants.Tenant(variables, tmp_path))

    def pids_in_sync():
        return {member.pid for member in playground.members() if member.state == "InSync"}

    def primary():
        return next((member.pid for member in playground.members() if member.role == "Primary"), None)

    for crashes in range(CRASHES):
        tenant.keeps_working(replaced=crashes)
        killed = until(primary, lambda: playground.command("status"))
        os.kill(killed, signal.SIGKILL)
        until(lambda killed=killed: primary() not in (killed, None), lambda: playground.command("status"))
        until(lambda killed=killed: len(pids_in_sync() - {killed}) == 2, lambda: playground.command("status"))

    tenant.keeps_working(replaced=CRASHES)
    tenant.end(test_tenants.APPLICATIONS)
    for queue in test_tenants.WORKERS:
        tenant.ran_each_job(queue)
        assert set(collections.Counter(tenant.lines(f"{queue} worker", "done")).values()) == {1}, queue
    print(sidecar.metrics(), "results whose message Celery has missed:", tenant.lines("Celery", "missed"))
    for name, program in tenant.programs.items():
        # This application flushes its cache in every round, and a flush in doubt closes its connection.
        errors_max = CRASHES if name == "Laravel" else 0
        assert not program.crashes and len(tenant.lines(name, "error")) <= errors_max, tenant.describe(name)
