"""Docker clients for the shared one-node playground, which has the image ``test:1``.

Tests remove what they create. For other nodes, use ``DockerCli(trio, node=2)`` or ``ApiClient(node.docker_socket)``.
"""

import pytest

from support.cluster.playground_driver import Playground
from support.docker.clients import ApiClient, DockerCli


@pytest.fixture(scope="session")
def api(playground: Playground) -> ApiClient:
    """A plain HTTP client."""
    return ApiClient(playground.node.docker_socket)


@pytest.fixture(scope="session")
def docker(playground: Playground) -> DockerCli:
    """The newest docker command."""
    return DockerCli(playground)


@pytest.fixture(params=[pytest.param(28, marks=pytest.mark.long), 29], ids="docker-{}".format)
def each_docker(playground: Playground, request: pytest.FixtureRequest) -> DockerCli:
    """Runs a test with each supported docker command. The default run uses only the newest."""
    return DockerCli(playground, request.param)
