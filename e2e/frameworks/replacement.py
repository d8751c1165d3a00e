"""Replaces every member of a playground, as a roll of all nodes does, and stands for the Service that leads clients to its members."""

import contextlib
import itertools
import json
import os
import pathlib
import socket
import subprocess
import threading
import time

from playground import CommandFailed

HERE = pathlib.Path(__file__).parent
LIBRARIES = pathlib.Path(os.environ.get("FRAMEWORKS", "~/.cache/ringmaster/tools/frameworks")).expanduser()
TRIXIE = LIBRARIES / "trixie" / "usr"
GEMS = TRIXIE / "share" / "rubygems-integration" / "all" / "gems"
JAVA = ["java", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp", f"{LIBRARIES / 'java'}/*"]
PATIENCE_S = 150


def ruby():
    """The command that runs Ruby with Dalli and Sidekiq."""
    return ["ruby", *(f"-I{library}" for library in GEMS.glob("*/lib"))]


def until(holds, what, within_s=PATIENCE_S):
    """What `holds` returns, once that is true."""
    deadline = time.monotonic() + within_s
    while not (result := holds()):
        assert time.monotonic() < deadline, what() if callable(what) else what
        time.sleep(0.1)
    return result


def ready_ports(playground):
    """The ports of the primaries, and then of their copies in sync."""
    members = [member for member in playground.members() if member.state == "InSync"]
    return [member.port for role in ("Primary", "Copy") for member in members if member.role == role]


def ready_proxy_ports(playground):
    """The proxy ports of the primaries and of their replicas in sync."""
    members = [member for member in playground.members() if member.state == "InSync"]
    return [member.proxy_port for member in members if member.role in ("Primary", "Copy")]


def replace_everybody(playground):
    return replace(playground, {member.name for member in playground.members()})


def replace(playground, originals):
    """Cordons the nodes one after another, until each of these members was replaced. Returns them when the last one is retired. Some may still redirect
    their clients then."""

    def nodes():
        """Where those are that are not retired."""
        return [one.node for one in playground.members() if one.name in originals and one.state != "Lingering"]

    def replace_those_of(node):
        playground.command("cordon", node)
        until(lambda: node not in nodes(), lambda: playground.command("status"))
        playground.command("uncordon", node)

    while left := nodes():
        replace_those_of(left[0])
    return originals


def all_ended(playground, members):
    """Waits until the processes of these members have ended."""
    until(
        lambda: not members & {member.name for member in playground.members()},
        lambda: playground.command("status"),
    )


class Service:
    """An address that leads each new connection to a member that is ready, and leaves those alone that are there."""

    def __init__(self, playground, ports=ready_ports):
        self.playground, self.ports, self.turn = playground, ports, itertools.count()
        self.ready = ports(playground)
        self.listener = socket.create_server(("127.0.0.1", 0), backlog=4_096)
        self.port = self.listener.getsockname()[1]
        for task in self.accept, self.watch:
            threading.Thread(target=task, daemon=True).start()

    def accept(self):
        while True:
            try:
                client, _ = self.listener.accept()
            except OSError:
                if self.listener.fileno() < 0:
                    return
                time.sleep(0.01)
                continue
            threading.Thread(target=self.lead, args=[client], daemon=True).start()

    def watch(self):
        """No connection waits for this, because the playground reports its status only between two passes."""
        while self.listener.fileno() >= 0 and self.playground.process.poll() is None:
            time.sleep(0.5)
            with contextlib.suppress(CommandFailed):
                self.ready = self.ports(self.playground) or self.ready

    def lead(self, client):
        ready = self.ready
        with client:
            try:
                member = socket.create_connection(("127.0.0.1", ready[next(self.turn) % len(ready)]))
            except OSError:
                return
            with member:
                back = threading.Thread(target=carry, args=[member, client], daemon=True)
                back.start()
                carry(client, member)
                back.join()

    def end(self):
        self.listener.close()


def carry(source, target):
    """Passes on what comes, and then its end. As with kube-proxy, data and an end that arrive together stay together."""
    try:
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(1 << 16):
            target.sendall(data, socket.MSG_MORE if has_ended(source) else 0)
    except OSError:
        pass
    for one, way in (target, socket.SHUT_WR), (source, socket.SHUT_RD):
        try:
            one.shutdown(way)
        except OSError:
            pass


def has_ended(source):
    try:
        return not source.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except OSError as error:
        return not isinstance(error, BlockingIOError)


class Program:
    """An application that writes down what it hears or does, line by line. It is started again if it ends with an error, as a supervisor does."""

    def __init__(self, words, log, **where):
        self.words, self.log, self.where = (
            words,
            log,
            {**os.environ, **{name: str(value) for name, value in where.items()}},
        )
        self.said, self.is_ended, self.process, self.crashes = [], False, None, 0
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()

    def run(self):
        while not self.is_ended:
            with open(self.log, "a") as log:
                self.process = subprocess.Popen(
                    self.words, stdout=subprocess.PIPE, stderr=log, text=True, env=self.where
                )
                self.said.extend(map(str.strip, self.process.stdout))
                if self.process.wait() == 0 or self.is_ended:
                    return
                self.crashes += 1
                print(f"ended with status {self.process.returncode}", file=log)

    def end(self):
        self.is_ended = True
        if self.process:
            self.process.kill()
        self.thread.join()


def start_pair(start_playground, folder, mode, **maintenance):
    """A playground with one shard of two copies, and the Service that leads to it."""
    text = (
        (HERE / "standalone.yaml")
        .read_text()
        .replace("{lingerSeconds: 2, repairAfterSeconds: 10}", json.dumps(maintenance))
    )
    if mode == "cluster":
        text = text.replace("clusterMode: false", "clusterMode: true")
    (folder / "playground.yaml").write_text(text)
    playground = start_playground("-f", str(folder / "playground.yaml"))
    until(lambda: len(ready_ports(playground)) == 2, lambda: playground.command("status"))
    service = Service(playground)
    return playground, service, {"CLUSTER_PORT" if mode == "cluster" else "PORT": service.port}
