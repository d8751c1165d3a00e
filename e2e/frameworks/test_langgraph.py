"""LangGraph's Redis saver runs behind the sidecar while every member is replaced. No request may fail, and no search may
miss a checkpoint."""

import pytest
import redis
from replacement import LIBRARIES, Program, replace_everybody, start_pair, until
from test_sidecar import Sidecar

# A spare needs a noticeable time to index this many.
OLDER_CHECKPOINTS = 20_000


@pytest.mark.timeout(300)
def test_a_drain_fails_no_request(start_playground, started, tmp_path):
    playground, service, _ = start_pair(start_playground, tmp_path, "standalone", lingerSeconds=2)
    sidecar = started(Sidecar(playground, started(service).port))
    client = redis.Redis("127.0.0.1", sidecar.ports[0], protocol=2)
    with client.pipeline(transaction=False) as pipeline:
        for number in range(OLDER_CHECKPOINTS):
            pipeline.json().set(f"checkpoint:older:{number}", "$", {"thread_id": "older"})
        pipeline.execute()
    log = tmp_path / "log"
    agents = started(Program(["node", LIBRARIES / "node/langgraph.mjs"], log, PORT=sidecar.ports[0]))

    def keeps_working():
        turns = len(agents.said)
        until(lambda: agents.crashes or len(agents.said) > turns + 8, log.read_text)
        assert not agents.crashes, log.read_text()

    keeps_working()
    replace_everybody(playground)
    assert client.execute_command("FT.SEARCH checkpoints @thread_id:{older} LIMIT 0 0") == [OLDER_CHECKPOINTS]
    keeps_working()
    sidecar.check()
