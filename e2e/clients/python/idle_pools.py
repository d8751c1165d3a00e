"""Connection pools that are idle between the lines of standard input: of a cluster client, and of the proxy port.

    idle_pools HOST

Each line uses every connection once, and is answered with `ok`. Any error ends the program."""

import sys

import redis

CONNECTIONS = 24


def main(host: str) -> None:
    cluster = redis.RedisCluster(host=host)
    # The Service spreads these over the members. They do not retry.
    plain = [redis.Redis.from_url(f"redis://{host}:6378") for _ in range(CONNECTIONS)]
    for turn, _ in enumerate(sys.stdin, start=1):
        for number, client in enumerate(plain):
            counts = client.incr(f"idle:plain:{number}"), cluster.incr(f"idle:cluster:{number}")
            if counts != (turn, turn):
                sys.exit(f"connection {number} counted {counts} in turn {turn}")
        print("ok", flush=True)


if __name__ == "__main__":
    main(sys.argv[1])
