"""`kubectl ringmaster` beside a playground, whose members an API server of this test passes requests on to, as Kubernetes does to pods."""

import base64
import json
import os
import re
import subprocess
import threading
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from support import ask, free_port, ring_of, running, running_playground, until

PODS = "/api/v1/namespaces/default/pods"


class Api(BaseHTTPRequestHandler):
    """Knows what the plugin asks for. `objects` has an answer for each path, `members` the port of each pod."""

    objects: dict
    members: dict
    asked: list
    # The status with which the proxy fails, if it does.
    proxy_failure = None

    def do_GET(self):
        path = self.path.split("?")[0]
        self.asked.append(path)
        proxied = re.fullmatch(rf"{PODS}/([^/:]+):8379/proxy(/.*)", path)
        if proxied and self.proxy_failure:
            self.answer(self.proxy_failure, json.dumps({"kind": "Status", "message": "the proxy fails"}))
        elif proxied:
            self.answer(200, ask(self.members[proxied[1]], proxied[2]))
        elif path in self.objects:
            self.answer(200, json.dumps(self.objects[path]))
        elif path.rsplit("/", 1)[-1] in ("events", "statefulsets", "services", "poddisruptionbudgets"):
            self.answer(200, json.dumps(listed([])))
        else:
            self.answer(404, json.dumps({"kind": "Status", "status": "Failure", "reason": "NotFound", "code": 404}))

    def answer(self, code, text):
        self.send_response(code)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(text.encode())))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_):
        pass


def listed(items):
    return {"kind": "List", "apiVersion": "v1", "metadata": {"resourceVersion": "1"}, "items": items}


def objects_of(ring, token):
    """What Kubernetes would know of the playground."""
    uid = str(uuid.UUID(ring["cluster"]))
    of_shards = {shard["primary"]["member"]: int(id) for id, shard in ring["shards"].items()}
    members, pods = [], []
    for serial, member in ring["members"].items():
        name, node = f"playground-{serial}", member["placement"]["node"]
        role = "Primary" if int(serial) in of_shards else "Copy"
        members.append(
            {"name": name, "shard": member["shard"], "role": role, "state": "InSync", "node": node, "lag": 0}
        )
        labels = {
            "app.kubernetes.io/component": "cache",
            "app.kubernetes.io/instance": "playground",
            "ringmaster.dev/cluster": uid,
            "ringmaster.dev/member": serial,
        }
        metadata = {"name": f"{name}-0", "namespace": "default", "uid": serial, "labels": labels}
        pods.append(
            {"metadata": metadata, "spec": {"nodeName": node, "containers": []}, "status": {"podIP": "127.0.0.1"}}
        )
    status = {
        "members": members,
        "memory": "256Mi",
        "shards": {"summary": "3/3", "wanted": 3},
        "copies": {"summary": "2/2"},
    }
    cluster = {
        "apiVersion": "cache.ringmaster.dev/v1alpha1",
        "kind": "CacheCluster",
        "metadata": {"name": "playground", "namespace": "default", "uid": uid},
        "spec": {"shards": 3, "copies": 2, "auth": {"generatePassword": False}},
        "status": status,
    }
    secret = {"uuid": ring["cluster"], "generation": "1", "firstSerial": "1", "image": "node:1", "token": token}
    data = {key: base64.b64encode(value.encode()).decode() for key, value in secret.items()}
    nodes = [
        {
            "metadata": {"name": f"node{id}", "labels": {"topology.kubernetes.io/zone": f"zone-{id}"}},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]},
        }
        for id in range(1, 5)
    ]
    event = {
        "metadata": {"name": "playground.1", "namespace": "default"},
        "involvedObject": {"kind": "CacheCluster", "name": "playground"},
        "message": "Creating playground-1.",
        "lastTimestamp": "2026-01-31T02:00:00Z",
    }
    bucket = {
        "metadata": {"name": "shop"},
        "spec": {"cluster": "playground", "memory": "1Mi"},
        "status": {"keys": 2, "bytes": 300},
    }
    clusters = "/apis/cache.ringmaster.dev/v1alpha1/namespaces/default/cacheclusters"
    return {
        clusters: listed([cluster]),
        "/apis/cache.ringmaster.dev/v1alpha1/cacheclusters": listed([cluster]),
        f"{clusters}/playground": cluster,
        "/apis/cache.ringmaster.dev/v1alpha1/namespaces/default/cachebuckets": listed([bucket]),
        "/api/v1/nodes": listed(nodes),
        **{f"/api/v1/nodes/{node['metadata']['name']}": node for node in nodes},
        "/api/v1/namespaces/default/events": listed([event]),
        "/api/v1/pods": listed([]),
        PODS: listed(pods),
        **{f"{PODS}/{pod['metadata']['name']}": pod for pod in pods},
        f"/api/v1/namespaces/default/secrets/playground-ring-{uid.split('-')[0]}-1": {"metadata": {}, "data": data},
    }


@pytest.fixture(scope="module")
def environment(tmp_path_factory):
    """Where `kubectl ringmaster` finds its cluster."""
    folder = tmp_path_factory.mktemp("plugin")
    with running_playground() as playground:
        ring = ring_of(playground)
        token = Path(playground.status()["folder"], "token").read_text()
        Api.members = {
            f"playground-{serial}-0": member["present"]["address"]["httpPort"]
            for serial, member in ring["members"].items()
        }
        Api.objects, Api.asked = objects_of(ring, token), []
        server = ThreadingHTTPServer(("127.0.0.1", 0), Api)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        (folder / "kubeconfig").write_text(
            json.dumps(
                {
                    "clusters": [{"name": "it", "cluster": {"server": f"http://127.0.0.1:{server.server_port}"}}],
                    "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it"}}],
                    "users": [{"name": "it", "user": {}}],
                    "current-context": "it",
                }
            )
        )
        # It stands for kubectl, which forwards a port: here the member's own port is within reach.
        ports = "\n".join(f"*{pod}*) port={port} ;;" for pod, port in Api.members.items())
        refusal = '*--as=reader*) echo "forbidden to forward" >&2; exit 1 ;;'
        forward = f'#!/bin/sh\ncase "$*" in\n{refusal}\n{ports}\nesac\n'
        forward += 'echo "Forwarding from 127.0.0.1:$port -> 8379"\nexec sleep 60\n'
        (folder / "kubectl").write_text(forward)
        (folder / "kubectl").chmod(0o755)
        (folder / "valkey-cli").write_text('#!/bin/sh\necho "$* as ${REDISCLI_AUTH:-anybody}"\n')
        (folder / "valkey-cli").chmod(0o755)
        (folder / "kubectl-ringmaster").symlink_to(os.environ["RINGMASTER"])
        path = f"{folder}:{os.environ['PATH']}"
        yield {**os.environ, "PATH": path, "KUBECONFIG": str(folder / "kubeconfig")}
        server.shutdown()


@pytest.fixture(scope="module")
def plugin(environment):
    """Runs `kubectl ringmaster`, and says what it printed."""

    def run(*words):
        done = subprocess.run(
            ["kubectl-ringmaster", *words], check=False, env=environment, capture_output=True, text=True, timeout=60
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    return run


@pytest.fixture
def picture(environment):
    """What the page of `kubectl ringmaster view` shows, once it shows something of this kind."""
    port = free_port(28_500)
    command = ["kubectl-ringmaster", "view", "playground", "--port", str(port), "--as", "reader"]
    with running(command, env=environment, stdout=subprocess.PIPE, text=True) as view:
        first = view.stdout.readline()
        assert re.fullmatch(rf"http://127.0.0.1:{port}/#\w{{32}} shows playground. Press Ctrl-C to stop.\n", first)

        def shown(kind):
            picture = json.loads(ask(port, "/picture.json"))
            return picture[kind] and picture

        yield lambda kind: until(f"a picture with {kind}", lambda: shown(kind))


def test_a_status_has_the_memory_of_each_member(plugin):
    lines = plugin("status", "playground").splitlines()
    assert lines[0].split()[:6] == ["playground", "NotReady", "shards", "3/3", "copies", "2/2"]
    members = [line.split() for line in lines if line.startswith("playground-")]
    assert len(members) == 6
    assert all(re.fullmatch(r"\d+%", member[-1]) for member in members)


def test_a_status_in_json_adds_the_keys_and_bytes_of_each_member_to_that_of_the_resource(plugin):
    known = Api.objects["/apis/cache.ringmaster.dev/v1alpha1/namespaces/default/cacheclusters/playground"]["status"]
    status = json.loads(plugin("status", "playground", "-o", "json"))
    assert (status["name"], status["memory"]) == ("playground", "256Mi")
    assert (status["shards"]["wanted"], status["copies"]["summary"]) == (3, "2/2")
    assert not status.keys() & {"folder", "ports"}
    for member in status["members"]:
        assert member.pop("keys") == 0
        assert member.pop("usedBytes") >= 0
    assert status["members"] == known["members"]


def test_a_plan_says_what_the_drain_of_a_node_does(plugin):
    text = plugin("plan", "--drain", "node1")
    moved = re.findall(
        r"^default/playground-\d+ \(shard \d, (?:primary|replica)\): spare on .*, \d+ MiB to sync, about 1 s$",
        text,
        re.MULTILINE,
    )
    on_node = [member for member in Api.objects[PODS]["items"] if member["spec"]["nodeName"] == "node1"]
    assert len(moved) == len(on_node) > 0, text
    assert re.search(
        r"the drain then waits until the replaced members have been idle for \d+ s$", text, re.MULTILINE
    ), text


def test_a_plan_applies_no_setting_that_members_would_refuse(plugin, monkeypatch):
    cluster = Api.objects["/apis/cache.ringmaster.dev/v1alpha1/namespaces/default/cacheclusters/playground"]
    for timeout, is_applied in [("300", True), ("soon", False)]:
        monkeypatch.setitem(cluster["spec"], "config", {"timeout": timeout})
        assert ("Applying spec.config" in plugin("plan", "playground")) == is_applied, timeout


def test_a_client_starts_at_the_primary_of_a_shard_with_the_first_password(plugin, monkeypatch):
    cluster = Api.objects["/apis/cache.ringmaster.dev/v1alpha1/namespaces/default/cacheclusters/playground"]
    [primary] = [it for it in cluster["status"]["members"] if (it["role"], it["shard"]) == ("Primary", 1)]
    port = Api.members[f"{primary['name']}-0"]
    words = ["cli", "playground", "--shard", "1", "--", "INFO", "clients"]
    assert plugin(*words) == f"-p {port} INFO clients as anybody\n"

    secret = {"metadata": {}, "data": {"password": base64.b64encode(b"first\nsecond\n").decode()}}
    monkeypatch.setitem(Api.objects, "/api/v1/namespaces/default/secrets/shop", secret)
    monkeypatch.setitem(cluster["spec"], "auth", {"passwordSecret": {"name": "shop", "key": "password"}})
    monkeypatch.setitem(cluster["spec"], "tls", {"secretName": "tls"})
    assert plugin(*words) == f"-p {port} --tls --insecure INFO clients as first\n"


def test_a_replica_becomes_the_primary(plugin):
    status = Api.objects["/apis/cache.ringmaster.dev/v1alpha1/namespaces/default/cacheclusters/playground"]["status"]
    replica = next(member for member in status["members"] if member["role"] == "Copy")
    said = plugin("promote", replica["name"])
    assert said == f"{replica['name']} is the primary of shard {replica['shard']}.\n"
    role = until("its role", lambda: json.loads(ask(Api.members[f"{replica['name']}-0"], "/v1/status"))["role"])
    assert role == "Primary"


def test_a_report_has_what_members_say_and_reads_no_secret(plugin):
    Api.asked.clear()
    text = plugin("report", "playground")
    assert "===== CacheCluster playground" in text
    assert text.count("ringmaster_used_bytes") >= 6
    assert not [path for path in Api.asked if "secrets" in path]


def test_a_page_shows_what_the_operator_the_members_and_the_nodes_say(picture):
    shown = picture("members")
    assert shown["address"] == "playground.default:6379"
    assert [slots["shard"] for slots in shown["slots"]] == [0, 1, 2]
    assert (shown["slots"][0]["first"], shown["slots"][-1]["last"]) == (0, 16383)
    assert shown["members"].keys() == {member["name"] for member in shown["status"]["members"]}
    assert shown["notes"] == [{"at": "2026-01-31T02:00:00Z", "text": "Creating playground-1."}]
    assert {"name": "node1", "zone": "zone-1", "cordoned": False} in shown["nodes"]
    assert shown["buckets"] == [{"name": "shop", "keys": 2, "usedBytes": 300, "memoryBytes": 1 << 20}]
    assert shown["missing"] == []


def test_a_page_names_what_its_reader_has_no_rights_to(picture, monkeypatch):
    monkeypatch.setattr(Api, "proxy_failure", 403)
    shown = picture("missing")
    assert len(shown["status"]["members"]) == 6
    assert shown["members"] == {}
    [missing] = shown["missing"]
    assert "the edit role" in missing
    assert "forbidden to forward" in missing


@pytest.mark.parametrize("status", [403, 503])
def test_ports_are_forwarded_if_the_proxy_fails(plugin, monkeypatch, status):
    monkeypatch.setattr(Api, "proxy_failure", status)
    members = json.loads(plugin("--context", "it", "status", "playground", "-o", "json"))["members"]
    assert [member["keys"] for member in members] == [0] * 6


def test_the_error_of_the_proxy_is_shown_if_forwarding_fails_too(environment, monkeypatch):
    monkeypatch.setattr(Api, "proxy_failure", 503)
    command = ["kubectl-ringmaster", "top", "playground", "--as", "reader"]
    done = subprocess.run(command, check=False, env=environment, capture_output=True, text=True, timeout=60)
    assert re.search("the proxy fails.*forbidden to forward", done.stderr), done.stderr


def test_top_measures_all_members_through_forwarded_ports(plugin):
    assert plugin("top", "playground", "--seconds", "1") == "Over 1 s: 0 ops/s, 0B/s. Keys: 0.\n"
