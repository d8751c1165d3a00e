"""Applications move from the source to Ringmaster one by one, and remember what either side acknowledged."""

import pytest
import redis
from ledgers import assert_all_kept, running_ledgers, summaries

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
PASSWORD = "of-the-data"


def test_a_ledger_that_moves_to_an_empty_server_finds_its_writes_lost(servers):
    old, new = servers.standalone(), servers.standalone()
    with running_ledgers(old.port, "--plain") as ledgers:
        for ledger in ledgers:
            ledger.move(new.port)
        assert all(summary["lost"] > 0 for _, summary in summaries(ledgers))


@pytest.mark.parametrize("topology", ["sentinel", "cluster"])
def test_no_request_fails_while_applications_move(servers, targets, topology):
    if topology == "sentinel":
        source = servers.with_sentinel(password=PASSWORD)
        old, flags, spec = source.sentinel.port, ["--sentinel", "mymaster"], {"sentinel": {"name": "mymaster"}}
    else:
        source = servers.cluster(password=PASSWORD)
        old, flags, spec = source.port, [], {"shards": 3}
    with running_ledgers(old, "--password", PASSWORD, *flags) as ledgers:
        target = targets.following(source, copies=2, password=PASSWORD, **spec)
        for ledger in ledgers:
            ledger.move(target.playground.ports.sentinel if topology == "sentinel" else target.port)
            ledger.writing()
        target.playground.command("verify", "--timeout-seconds", "55")
        target.cut_over(ignore_clients=False)
        for ledger in ledgers:
            ledger.writing()
        assert_all_kept(ledgers)
    with pytest.raises(redis.ResponseError, match="NOREPLICAS"):
        source.client().set("forgotten", "writer")
