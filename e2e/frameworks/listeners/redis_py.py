"""redis-py. In: CLUSTER_PORT, or PORT without the cluster protocol; HOST; AIDED."""

import os
import sys
import time

import redis

HOST = os.environ.get("HOST", "127.0.0.1")


def connect():
    if port := os.environ.get("PORT"):
        return redis.Redis(host=HOST, port=int(port), decode_responses=True)
    return redis.RedisCluster(host=HOST, port=int(os.environ["CLUSTER_PORT"]), decode_responses=True)


client = connect()
while True:
    try:
        subscriber = client.pubsub()
        subscriber.subscribe("news")
        for message in subscriber.listen():
            if message["type"] == "message":
                print(message["data"], flush=True)
    except redis.RedisError as error:
        print(error, file=sys.stderr, flush=True)
        time.sleep(0.1)
        if "AIDED" in os.environ:
            # The aid: only a request for a key has it follow a redirection or read the topology again.
            client.get("news")
