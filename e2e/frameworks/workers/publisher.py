"""Only publishes, with one client of redis-py, and writes down each number that it has published; errors after a `!`. In: CLUSTER_PORT, or PORT without
the cluster protocol."""

import os
import time

import redis
from redis.exceptions import RedisClusterException

if port := os.environ.get("PORT"):
    client = redis.Redis(port=int(port))
else:
    client = redis.RedisCluster(host="127.0.0.1", port=int(os.environ["CLUSTER_PORT"]))
published = 0
while True:
    try:
        client.publish("numbers", published + 1)
        published += 1
        print(published, flush=True)
    except (redis.RedisError, RedisClusterException) as error:
        print("!", repr(error), flush=True)
    time.sleep(0.02)
