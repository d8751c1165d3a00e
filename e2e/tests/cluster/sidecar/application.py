"""An application without retries, at its sidecar's address. It runs until a client sets the key `stop`.

In: the timeout of every connect and reply, in seconds. Out: one JSON object, with the failures of each kind of client,
and the counts of acknowledged writes, jobs and messages that are missing or repeated.
"""

import json
import socket
import sys
import threading
import time
from collections import Counter, defaultdict

TIMEOUT_S, PAUSE_S = float(sys.argv[1]), 0.05
failures, slowest = defaultdict(list), Counter()
sent, attempts, received = defaultdict(list), Counter(), defaultdict(list)
senders_stop, receivers_stop = threading.Event(), threading.Event()


class Connection:
    def __init__(self):
        self.socket = socket.create_connection(("localhost", 6379), TIMEOUT_S)
        self.file = self.socket.makefile("rb")

    def read(self):
        line = self.file.readline()
        kind, rest = line[:1], line[1:-2].decode()
        if kind in (b"", b"-"):
            raise ConnectionError(rest or "closed")
        if kind in b"$*" and int(rest) < 0:
            return None
        if kind == b"$":
            return self.file.read(int(rest) + 2)[:-2].decode()
        return [self.read() for _ in range(int(rest))] if kind == b"*" else rest

    def __call__(self, request):
        self.socket.sendall(f"{request}\r\n".encode())
        return self.read()


def start(kind, step, stop=senders_stop, keeps=True, first="PING"):
    def run():
        connection = None
        while not stop.is_set():
            began = time.monotonic()
            try:
                if not connection:
                    connection = Connection()
                    connection(first)
                step(connection)
                connection = connection if keeps else None
            except OSError as error:
                failures[kind].append(str(error))
                connection = None
            slowest[kind] = max(slowest[kind], round(time.monotonic() - began, 2))
            time.sleep(PAUSE_S if stop is senders_stop or not connection else 0)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    return thread


def send(verb, name):
    def step(connection):
        attempts[name] += 1
        connection(f"{verb} {name} {attempts[name]}")
        sent[name].append(str(attempts[name]))

    return step


def work(connection):
    if job := connection("BLPOP jobs 0.3"):
        received["jobs"].append(job[1])


def listen(connection):
    try:
        received["messages"].append(connection.read()[2])
    except TimeoutError:
        if not senders_stop.is_set():
            raise
        receivers_stop.set()


def look_for_stop(connection):
    if connection("GET stop"):
        senders_stop.set()


lists = [f"list{number}" for number in range(8)]
Connection()(f"DEL stop jobs fresh {' '.join(lists)}")
threads = [
    start("subscriber", listen, receivers_stop, first="SUBSCRIBE messages"),
    start("worker", work, receivers_stop),
]
time.sleep(0.5)
threads += [start("writer", send("RPUSH", name)) for name in [*lists, "jobs"]]
threads += [start("writer", send("PUBLISH", "messages")), start("fresh writer", send("RPUSH", "fresh"), keeps=False)]
threads += [start("reader", look_for_stop) for _ in range(8)] + [start("fresh reader", look_for_stop, keeps=False)]
for thread in threads:
    thread.join()
for name in [*lists, "fresh"]:
    received[name] = Connection()(f"LRANGE {name} 0 -1")
missing = {name: count for name in sent if (count := len(set(sent[name]) - set(received[name])))}
repeated = {name: count for name, all in received.items() if (count := len(all) - len(set(all)))}
counts = {"writes": attempts.total(), "missing": missing, "repeated": repeated}
print(json.dumps({**counts, "failures": failures, "slowest_s": slowest}))
