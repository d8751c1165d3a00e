"""Before anything is copied, the bridge says what will not carry over."""

import pytest


def test_the_check_names_what_does_not_carry_over(servers, targets):
    source = servers.standalone("redis8", "databases 32", "timeout 300", "user shop on >secret ~* +@all")
    source.call("ARSET", "array", 0, "a")
    source.call("DEL", "array")
    source.node(db=20).set("far", 1)
    source.call("CONFIG", "SET", "min-replicas-to-write", 1)
    target = targets.following(source, wait=False)
    assert "keys in database 20" in target.problem()["message"]
    report = target.report()
    warnings = "\n".join(report["warnings"])
    for part in ": ARSET.", "users: shop.", "timeout: 300", "min-replicas-to-write", "repl-backlog-size", "noeviction":
        assert part in warnings
    assert "memory.max" not in warnings and "modules" not in warnings
    assert (report["keysTotal"], source.info("stats")["sync_full"]) == (1, 0)

    source.call("CONFIG", "SET", "min-replicas-to-write", 99)
    target.until(lambda: "an earlier cut-over has fenced" in target.problem()["message"])


@pytest.mark.slow
def test_skipped_keys_may_exceed_our_memory_and_our_databases(servers, targets):
    source = servers.standalone("valkey9", "databases 32")
    source.node(db=20).setrange("skipped", 100 << 20, "x")
    target = targets.following(source, follow={"skipKeys": ["skipped"]}, memory={"max": "64Mi"})
    warnings = "\n".join(target.report()["warnings"])
    assert "more than the 64 MiB" in warnings and "database 20" in warnings
    target.playground.command("verify")


@pytest.mark.slow
def test_a_url_of_the_wrong_server_is_named(servers, targets):
    source = servers.standalone()
    follower = targets.following(source)
    for url, cause in [
        (f"redis://127.0.0.1:{follower.port}", "another that follows"),
        (f"redis+sentinel://127.0.0.1:{source.port}/mymaster", "is not a Sentinel"),
    ]:
        assert cause in targets.following(source, follow={"url": url}, wait=False).problem()["message"]
