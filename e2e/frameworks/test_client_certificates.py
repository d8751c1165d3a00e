"""Client certificates made by OpenSSL, on every port of a playground and through members that forward."""

import concurrent.futures
import http.client
import json
import pathlib
import socket
import ssl
import subprocess
import threading

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry
from replacement import ready_ports, until

API = "cache.ringmaster.dev/v1alpha1"
HOST = "127.0.0.1"
URI = "spiffe://test/ns/shop"
KEYS = [f"shop:{number}" for number in range(20)]


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("certificates")
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2"
    leaf = "-addext basicConstraints=CA:FALSE"
    by_old, by_new = (f"-CA {name}.crt -CAkey {name}.key" for name in ("old-ca", "new-ca"))
    for name, subject, options in [
        ("old-ca", "old", ""),
        ("new-ca", "new", ""),
        ("tls", "cache", f"{leaf} -addext subjectAltName=DNS:localhost,IP:{HOST}"),
        ("shop", "shop", f"{by_old} {leaf} -addext subjectAltName=URI:spiffe://test/other,URI:{URI}"),
        ("renewed", "shop", f"{by_new} {leaf}"),
        ("marked", "shop", by_old),
        ("server-only", "shop", f"{by_old} {leaf} -addext extendedKeyUsage=serverAuth"),
        *((name, name, f"{by_old} {leaf}") for name in ("unknown", "disabled", "pages")),
    ]:
        words = f"{new} -subj /CN={subject} -keyout {name}.key -out {name}.crt {options}".split()
        subprocess.run(words, cwd=folder, check=True, capture_output=True)
    return folder


class Cluster:
    def __init__(self, start, files, clients, **spec):
        users = [{"name": name, "rules": "resetpass ~shop:* &* +@all"} for name in ("shop", URI)]
        users.append({"name": "disabled", "rules": "off ~* +@all"})
        spec |= {
            "memory": {"max": "256Mi"},
            "auth": {"passwordSecret": {"name": "all"}, "users": users},
            "tls": {"secretName": "all", "clientCertificates": {"caSecretName": "all", **clients}},
        }
        secret = {name: (files / name).read_text() for name in ("tls.crt", "tls.key")}
        secret |= {"ca.crt": (files / "old-ca.crt").read_text(), "password": "secret"}
        documents = [
            {"apiVersion": API, "kind": "CacheCluster", "metadata": {"name": "cache"}, "spec": spec},
            {"apiVersion": API, "kind": "CacheBucket", "metadata": {"name": "pages"}, "spec": {"cluster": "cache"}},
            {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "all"}, "stringData": secret},
        ]
        (files / "cache.yaml").write_text("\n---\n".join(map(json.dumps, documents)))
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("RINGMASTER_MEMCACHED_PATIENCE_MS", "30000")
            self.files, self.playground = files, start("-f", str(files / "cache.yaml"))
        self.folder = pathlib.Path(self.playground.status()["folder"])
        self.playground.wait_for_line(r"^Bucket pages: redis.*:\d+")
        until(lambda: len(self.ports()) == 2, self.logs)

    @property
    def proxy(self):
        return self.playground.ports.proxy

    def ports(self):
        return ready_ports(self.playground)

    def logs(self):
        return "".join(path.read_text() for path in self.folder.rglob("log") if path.is_file())

    def client(self, name, port, kind=redis.Redis, **options):
        if name:
            options |= {"ssl_certfile": self.files / f"{name}.crt", "ssl_keyfile": self.files / f"{name}.key"}
        options |= {"retry": Retry(NoBackoff(), 0), "socket_timeout": 30, "decode_responses": True, "protocol": 2}
        return kind(host=HOST, port=port, ssl=True, ssl_ca_certs=self.files / "tls.crt", **options)

    def context(self, name):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self.files / "tls.crt")
        if name:
            context.load_cert_chain(self.files / f"{name}.crt", self.files / f"{name}.key")
        return context

    def ask(self, name, port, request="PING", version=ssl.TLSVersion.TLSv1_3):
        """The first line of the reply, or the TLS alert."""
        context = self.context(name)
        context.maximum_version = version
        try:
            with context.wrap_socket(socket.create_connection((HOST, port), 30), server_hostname=HOST) as stream:
                stream.sendall(f"{request}\r\n".encode())
                return stream.makefile().readline().strip()
        except ssl.SSLError as error:
            return error.reason


@pytest.fixture(scope="module")
def cluster(start_for_module, files):
    more = {"memcached": True, "sentinel": {"name": "mymaster"}}
    return Cluster(start_for_module, files, {"userFrom": "CN"}, shards=2, copies=1, **more)


def test_every_port_rejects_clients_without_a_valid_certificate(cluster):
    others = cluster.playground.ports.memcached, cluster.playground.ports.http_api
    proxy, sentinel = cluster.proxy, cluster.playground.ports.sentinel
    for port in [*cluster.ports(), proxy, sentinel, *others]:
        assert "CERTIFICATE_REQUIRED" in cluster.ask(None, port)
        assert "UNKNOWN_CA" in cluster.ask("renewed", port)
        assert "ALERT" in cluster.ask(None, port, version=ssl.TLSVersion.TLSv1_2)
        with socket.create_connection((HOST, port), 30) as plain:
            plain.sendall(b"PING\r\n")
            assert b"needs TLS" in plain.recv(1000)
    for port in (proxy, sentinel):
        assert cluster.ask("shop", port, version=ssl.TLSVersion.TLSv1_2) == "+PONG"


def test_the_certificate_names_the_user_at_every_shard(cluster):
    port = cluster.playground.port
    for client in (cluster.client("shop", port, redis.RedisCluster), cluster.client("shop", cluster.proxy)):
        assert all(client.set(key, key) and client.get(key) == key for key in KEYS)
        with pytest.raises(redis.exceptions.NoPermissionError):
            client.get("other")


def test_memcached_and_http_clients_need_no_password(cluster):
    memcached, api = cluster.playground.ports.memcached, cluster.playground.ports.http_api
    web = http.client.HTTPSConnection(HOST, api, context=cluster.context("pages"))
    for key in "abcd":
        assert cluster.ask("pages", memcached, f"set {key} 0 0 1\r\n{key}") == "STORED"
        web.request("GET", f"/keys/{key}")
        assert web.getresponse().read() == key.encode()
    assert cluster.client("shop", cluster.proxy, password="secret").exists(*"abcd") == 0
    assert cluster.ask("unknown", memcached, "get a") == "CLIENT_ERROR unauthenticated"


def test_a_certificate_without_a_user_still_needs_a_password(cluster):
    port = cluster.playground.port
    for name in ("unknown", "disabled"):
        assert cluster.ask(name, port).startswith("-NOAUTH")
        assert cluster.ask(name, port, "AUTH shop anything").startswith("-WRONGPASS")
        assert cluster.client(name, port, password="secret").acl_whoami() == "default"


@pytest.mark.parametrize(("name", "cause"), [("marked", "marked as a CA"), ("server-only", "client authentication")])
def test_the_log_says_why_a_certificate_was_rejected(cluster, name, cause):
    until(lambda: "ALERT" in cluster.ask(name, cluster.playground.port) and cause in cluster.logs(), cluster.logs)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["Required", "Optional"])
def test_a_replica_forwards_as_the_user_of_the_certificate(start_playground, files, mode):
    pair = Cluster(start_playground, files, {"userFrom": "URI", "mode": mode}, shards=1, copies=2, clusterMode=False)
    for port in pair.ports():
        client = pair.client("shop", port)
        assert client.set("shop:a", 1) and client.acl_whoami() == URI
        with pytest.raises(redis.exceptions.NoPermissionError):
            client.set("other", 1)
        assert ("NOAUTH" if mode == "Optional" else "CERTIFICATE_REQUIRED") in pair.ask(None, port)
        assert "UNKNOWN_CA" in pair.ask("renewed", port)


@pytest.mark.slow
def test_the_ca_is_rotated_under_load(start_playground, files):
    cluster = Cluster(start_playground, files, {"userFrom": "CN"}, shards=2, copies=1)
    (bundle,) = cluster.folder.rglob("client-ca.crt")
    old, new = ((files / f"{name}-ca.crt").read_text() for name in ("old", "new"))
    ports, proxy = cluster.ports(), cluster.proxy
    kept = cluster.client("shop", proxy)

    def write(name, done):
        while not done.wait(0.01):
            for key in KEYS[:4]:
                count = kept.incr(key)
                assert cluster.ask(name, proxy, f"INCR {key}") == f":{count + 1}"

    for text, name, is_loaded in [
        (old[:100], "shop", lambda: cluster.logs().count("ignoring the CA bundle") >= 2),
        (old + new, "shop", lambda: all(cluster.ask("renewed", port) == "+PONG" for port in ports)),
        (new, "renewed", lambda: all("UNKNOWN_CA" in cluster.ask("shop", port) for port in ports)),
    ]:
        done = threading.Event()
        with concurrent.futures.ThreadPoolExecutor() as pool:
            load = pool.submit(write, name, done)
            try:
                bundle.write_text(text)
                until(is_loaded, cluster.logs)
            finally:
                done.set()
            load.result()
    assert int(kept.get(KEYS[0])) > 0
