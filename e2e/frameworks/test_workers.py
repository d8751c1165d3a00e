"""Applications that work while every member is replaced. Each counts in a key of its own, one request at a time: no request is executed twice or lost, and
but for Jedis, and Redisson without the cluster protocol, the application hears of no error. The libraries have their defaults."""

import sys

import pytest
from replacement import HERE, JAVA, LIBRARIES, Program, all_ended, replace_everybody, start_pair, until

NODE = ["node", LIBRARIES / "node" / "worker.mjs"]
WORKERS = {
    "cluster": {"Redisson": [*JAVA, HERE / "java" / "Worker.java", "Redisson"]},
    "standalone": {
        "Redisson": [*JAVA, HERE / "java" / "Worker.java", "Redisson"],
        "Jedis": [*JAVA, HERE / "java" / "Worker.java", "Jedis"],
        "Lettuce": [*JAVA, HERE / "java" / "Worker.java", "Lettuce"],
        "ioredis": [*NODE, "ioredis"],
        "node-redis": [*NODE, "node-redis"],
        "redis-rb": ["ruby", HERE / "workers" / "redis_rb.rb"],
        "phpredis": ["php", HERE / "workers" / "phpredis.php"],
        "redis-py": [sys.executable, HERE / "workers" / "redis_py.py"],
    },
}


@pytest.mark.timeout(600)
@pytest.mark.parametrize("mode", WORKERS)
def test_applications_work_on_while_every_member_is_replaced(mode, start_playground, tmp_path):
    playground, service, where = start_pair(start_playground, tmp_path, mode, linger_s=4)
    workers = {name: Program(words, tmp_path / f"{name}.log", **where) for name, words in WORKERS[mode].items()}

    def all_go_on():
        before = {name: len(one.said) for name, one in workers.items()}
        until(
            lambda: all(len(one.said) > before[name] + 50 for name, one in workers.items()), f"{before}: not all go on"
        )

    try:
        all_go_on()
        all_ended(playground, replace_everybody(playground))
        all_go_on()
    finally:
        for one in workers.values():
            one.end()
        service.end()
    errors = {}
    for name, one in workers.items():
        said = one.said[:-1]  # It may have been ended in the middle of a line.
        errors[name] = [line for line in said if line.startswith("!")]
        counts = [int(line) for line in said if not line.startswith("!")]
        assert counts == list(range(1, len(counts) + 1)), f"{name}: each exactly once, {errors[name]}"
    # Jedis looks whether a connection has ended only when it uses it: once for each member.
    assert len(errors.pop("Jedis", [])) <= 2
    if mode == "standalone":
        # Its threads take turns with each connection, without a pause. Redisson does not send a request again that crosses with the end of one. What the
        # lock protects is right all the same.
        errors.pop("Redisson")
    assert not any(errors.values()), errors
