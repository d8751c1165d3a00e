"""The dashboard's queries, asked of a real Prometheus that scrapes a playground while clients use it and a node is cordoned."""

import json
import socket
import time
import urllib.parse
from contextlib import closing

import pytest
import yaml
from helm import CHART
from support import ask, free_port, ring_of, running, running_playground, until

SCRAPED_EVERY_S = 1
# What has no series as long as nothing goes wrong.
ONLY_IN_TROUBLE = {"refused a second"}
MANIFEST = """
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata: {name: playground}
spec: {shards: 2, copies: 2, memory: {max: 256Mi}, auth: {passwordSecret: {name: default}}}
---
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheBucket
metadata: {name: shop}
spec: {cluster: playground}
---
apiVersion: v1
kind: Secret
metadata: {name: default}
stringData: {password: secret}
"""


@pytest.fixture(scope="module")
def prometheus(tmp_path_factory):
    """A Prometheus that knows a playground as it would know a cluster on Kubernetes: the chart's monitors add these labels."""
    folder = tmp_path_factory.mktemp("prometheus")
    metrics = f"127.0.0.1:{free_port(30_200)}"
    (folder / "cluster.yaml").write_text(MANIFEST)
    with running_playground("--metrics", metrics, "-f", str(folder / "cluster.yaml")) as playground:
        ring, web = ring_of(playground), free_port(30_300)
        config = {
            "global": {"scrape_interval": f"{SCRAPED_EVERY_S}s"},
            "scrape_configs": [
                {
                    "job_name": "operator",
                    "honor_labels": True,
                    "static_configs": [{"targets": [metrics]}],
                },
                {
                    "job_name": "members",
                    "static_configs": [target(serial, member) for serial, member in ring["members"].items()],
                },
            ],
        }
        (folder / "prometheus.yml").write_text(yaml.safe_dump(config))
        options = [f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/data"]
        with running(["prometheus", *options, f"--web.listen-address=127.0.0.1:{web}", "--log.level=warn"]):
            # It sees an increase only of what it has read before.
            until("Prometheus to read everybody", lambda: query(web, f"count(up == 1) == {len(ring['members']) + 1}"))
            use(playground.port)
            time.sleep(2 * SCRAPED_EVERY_S)
            playground.command("cordon", "node1")
            done = 'sum(ringmaster_replacements_total{outcome="done"}) > 0'
            until("a replacement", lambda: (use(playground.port), query(web, done))[1])
            time.sleep(3 * SCRAPED_EVERY_S)
            yield web


def target(serial, member):
    labels = {"namespace": "default", "cachecluster": "playground", "pod": f"playground-{serial}-0"}
    shard = "witness" if member["shard"] is None else str(member["shard"])
    return {"targets": [f"127.0.0.1:{member['present']['address']['httpPort']}"], "labels": {**labels, "shard": shard}}


def use(port):
    """Writes, reads what is there and what is not, and errs. Whoever has another shard's keys says so, which is enough here."""
    requests = "".join(f"SET key{i} value\r\nGET key{i}\r\nGET none{i}\r\nINCR key{i}\r\n" for i in range(100))
    with closing(socket.create_connection(("127.0.0.1", port), timeout=10)) as client:
        client.sendall(f"AUTH secret\r\n{requests}PING end\r\n".encode())
        received = b""
        while b"$3\r\nend\r\n" not in received:
            received = received[-16:] + client.recv(65_536)


def query(port, expression):
    answer = json.loads(ask(port, f"/api/v1/query?{urllib.parse.urlencode({'query': expression})}"))
    assert answer["status"] == "success", answer
    return answer["data"]["result"]


def queries():
    """Each query of the dashboard, with its panel's title and its legend, for the playground."""
    dashboard = json.loads((CHART / "files" / "dashboard.json").read_text())
    values = {"$namespace": "default", "$cachecluster": "playground", "$__rate_interval": "1m"}
    for panel in dashboard["panels"]:
        for one in panel["targets"]:
            expression = one["expr"]
            for name, value in values.items():
                expression = expression.replace(name, value)
            yield f"{panel['title']}: {one['legendFormat']}", one["legendFormat"], expression


def test_every_panel_shows_something(prometheus):
    empty = [
        name
        for name, legend, expression in queries()
        if not query(prometheus, expression) and legend not in ONLY_IN_TROUBLE
    ]
    assert empty == []


def test_the_playground_raises_no_alarm(prometheus):
    """The same expressions as in a cluster, on real metrics, in the middle of a drain."""
    rules = yaml.safe_load((CHART / "files" / "alerts.yaml").read_text())["groups"][0]["rules"]
    alarms = {rule["alert"]: query(prometheus, rule["expr"].replace("OPERATOR", 'job="operator"')) for rule in rules}
    # Of a member that was replaced Prometheus learns on Kubernetes, not here.
    del alarms["MetricsMissing"]
    assert {name: found for name, found in alarms.items() if found} == {}
