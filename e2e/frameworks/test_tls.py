"""redis-py, ioredis, go-redis, Jedis and Lettuce over TLS, each as docs/operate/tls.md has it. They look for hosts' names in the certificate: a cluster
whose certificate names other hosts gets no request of theirs."""

import os
import pathlib
import subprocess
import sys

import pytest
import redis

HERE = pathlib.Path(__file__).parent
LIBRARIES = pathlib.Path(os.environ.get("FRAMEWORKS", "~/.cache/ringmaster/tools/frameworks")).expanduser()
JAVA = ["java", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp", f"{LIBRARIES / 'java'}/*"]

# Each writes and reads keys of all shards at the address in TLS_PORT, trusts CA alone, and says `passed`.
CLIENTS = {
    "redis-py": [sys.executable, HERE / "redis_py_tls.py"],
    "ioredis": ["node", LIBRARIES / "node" / "tls.mjs"],
    "go-redis": ["go", "run", "./tls"],
    "Jedis": [*JAVA, HERE / "java" / "JedisTls.java"],
    "Lettuce": [*JAVA, HERE / "java" / "LettuceTls.java"],
}

# How each says that the certificate is of another host.
REFUSALS = {
    "redis-py": "Hostname mismatch, certificate is not valid for 'localhost'",
    "ioredis": "ERR_TLS_CERT_ALTNAME_INVALID",
    "go-redis": "certificate is valid for elsewhere.test, not localhost",
    "Jedis": "No subject alternative DNS name matching localhost",
    "Lettuce": "No subject alternative DNS name matching localhost",
}

CLUSTER = """
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata: {name: sessions}
spec: {shards: 3, copies: 1, memory: {max: 64Mi}, tls: {secretName: sessions-tls}, auth: {generatePassword: false}}
"""


def certificate(folder, name):
    """A certificate for a host and its key, made as docs/operate/tls.md does it, and the same for Java."""
    files = {kind: folder / f"{name}.{kind}" for kind in ("crt", "key", "p12")}
    subprocess.run(
        ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days", "365",
         "-subj", "/CN=sessions", "-addext", f"subjectAltName=DNS:{name}", "-addext", "basicConstraints=critical,CA:FALSE",
         "-keyout", files["key"], "-out", files["crt"]],
        check=True, capture_output=True,
    )  # fmt: skip
    subprocess.run(
        ["keytool", "-importcert", "-noprompt", "-alias", "ca", "-file", files["crt"], "-keystore", files["p12"],
         "-storepass", "changeit"],
        check=True, capture_output=True,
    )  # fmt: skip
    return files


@pytest.fixture(scope="module")
def served(start_for_module, tmp_path_factory):
    """Playgrounds that require TLS, by the host that their certificates name."""

    def serve(name):
        folder = tmp_path_factory.mktemp("tls")
        files = certificate(folder, name)
        (folder / "sessions.yaml").write_text(CLUSTER)
        words = ["-f", folder / "sessions.yaml", "--tls", files["crt"], files["key"]]
        playground = start_for_module(*map(str, words))
        return {"TLS_PORT": playground.port, "CA": files["crt"], "TRUST_STORE": files["p12"]}

    return {name: serve(name) for name in ("localhost", "elsewhere.test")}


def run(client, where):
    words = {**os.environ, **{name: str(value) for name, value in where.items()}}
    return subprocess.run(
        CLIENTS[client], cwd=HERE / "go", env=words, check=False, capture_output=True, text=True, timeout=100
    )


@pytest.mark.parametrize("client", CLIENTS)
def test_client_finds_every_member_by_its_name(client, served):
    result = run(client, served["localhost"])
    assert result.stdout.splitlines()[-1:] == ["passed"], result.stdout + result.stderr


@pytest.mark.parametrize("client", CLIENTS)
def test_client_refuses_a_certificate_of_another_host(client, served):
    result = run(client, served["elsewhere.test"])
    assert result.returncode != 0 and "passed" not in result.stdout, result.stdout + result.stderr
    assert REFUSALS[client] in result.stderr, result.stderr


def test_client_without_tls_is_told_what_to_use(served):
    with pytest.raises(redis.RedisError, match="this cluster needs TLS: use rediss://"):
        redis.Redis(port=served["localhost"]["TLS_PORT"]).set("k", "v")
