"""The comparison that the other tests rely on notices differences, and sees none between equal servers."""

import pytest
from dataset import assert_same, content, fill
from servers import KINDS

CHANGES = [
    ("DEL", "string:empty"),
    ("PERSIST", "list:small"),
    ("MOVE", "places", 3),
    ("ZINCRBY", "zset:wide", 1e-9, "a"),
    ("HPERSIST", "hash:expiring:large", "FIELDS", 1, "field 2"),
    ("XACK", "stream:small", "workers", "3-0"),
    ("XGROUP", "DELCONSUMER", "stream:large", "workers", "idle"),
    ("XSETID", "stream:trimmed", "9-9"),
    ("FUNCTION", "FLUSH"),
]


def test_every_kind_of_change_is_noticed(servers):
    server = servers.standalone()
    fill(server)
    after = content(server)
    for change in CHANGES:
        server.call(*change)
        before, after = after, content(server)
        with pytest.raises(AssertionError, match="differ"):
            assert_same(before, after)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_a_promoted_replica_equals_its_primary(servers, kind):
    group = servers.with_sentinel(kind, password="data", sentinel_password="other", down_after_ms=1_000)
    fill(group, databases=[0, 5])
    with group.client() as client:
        client.set("last", 1)
        assert client.wait(1, 20_000) == 1
    before = content(group)
    group.fail_over()
    assert_same(before, group)
