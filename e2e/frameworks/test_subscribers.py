"""Subscribers of many libraries, while every member is replaced: each of them hears what is published afterwards.

The libraries have their defaults, but five get an aid in a cluster, which their programs mark. They do not read the topology for a subscriber. In their defaults
they go deaf in a cluster of Valkey, too, once all nodes that they knew first have gone. The playground has no addresses that stay:
`e2e/run addresses::subscribers` runs them without an aid on Kubernetes.

| library  | aid                                     |
|----------|-----------------------------------------|
| ioredis  | `slotsRefreshInterval`                  |
| Lettuce  | the adaptive refresh                    |
| Jedis    | a new `JedisCluster` after an error     |
| phpredis | a new `RedisCluster` after an error     |
| redis-py | a request for some key after an error   |
"""

import itertools

import pytest
import redis
from replacement import HERE, Program, all_ended, replace, start_pair, until

LISTENERS = ["ioredis", "node-redis", "Jedis", "Lettuce", "Redisson", "redis-rb", "phpredis", "redis-py", "go-redis"]


def everybody_hears(listeners, publish, when):
    """Publishes until each of them has heard something that was published from now on."""
    numbers, published = itertools.count(), set()

    def deaf():
        return [name for name, one in listeners.items() if published.isdisjoint(one.said)]

    def hear():
        published.add(message := f"{when} {next(numbers)}")
        publish(message)
        return not deaf()

    until(
        hear,
        lambda: (
            f"{when}: nothing is heard by "
            + "\n".join(f"{name}: {listeners[name].log.read_text()[-1_000:]}" for name in deaf())
        ),
    )


@pytest.mark.timeout(600)
@pytest.mark.parametrize("mode", ["cluster", "standalone"])
def test_subscribers_hear_on_after_every_member_was_replaced(mode, start_playground, tmp_path):
    playground, service, where = start_pair(start_playground, tmp_path, mode, lingerSeconds=15)
    names = LISTENERS
    if mode == "standalone":
        names = [*names, "ActionCable"]
    else:
        where["AIDED"] = "yes"

    def publish(message):
        with redis.Redis(port=service.port) as client:
            client.publish("news", message)

    listeners = {name: Program([HERE / "listen", name], tmp_path / f"{name}.log", **where) for name in names}
    try:
        everybody_hears(listeners, publish, "before")
        # The hardest order: when the primary ends, no member is left that its subscribers knew at first.
        roles = {member.name: member.role for member in playground.members()}
        all_ended(playground, replace(playground, {name for name, role in roles.items() if role != "Primary"}))
        replaced = replace(playground, set(roles))
        everybody_hears(listeners, publish, "while the last ones redirect their clients")
        all_ended(playground, replaced)
        everybody_hears(listeners, publish, "after")
    finally:
        for one in listeners.values():
            one.end()
        service.end()
