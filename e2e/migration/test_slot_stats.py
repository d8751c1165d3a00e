"""CLUSTER SLOT-STATS gives the same replies as in Valkey."""

import redis

TRAFFIC = "SET a 1; GET a; GET a; LPUSH a 1; GET a b; MGET a b; MSET {b}1 1 {b}2 twelve-bytes; SPUBLISH c x; WATCH d"
QUERIES = """
x; x y; SLOTSRANGE 1; SLOTSRANGE 1 2 3; SLOTSRANGE 2 1; SLOTSRANGE a 1; SLOTSRANGE -1 1; SLOTSRANGE 1 16384;
slotsrange 3299 3301; SLOTSRANGE 15495 15495; ORDERBY x; ORDERBY KEY-COUNT LIMIT 4; ORDERBY key-count ASC LIMIT 2;
ORDERBY key-count LIMIT; ORDERBY key-count LIMIT 0; ORDERBY key-count LIMIT 16385; ORDERBY key-count LIMIT x;
ORDERBY key-count LIMIT 1 LIMIT 1; ORDERBY key-count ASC DESC; ORDERBY key-count x; ORDERBY cpu-usec LIMIT 1 ASC;
ORDERBY network-bytes-in LIMIT 6 DESC; ORDERBY network-bytes-out LIMIT 6
"""
SETTING = "CONFIG SET cluster-slot-stats-enabled"


def ask(client, request):
    try:
        return client.execute_command(*request.split())
    except redis.ResponseError as error:
        return str(error)


def stats(client, query):
    reply = ask(client, f"CLUSTER SLOT-STATS {query}")
    if isinstance(reply, str):
        return reply
    return [(slot, [name if name == b"cpu-usec" else (name, row[name]) for name in row]) for slot, row in reply]


def test_slot_stats_equal_those_of_valkey(servers, targets):
    valkey = servers.cluster("valkey9", shards=1).raw(protocol=3)
    target = targets.start(cluster_mode=True)
    [(_, port)] = target.slots()
    ours = target.raw(port=port, protocol=3)
    for step in TRAFFIC, f"{SETTING} yes; {TRAFFIC}", f"{SETTING} no; {TRAFFIC}; {SETTING} yes", "CONFIG RESETSTAT":
        for request in step.split(";"):
            assert ask(ours, request) == ask(valkey, request), request
        for query in QUERIES.split(";"):
            assert stats(ours, query) == stats(valkey, query), f"{query} after {step}"
    for client in ours, valkey:
        ask(client, "SETRANGE a 1000000 x")
        rows = ask(client, "CLUSTER SLOT-STATS ORDERBY cpu-usec")
        assert (len(rows), rows[0][0]) == (16_384, 15_495)
