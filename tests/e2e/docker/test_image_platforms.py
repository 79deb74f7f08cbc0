"""Through every entry point, a service knows the platforms of its image in a real registry."""

import json
from collections.abc import Iterator

import pytest

from support.cluster.node_registry import busybox_image, registry_on_first_node
from support.cluster.playground_driver import Playground, on_node, wait_for
from support.docker.clients import DockerCli
from support.images.archives import ARCHITECTURE, OCI_INDEX
from support.images.registries import index

pytestmark = pytest.mark.needs("docker-registry")
REASON = f"image is for linux/riscv64, not for linux/{ARCHITECTURE}"


@pytest.fixture
def repository(playground: Playground, busybox: str) -> Iterator[str]:
    """A repository with the tags `foreign`, for riscv64, and `both`, which is for this machine too."""
    content = busybox_image(busybox, "platforms")
    with registry_on_first_node(playground) as registry:

        def publish() -> None:
            registry.push("app", "own", content)
            foreign = index(content).replace(ARCHITECTURE.encode(), b"riscv64")
            registry.push_manifest("app", "foreign", foreign, OCI_INDEX)
            both = json.loads(index(content))
            both["manifests"] += json.loads(foreign)["manifests"]
            registry.push_manifest("app", "both", json.dumps(both).encode(), OCI_INDEX)

        on_node(playground.node, publish)
        yield f"{registry.host}/app"


@pytest.mark.slow
def test_a_task_waits_for_a_node_of_its_platform(playground: Playground, docker: DockerCli, repository: str) -> None:
    """The plan, `orch ps` and the status name it. A digest from Docker's client is looked up too."""
    file = playground.file(f"services: {{web: {{image: '{repository}:foreign'}}}}")
    try:
        assert REASON in playground.orch("plan", "--stack", "foreign", file, ok=False).stdout
        playground.orch("deploy", "--detach", "--stack", "foreign", file)
        docker("service", "create", "--detach", "--name", "foreign-docker", f"{repository}:foreign")
        for name in ("foreign_web", "foreign-docker"):
            wait_for(lambda name=name: REASON in playground.orch("ps", "--no-trunc", name).stdout, "the reason")  # type: ignore[misc]
            assert [task.node_id for task in playground.tasks(name)] == [""]
        wait_for(lambda: REASON in playground.orch("status", ok=False).stdout, "the problem", 60)
    finally:
        playground.orch("stack", "rm", "foreign", ok=False)
        playground.orch("service", "rm", "foreign-docker", ok=False)


@pytest.mark.long
def test_a_pulled_image_keeps_its_other_platforms(playground: Playground, repository: str) -> None:
    """The node has only its own, and the tag is not looked up in the registry."""
    playground.orch("pull", f"{repository}:both")
    try:
        playground.orch("service", "create", "--name", "pulled", "--stop-signal", "KILL", f"{repository}:both")
        platforms = playground.services()["pulled"].spec.task.image_platforms
        assert [each.architecture for each in platforms] == [ARCHITECTURE, "riscv64"]
    finally:
        playground.orch("service", "rm", "pulled", ok=False)
        playground.orch("image", "rm", "--force", f"{repository}:both")
