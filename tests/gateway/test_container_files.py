"""A standalone container owns its writable layer, its anonymous volumes and its log until it is removed."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from cluster.playground_driver import Playground
from gateway.clients import DockerCli

pytestmark = pytest.mark.long
RUN = ("run", "-d", "--stop-timeout=0")
SLEEP = ("test:1", "sleep", "600")


@pytest.fixture(scope="module", autouse=True)
def remove_default_network(playground: Playground) -> Iterator[None]:
    yield
    playground.orch("network", "rm", "standalone", ok=False)


@pytest.mark.parametrize("options", [(), ("--storage-opt", "size=32m")], ids=["plain", "sized"])
def test_files_outlive_a_run(docker: DockerCli, options: tuple[str, ...]) -> None:
    """The layer, an anonymous volume and the log survive a restart and a kill."""
    script = "echo run | tee -a /conf /data/db; exec sleep 600"
    docker(*RUN, *options, "--name=keeps", "-v", "/data", "test:1", "sh", "-c", script)
    try:
        wait = ("exec", "keeps", "sh", "-c", "until [ $(wc -l </data/db) = $0 ]; do sleep 0.05; done")
        docker(*wait, "1")
        docker("restart", "keeps")
        docker(*wait, "2")
        docker("kill", "keeps")
        docker("start", "keeps")
        docker(*wait, "3")
        assert docker("exec", "keeps", "cat", "/conf").stdout == "run\n" * 3
        docker("stop", "keeps")
        assert docker("logs", "-f", "keeps").stdout == "run\n" * 3
    finally:
        docker("rm", "-fv", "keeps")
