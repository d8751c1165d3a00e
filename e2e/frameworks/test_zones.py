"""Zone-aware clients read from the copy in their zone, with no setting on the server."""

import asyncio
import collections
import os
import pathlib
import subprocess

import pytest
import redis
from glide import GlideClusterClient, GlideClusterClientConfiguration, NodeAddress, ReadFrom
from replacement import ready_ports, until

CLIENTS = pathlib.Path(os.environ.get("RINGMASTER_CLIENTS", "~/.cache/ringmaster/tools/ledgers")).expanduser()
MANIFEST = """
apiVersion: cache.ringmaster.dev/v1alpha1
kind: CacheCluster
metadata: {name: zones}
spec: {shards: 1, copies: 3, memory: {max: 64Mi}, auth: {generatePassword: false}}
"""


@pytest.fixture(scope="module")
def ports(start_for_module, tmp_path_factory):
    """The port of the member in each zone."""
    file = tmp_path_factory.mktemp("zones") / "cluster.yaml"
    file.write_text(MANIFEST)
    playground = start_for_module("-f", str(file))
    until(lambda: len(ready_ports(playground)) == 3, lambda: playground.command("status"))
    ports = {member.zone: member.port for member in playground.members()}
    assert sorted(ports) == ["zone-1", "zone-2", "zone-3"]
    return ports


async def read_with_glide(port, zone):
    options = {"read_from": ReadFrom.AZ_AFFINITY_REPLICAS_AND_PRIMARY, "client_az": zone, "request_timeout": 60_000}
    client = await GlideClusterClient.create(
        GlideClusterClientConfiguration([NodeAddress("127.0.0.1", port)], **options)
    )
    for number in range(100):
        assert await client.get(f"absent:{number}") is None
    await client.close()


@pytest.mark.parametrize("library", ["glide", "valkey-go hello", "valkey-go info"])
def test_a_client_reads_in_its_own_zone(ports, library):
    def misses():
        return collections.Counter({zone: redis.Redis(port=ports[zone]).info()["keyspace_misses"] for zone in ports})

    def reads_of(zone):
        before, seed = misses(), ports["zone-1"]
        if library == "glide":
            asyncio.run(read_with_glide(seed, zone))
        else:
            subprocess.run([CLIENTS / "bin/zones", f"127.0.0.1:{seed}", zone, library.split()[1]], check=True)
        return misses() - before

    for zone in ports:
        # On a busy machine a replica may fall behind, and then redirects reads.
        until(lambda zone=zone: reads_of(zone) == {zone: 100}, lambda zone=zone: str(reads_of(zone)))


def test_the_setting_overrides_the_zone_until_it_is_emptied(ports):
    member = redis.Redis(port=ports["zone-2"])
    for value, shown in ("use1-az4", "use1-az4"), ("", "zone-2"):
        member.config_set("availability-zone", value)
        assert member.info("server")["availability_zone"] == shown
