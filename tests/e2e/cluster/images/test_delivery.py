"""Nodes with separate image stores fetch images from each other, without a registry."""

import io
import os
import tarfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from support.cluster.node_registry import busybox_image, registry_on_first_node
from support.cluster.playground_driver import Playground, on_node, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.images.archives import oci_layout

EVERYWHERE = """
services:
  web:
    image: IMAGE
    command: [sleep, "1000000"]
    stop_signal: KILL
    deploy: {replicas: 3, placement: {max_replicas_per_node: 1}}
"""


@pytest.fixture(scope="module")
def separate_stores(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Playground]:
    """A manager and two workers with separate image stores. Only the manager has `test:1`."""
    playground = Playground(f"delivery-{os.getpid()}", unique_subnet(4), tmp_path_factory.mktemp("delivery"), workers=2)
    with running_playground(playground, "--own-images"):
        build_test_image(playground, Path(busybox))
        yield playground


def image_ids_by_node(separate_stores: Playground, name: str) -> dict[str, str]:
    """Returns an image's ID on each node that has it."""
    listed = separate_stores.orch("image", "ls", name, "--no-trunc", "--format", "{{.Node}} {{.ID}}").stdout
    return dict(line.split() for line in listed.splitlines())


@pytest.mark.long
def test_images_are_fetched_from_peers(separate_stores: Playground) -> None:
    """Three nodes run an image that was built on one of them, and no temporary files remain."""
    assert len(image_ids_by_node(separate_stores, "test:1")) == 1
    separate_stores.deploy("everywhere", EVERYWHERE.replace("IMAGE", "test:1"))
    found = image_ids_by_node(separate_stores, "test:1")
    assert len(found) == 3
    assert len(set(found.values())) == 1
    for layout in separate_stores.nodes:
        uploads = layout.state_dir / "uploads"
        assert not uploads.exists() or not list(uploads.iterdir())
    separate_stores.orch("stack", "rm", "everywhere")


@pytest.mark.needs("docker-registry")
@pytest.mark.long
def test_pulls_fall_back_to_peers(separate_stores: Playground, busybox: str) -> None:
    """Nodes that cannot reach the registry fetch the pinned image from a node that can."""
    with registry_on_first_node(separate_stores) as registry:
        on_node(separate_stores.node, lambda: registry.push("app", "1", busybox_image(busybox, "pulled")))
        name = f"{registry.host}/app:1"
        separate_stores.orch("image", "pull", name, "--node", separate_stores.node.hostname)
    separate_stores.deploy("pulled", EVERYWHERE.replace("IMAGE", name))
    found = image_ids_by_node(separate_stores, name.rpartition(":")[0])
    assert len(found) == 3
    assert len(set(found.values())) == 1
    separate_stores.orch("stack", "rm", "pulled")
    separate_stores.orch("image", "rm", "--force", next(iter(found.values())))


@pytest.mark.long
def test_an_image_is_delivered_to_all_nodes(separate_stores: Playground, tmp_path: Path) -> None:
    """Manual delivery is idempotent, and saving and loading an image preserves its ID."""
    separate_stores.orch("image", "tag", "test:1", "mine:1", "--node", separate_stores.nodes[0].hostname)
    delivered = separate_stores.orch("image", "push", "--to-cluster", "mine:1")
    assert delivered.stderr.count("mine:1 delivered to ") == 2
    again = separate_stores.orch("image", "push", "--to-cluster", "mine:1")
    assert "all 3 ready nodes already have the image" in again.stderr
    archive = tmp_path / "mine.tar"
    separate_stores.orch("image", "save", "mine:1", "-o", str(archive))
    separate_stores.orch("image", "rm", "--force", "mine:1", "test:1")
    assert image_ids_by_node(separate_stores, "mine:1") == {}
    assert (
        "mine:1"
        in separate_stores.orch("image", "load", str(archive), "--node", separate_stores.nodes[2].hostname).stdout
    )
    assert list(image_ids_by_node(separate_stores, "mine:1")) == [separate_stores.nodes[2].hostname]
    lost = separate_stores.orch("image", "push", "--to-cluster", "test:1", ok=False)
    assert "no ready node has it" in lost.stderr


@pytest.mark.long
def test_built_images_are_delivered(separate_stores: Playground, busybox: str) -> None:
    """A deploy delivers the image to every node before applying the stack. A rebuild replaces it."""
    context = separate_stores.folder / "built"
    context.mkdir()
    (context / "busybox").write_bytes(Path(busybox).read_bytes())
    text = EVERYWHERE.replace("image: IMAGE", f"image: built:1\n    build: {context}")
    ids = []
    for note in ("one", "two"):
        (context / "Dockerfile").write_text(
            f'FROM scratch\nCOPY --chmod=755 busybox /bin/sleep\nLABEL note={note}\nENTRYPOINT ["/bin/sleep"]\n'
        )
        text = text.replace("command: [sleep, ", "command: [")
        output = separate_stores.deploy("built", text)
        assert output.stderr.count("built:1 delivered to ") == 2, output.stderr
        found = image_ids_by_node(separate_stores, "built:1")
        assert len(found) == 3
        assert len(set(found.values())) == 1
        ids.append(next(iter(found.values())))
    assert ids[0] != ids[1]
    assert len(separate_stores.running("built_web")) == 3
    # The first image has lost its tag, but a rollback still needs it.
    assert "Freed: 0B" in separate_stores.orch("image", "prune").stdout
    assert (
        "Freed: 0B"
        in separate_stores.orch("image", "prune", "--all", "--node", separate_stores.nodes[1].hostname).stdout
    )
    assert "Freed: " in separate_stores.orch("system", "prune").stdout
    assert image_ids_by_node(separate_stores, "built:1") == found
    separate_stores.orch("stack", "rm", "built")
    gone = separate_stores.orch("image", "prune", "--all").stdout
    assert gone.count(f"Deleted: {ids[0]} ") == gone.count(f"Deleted: {ids[1]} ") == 3
    assert separate_stores.orch("image", "ls", "-q").stdout == ""


@pytest.mark.long
def test_a_plan_names_the_volumes_of_an_unbuilt_image(separate_stores: Playground, tmp_path: Path) -> None:
    """They come from its Dockerfile, from a base that the stack builds, and from one on a node. The deploy agrees."""
    (tmp_path / "Dockerfile").write_text("FROM scratch\nVOLUME /a\n")
    separate_stores.orch("build", "-t", "localhost:1/bottom", str(tmp_path))
    (tmp_path / "compose.yaml").write_text("""
name: unbuilt
services:
  app: {build: {dockerfile_inline: "FROM localhost:1/middle\\nVOLUME /c"}, command: [app], deploy: {replicas: 0}}
  middle:
    image: localhost:1/middle
    build: {dockerfile_inline: "FROM localhost:1/bottom\\nVOLUME /b"}
    command: [middle]
    deploy: {replicas: 0}
""")
    for command in ("plan", "deploy"):
        result = separate_stores.orch(command, "-c", str(tmp_path / "compose.yaml"), ok=False)
        assert "The data in /a, /b, /c is in an anonymous volume" in result.stdout, result.stderr


@pytest.mark.long
def test_an_image_is_built_on_the_new_base(separate_stores: Playground, tmp_path: Path, busybox: str) -> None:
    """A deploy rebuilds what builds on a new image, even with ``pull``, and does not store the builds' secret."""
    (tmp_path / "busybox").write_bytes(Path(busybox).read_bytes())
    (tmp_path / "Dockerfile").write_text("FROM scratch\nCOPY --chmod=755 busybox /bin/sleep\nCOPY note /\n")
    text = f"""
services:
  app:
    build: {{context: {tmp_path}, dockerfile_inline: FROM localhost:1/base, pull: true, secrets: [note]}}
    command: [/bin/sleep, "1000000"]
    stop_signal: KILL
  base: {{image: "localhost:1/base", build: {tmp_path}, pull_policy: build, deploy: {{replicas: 0}}}}
secrets: {{note: {{file: {tmp_path}/note}}}}
"""
    for note in ("one", "two"):
        (tmp_path / "note").write_text(note)
        separate_stores.deploy("layered", text)
        separate_stores.orch("cp", "layered_app:/note", str(tmp_path / "copy"))
        assert (tmp_path / "copy").read_text() == note
    (tmp_path / "note").write_text("three")
    separate_stores.orch("build", "-t", "localhost:1/base", str(tmp_path))
    separate_stores.deploy("layered", text.replace("pull_policy: build, ", ""))
    separate_stores.orch("cp", "layered_app:/note", str(tmp_path / "copy"))
    assert (tmp_path / "copy").read_text() == "three"
    assert separate_stores.orch("secret", "ls", "-q").stdout == ""
    (tmp_path / "note").unlink()
    separate_stores.deploy("layered", text, "--no-build")
    separate_stores.orch("stack", "rm", "layered")
    separate_stores.orch("image", "prune", "--all")


@pytest.mark.long
def test_the_image_tagged_last_is_deployed(separate_stores: Playground, tmp_path: Path, busybox: str) -> None:
    """The latest tag wins after metadata-only, cached and remote builds, and after tags, loads and deliveries."""
    build_test_image(replace(separate_stores, folder=tmp_path), Path(busybox))  # an earlier test prunes it
    separate_stores.orch("image", "push", "--to-cluster", "test:1")

    def build(value: str, node: str) -> str:
        (tmp_path / "Dockerfile").write_text(f"FROM test:1\nENV A={value}\n")
        separate_stores.orch("image", "build", "--node", node, "--tag", "same:1", str(tmp_path))
        return image_ids_by_node(separate_stores, "same:1")[node]

    def deployed(name: str = "same:1") -> str:
        separate_stores.deploy("same", EVERYWHERE.replace("IMAGE", name), "--detach")
        return separate_stores.services()["same_web"].spec.task.container.image_digest

    for value, node in (("1", "node-1"), ("2", "node-1"), ("1", "node-1"), ("3", "node-2")):
        saved = build(value, node)
        assert deployed() == saved
    separate_stores.orch("image", "save", "same:1", "-o", str(tmp_path / "saved.tar"))
    latest = build("4", "node-1")
    separate_stores.orch("image", "tag", "same:1", "same:2")
    assert deployed("same:2") == latest
    separate_stores.orch("image", "load", "--node", "node-3", str(tmp_path / "saved.tar"))
    assert deployed() == saved
    separate_stores.orch("stack", "rm", "same")
    chosen = build("5", "node-1")
    build("6", "node-2")
    separate_stores.orch("image", "push", "--to-cluster", "--node", "node-1", "same:1")
    assert set(image_ids_by_node(separate_stores, "same:1").values()) == {chosen}


@pytest.mark.long
def test_a_build_says_that_another_node_has_a_newer_base(separate_stores: Playground, tmp_path: Path) -> None:
    """It does so on the local socket and through a manager, and its advice ends the warning."""

    def build(dockerfile: str, *options: str) -> str:
        (tmp_path / "Dockerfile").write_text(dockerfile)
        return separate_stores.orch("build", *options, str(tmp_path), ok=False).stderr

    assert "build or load it on node-2" in build("FROM under:1\n", "--node", "node-2")
    build("FROM scratch\nENV A=1\n", "--tag", "under:1")
    assert "WARNING" not in build("FROM under:1\n")
    build("FROM scratch\nENV A=2\n", "--tag", "under:1", "--node", "node-3")
    advice = "push --to-cluster --node node-3 under:1"
    for options in ((), ("--node", "node-1")):
        assert advice in build("FROM under:1\n", *options)
    separate_stores.orch(*advice.split())
    assert "WARNING" not in build("FROM under:1\n")


@pytest.mark.long
def test_a_build_fetches_its_base_from_another_node(separate_stores: Playground, tmp_path: Path) -> None:
    """A team builds on an administrator's newest image, on a manager and on a worker, and gets advice that fits."""

    def build(dockerfile: str, *options: str, env: dict[str, str] | None = None, ok: bool = True) -> str:
        (tmp_path / "Dockerfile").write_text(dockerfile)
        return separate_stores.orch("build", *options, str(tmp_path), env=env, ok=ok).stderr

    with separate_stores.team("mill"):
        member = separate_stores.user("miller", "--team=mill")
        for value in ("first", "second"):
            build(f"FROM scratch\nCOPY Dockerfile /{value}\n", "--tag", "far:1", "--node", "node-3")
            dockerfile = f"FROM far:1\nCOPY --from=far:1 /{value} /copy\n"
            assert "WARNING" not in build(dockerfile, env=member)
            assert "WARNING" not in build(dockerfile, "--node", "node-2", env=member)
            assert "WARNING" not in build(dockerfile)
        assert list(image_ids_by_node(separate_stores, "far:1")) == ["node-3"]
        assert "ask an admin to load it on node-1" in build("FROM far:2\n", env=member, ok=False)
        build("FROM scratch\nENV A=1\n", "--tag", "far:1")
        warning = build("FROM far:1\n", "--node", "node-3", env=member)
        assert "this build on node-3" in warning
        assert "ask an admin to run: orch push --to-cluster --node node-1 far:1" in warning


@pytest.mark.long
def test_an_image_loaded_by_digest_gets_a_second_copy(
    separate_stores: Playground, tmp_path: Path, busybox: str
) -> None:
    """No registry has it. It reaches further nodes, and deploying again does not change its pin."""
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w", dereference=True) as files:
        files.add(busybox, "bin/sleep")
    archive = tmp_path / "offline.tar"
    archive.write_bytes(oci_layout([layer.getvalue()], "offline@", nested=True))
    name = separate_stores.orch("image", "load", "--node", "node-3", str(archive)).stdout.split()[-1]
    everywhere = EVERYWHERE.replace("IMAGE", name).replace("command: [sleep", "entrypoint: [/bin/sleep")
    separate_stores.deploy("offline", everywhere.replace("replicas: 3", "replicas: 0"))
    pin = separate_stores.services()["offline_web"].spec.task.container.image_digest
    listing = ("image", "ls", "--no-trunc", "--format", "{{.Node}} {{.ID}}")
    wait_for(lambda: separate_stores.orch(*listing).stdout.count(pin) == 2, "the second copy", 30)
    for _ in range(2):
        separate_stores.deploy("offline", everywhere)
        assert separate_stores.services()["offline_web"].spec.task.container.image_digest == pin
    separate_stores.orch("stack", "rm", "offline")
