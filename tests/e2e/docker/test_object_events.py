"""The events of a node's images, volumes and networks."""

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from orch import LocalSockets, Principal, UserRole
from support.cluster.node_registry import registry_on_first_node
from support.cluster.playground_driver import Playground, wait_for
from support.docker.clients import ApiClient, DockerCli, past
from support.images.archives import entry, tar

pytestmark = pytest.mark.long


@pytest.mark.needs("docker-registry")
def test_image_events(playground: Playground, docker: DockerCli, api: ApiClient, tmp_path: Path) -> None:
    """Each has Docker's shape, whichever command caused it."""
    since, archive = time.time(), str(tmp_path / "saved.tar")
    (tmp_path / "Dockerfile").write_text("FROM test:1\nLABEL seen=1\n")
    image = playground.orch("build", "-q", "-t", "seen:1", str(tmp_path)).stdout.strip()
    with registry_on_first_node(playground, requires_login=False) as registry:
        remote = f"{registry.host}/seen"
        docker("tag", "seen:1", remote)
        docker("push", remote)
        docker("pull", remote)
    docker("save", "-o", archive, "seen:1")
    playground.orch("image", "load", "-i", archive)
    docker("rmi", "-f", image)
    imported = api.request("POST", "/images/create", tar(entry("a")), fromSrc="-").json()["status"]
    docker("image", "prune", "-f")
    events = past(api, since, type=["image"])
    assert [(each["status"], each["id"], each["Actor"]["Attributes"]["name"]) for each in events[:11]] == [
        ("tag", image, "seen:1"),
        ("tag", image, f"{remote}:latest"),
        *((action, f"{remote}:latest", remote) for action in ("push", "pull")),
        *((action, image, image) for action in ("save", "load", "untag", "untag", "untag", "delete")),
        ("import", imported, imported),
    ]
    assert (events[-1]["Action"], list(events[-1]["Actor"]["Attributes"])) == ("prune", ["reclaimed"])
    assert {each["scope"] for each in events} == {"local"}
    assert [each["Action"] for each in past(api, since, image=[remote], label=["seen=1"])] == ["tag", "push", "pull"]


@pytest.fixture
def team(playground: Playground) -> Iterator[None]:
    with playground.team("seer"):
        yield


@pytest.mark.usefixtures("team")
def test_volume_and_network_events(docker: DockerCli, api: ApiClient) -> None:
    """They surround the container's in Docker's order, and a team sees only its own."""
    since = time.time()
    docker("network", "create", "bank_a")
    docker("network", "create", "bank_b")
    docker("volume", "create", "seer_seen")
    options = ["--name", "bank_c", "--network", "bank_a", "-v", "bank_v:/v:ro", "--stop-timeout", "0"]
    container = docker("create", *options, "test:1").stdout.strip()
    assert [each["Action"] for each in past(api, since, container=["bank_c"])] == ["create"]
    docker("start", "bank_c")
    docker("network", "connect", "bank_b", "bank_c")
    docker("network", "disconnect", "bank_a", "bank_c")
    docker("rm", "-f", "bank_c")
    wait_for(lambda: past(api, since, event=["destroy"]), "the removal")
    docker("volume", "rm", "bank_v", "seer_seen")
    docker("network", "rm", "bank_a", "bank_b")
    used = {"container": container, "driver": "local"}
    assert [(each["Action"], each["Actor"]["Attributes"]) for each in past(api, since, volume=["bank_v"])] == [
        ("create", {"driver": "local"}),
        ("mount", used | {"destination": "/v", "propagation": "", "read/write": "false"}),
        ("unmount", used),
        ("destroy", {"driver": "local"}),
    ]
    events = past(api, since, event=["connect", "start", "disconnect", "die"])
    told = [f"{each['Action']} {each['Actor']['Attributes']['name'].removeprefix('bank_')}" for each in events]
    assert told == ["connect a", "start c", "connect b", "disconnect a", "disconnect b", "die c"]

    async def seen_by_seer() -> list[tuple[str, str]]:
        daemon = LocalSockets(api.path.parent).daemon(Principal("lim", UserRole.READ, "seer"))
        stream = daemon.container_events(since_unix_ns=int(since * 1e9), follow=False)
        return [(event.action, event.id) async for event in stream]

    assert asyncio.run(seen_by_seer()) == [("create", "seer_seen"), ("destroy", "seer_seen")]
