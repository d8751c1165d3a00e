"""`denied-commands` and the audit log hold while the source executes the requests."""

import pathlib
import re

import pytest
import redis


def test_a_denied_command_does_not_reach_the_source_and_another_flush_is_logged(servers, targets):
    source = servers.standalone()
    source.call("SET", "key", 1)
    target = targets.following(source, config={"denied-commands": "flushall"})
    client = target.node()
    target.until(lambda: client.config_get("denied-commands") == {"denied-commands": "flushall"})

    for words in [["FLUSHALL"], ["EVAL", "return redis.call('FLUSHALL')", 0]]:
        with pytest.raises(redis.exceptions.NoPermissionError, match="denied-commands"):
            client.execute_command(*words)
    assert source.call("DBSIZE") == 1

    client.flushdb()
    client.pipeline(transaction=True).flushdb().execute()
    assert source.call("DBSIZE") == 0
    folder = pathlib.Path(target.playground.status()["folder"])
    logs = "".join(path.read_text() for path in folder.rglob("log") if path.is_file())
    assert len(re.findall(r'a client flushed keys user="default" addr=\S+ command="FLUSHDB"', logs)) == 2
