"""Real servers to migrate from and playgrounds to migrate to, for one test or for a module."""

import pytest
from servers import Servers
from target import Targets


def running_servers(tmp_path_factory):
    servers = Servers(tmp_path_factory.mktemp("servers"))
    yield servers
    servers.end()


@pytest.fixture
def servers(tmp_path_factory):
    yield from running_servers(tmp_path_factory)


@pytest.fixture(scope="module")
def module_servers(tmp_path_factory):
    yield from running_servers(tmp_path_factory)


@pytest.fixture
def targets(start_playground, tmp_path):
    return Targets(start_playground, tmp_path)


@pytest.fixture(scope="module")
def module_targets(start_for_module, tmp_path_factory):
    return Targets(start_for_module, tmp_path_factory.mktemp("targets"))
