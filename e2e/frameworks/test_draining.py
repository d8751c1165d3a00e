"""With automatic lingering, a replaced primary ends without an error for busy clients or idle pools."""

import pytest
import redis
from redis.maint_notifications import EndpointType, MaintNotificationsConfig
from replacement import LIBRARIES, Program, replace, start_pair, until


@pytest.mark.slow
def test_busy_clients_move_and_idle_pools_reconnect(start_playground, tmp_path):
    playground, service, where = start_pair(start_playground, tmp_path, "standalone")
    # The Service leads to both members in turn. Clients that are made from a URL do not retry.
    url = f"redis://127.0.0.1:{service.port}"
    told = {"maint_notifications_config": MaintNotificationsConfig(enabled=True, endpoint_type=EndpointType.NONE)}
    idle, busy = ([redis.from_url(url, **options) for options in ({}, {}, told, told)] for _ in range(2))
    counts = [client.incr("redis-py") for client in idle + busy]
    primary = {member.name for member in playground.members() if member.role == "Primary"}
    go = Program([LIBRARIES / "go" / "pool"], tmp_path / "go.log", **where)

    def has_ended():
        counts.extend(client.incr("redis-py") for client in busy)
        return not primary & {member.name for member in playground.members()}

    try:
        until(lambda: go.said, "go-redis does not start")
        replace(playground, primary)
        until(has_ended, lambda: playground.command("status"))
        counts.extend(client.incr("redis-py") for client in idle + busy)
        lines = len(go.said)
        until(lambda: len(go.said) > lines, "go-redis does not go on")
    finally:
        go.end()
        service.end()
    assert counts == list(range(1, len(counts) + 1))
    assert [line for line in go.said if line.startswith("!")] == []
