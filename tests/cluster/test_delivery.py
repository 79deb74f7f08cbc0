"""Nodes with separate image stores fetch images from each other, without a registry."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from cluster.node_registry import busybox_image, registry_on_first_node
from cluster.playground_driver import Playground, on_node, unique_subnet
from cluster.shared_playgrounds import build_test_image, running_playground
from unit.images.registries import DOCKER_REGISTRY

EVERYWHERE = """
services:
  web:
    image: IMAGE
    command: [sleep, "1000000"]
    stop_signal: KILL
    deploy: {replicas: 3, placement: {max_replicas_per_node: 1}}
"""


@pytest.fixture(scope="module")
def apart(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Playground]:
    """A manager and two workers with separate image stores. Only the manager has `test:1`."""
    made = Playground(f"delivery-{os.getpid()}", unique_subnet(4), tmp_path_factory.mktemp("delivery"), workers=2)
    with running_playground(made, "--own-images"):
        build_test_image(made, Path(busybox))
        yield made


def holders(apart: Playground, name: str) -> dict[str, str]:
    """Returns an image's ID on each node that has it."""
    listed = apart.orch("image", "ls", name, "--no-trunc", "--format", "{{.Node}} {{.ID}}").stdout
    return dict(line.split() for line in listed.splitlines())


def test_a_task_brings_its_image_from_a_node_that_has_it(apart: Playground) -> None:
    """Three nodes run an image that was built on one of them, and no temporary files remain."""
    assert len(holders(apart, "test:1")) == 1
    apart.deploy("everywhere", EVERYWHERE.replace("IMAGE", "test:1"))
    found = holders(apart, "test:1")
    assert len(found) == 3
    assert len(set(found.values())) == 1
    for place in apart.nodes:
        uploads = place.state_dir / "uploads"
        assert not uploads.exists() or not list(uploads.iterdir())
    apart.orch("stack", "rm", "everywhere")


@pytest.mark.skipif(DOCKER_REGISTRY is None, reason="needs docker-registry")
def test_what_a_registry_does_not_give_comes_from_a_node_that_has_it(apart: Playground, busybox: str) -> None:
    """Nodes that cannot reach the registry fetch the pinned image from a node that can."""
    with registry_on_first_node(apart) as registry:
        on_node(apart.node, lambda: registry.push("app", "1", busybox_image(busybox, "pulled")))
        name = f"{registry.host}/app:1"
        apart.orch("image", "pull", name, "--node", apart.node.hostname)
    apart.deploy("pulled", EVERYWHERE.replace("IMAGE", name))
    found = holders(apart, name.rpartition(":")[0])
    assert len(found) == 3
    assert len(set(found.values())) == 1
    apart.orch("stack", "rm", "pulled")
    apart.orch("image", "rm", "--force", next(iter(found.values())))


def test_an_image_is_delivered_to_all_nodes(apart: Playground, tmp_path: Path) -> None:
    """Manual delivery is idempotent, and saving and loading an image preserves its ID."""
    apart.orch("image", "tag", "test:1", "mine:1", "--node", apart.nodes[0].hostname)
    delivered = apart.orch("image", "push", "--to-cluster", "mine:1")
    assert delivered.stderr.count("mine:1 delivered to ") == 2
    again = apart.orch("image", "push", "--to-cluster", "mine:1")
    assert "all 3 ready nodes already have the image" in again.stderr
    archive = tmp_path / "mine.tar"
    apart.orch("image", "save", "mine:1", "-o", str(archive))
    apart.orch("image", "rm", "--force", "mine:1", "test:1")
    assert holders(apart, "mine:1") == {}
    assert "mine:1" in apart.orch("image", "load", str(archive), "--node", apart.nodes[2].hostname).stdout
    assert list(holders(apart, "mine:1")) == [apart.nodes[2].hostname]
    lost = apart.orch("image", "push", "--to-cluster", "test:1", ok=False)
    assert "no ready node has it" in lost.stderr


def test_what_a_stack_builds_is_delivered(apart: Playground, busybox: str) -> None:
    """`deploy --build` delivers the image to every node before applying the stack. A rebuild replaces it."""
    context = apart.folder / "built"
    context.mkdir()
    (context / "busybox").write_bytes(Path(busybox).read_bytes())
    text = EVERYWHERE.replace("image: IMAGE", f"image: built:1\n    build: {context}")
    ids = []
    for note in ("one", "two"):
        (context / "Dockerfile").write_text(
            f'FROM scratch\nCOPY --chmod=755 busybox /bin/sleep\nLABEL note={note}\nENTRYPOINT ["/bin/sleep"]\n'
        )
        text = text.replace("command: [sleep, ", "command: [")
        said = apart.deploy("built", text, "--build")
        assert said.stderr.count("built:1 delivered to ") == 2, said.stderr
        found = holders(apart, "built:1")
        assert len(found) == 3
        assert len(set(found.values())) == 1
        ids.append(next(iter(found.values())))
    assert ids[0] != ids[1]
    assert len(apart.running("built_web")) == 3
    # The first image has lost its tag, but a rollback still needs it.
    assert "Freed: 0B" in apart.orch("image", "prune").stdout
    assert "Freed: 0B" in apart.orch("image", "prune", "--all", "--node", apart.nodes[1].hostname).stdout
    assert "Freed: " in apart.orch("system", "prune").stdout
    assert holders(apart, "built:1") == found
    apart.orch("stack", "rm", "built")
    gone = apart.orch("image", "prune", "--all").stdout
    assert gone.count(f"Deleted: {ids[0]} ") == gone.count(f"Deleted: {ids[1]} ") == 3
    assert apart.orch("image", "ls", "-q").stdout == ""


@pytest.mark.long
def test_the_image_tagged_last_is_deployed(apart: Playground, tmp_path: Path, busybox: str) -> None:
    """The latest tag wins after metadata-only, cached and remote builds, and after tags, loads and deliveries."""
    build_test_image(replace(apart, folder=tmp_path), Path(busybox))  # an earlier test prunes it
    apart.orch("image", "push", "--to-cluster", "test:1")

    def build(value: str, node: str) -> str:
        (tmp_path / "Dockerfile").write_text(f"FROM test:1\nENV A={value}\n")
        apart.orch("image", "build", "--node", node, "--tag", "same:1", str(tmp_path))
        return holders(apart, "same:1")[node]

    def deployed(name: str = "same:1") -> str:
        apart.deploy("same", EVERYWHERE.replace("IMAGE", name), "--detach")
        return apart.services()["same_web"].spec.task.container.image_digest

    for value, node in (("1", "node-1"), ("2", "node-1"), ("1", "node-1"), ("3", "node-2")):
        saved = build(value, node)
        assert deployed() == saved
    apart.orch("image", "save", "same:1", "-o", str(tmp_path / "saved.tar"))
    latest = build("4", "node-1")
    apart.orch("image", "tag", "same:1", "same:2")
    assert deployed("same:2") == latest
    apart.orch("image", "load", "--node", "node-3", str(tmp_path / "saved.tar"))
    assert deployed() == saved
    apart.orch("stack", "rm", "same")
    chosen = build("5", "node-1")
    build("6", "node-2")
    apart.orch("image", "push", "--to-cluster", "--node", "node-1", "same:1")
    assert set(holders(apart, "same:1").values()) == {chosen}
