"""Nodes recover from a power loss that drops unsynced data, and from damaged state files."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.guarantee("no acknowledged write is lost")]
STACK = """
services:
  db:
    image: test:1
    command: [sleep, "100000"]
    volumes: ["data:/bin"]
    stop_grace_period: 0s
    deploy: {placement: {constraints: [node.hostname == node-2]}}
volumes: {data: {}}
"""


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Playground]:
    """A manager, and a worker whose task runs its program from a volume that was populated from the image."""
    playground = Playground(f"power-{os.getpid()}", unique_subnet(7), tmp_path_factory.mktemp("power"), workers=1)
    with running_playground(playground, "--own-images"):
        build_test_image(playground, Path(busybox))
        playground.deploy("pv", STACK)
        yield playground


def _wait_for_replacement(pair: Playground, old_id: str) -> None:
    wait_for(lambda: [task for task in pair.running("pv_db") if task.id != old_id], "a new running task", 90)


def test_new_state_survives_a_power_loss_of_all_nodes(pair: Playground) -> None:
    """A cluster, an image and a volume that were created just before the power loss are intact."""
    (old,) = pair.wait_running("pv_db", 1)
    pair.power_off(2)
    pair.power_off(1)
    volume = pair.node_layout(2).state_dir / "volumes/pv_data"
    assert (volume / "volume.json").stat().st_size
    assert (volume / "_data/busybox").stat().st_size
    assert not (volume / "populating").exists()
    pair.start()
    _wait_for_replacement(pair, old.id)


def test_damaged_volume_and_image_are_repaired(pair: Playground) -> None:
    """A node with empty volume and image metadata says so, fetches the image again and runs its task."""
    (old,) = pair.wait_running("pv_db", 1)
    state = pair.node_layout(2).state_dir
    (state / "volumes/pv_data/volume.json").write_bytes(b"")
    assert "volume.json is damaged" in pair.orch("volume", "ls").stderr
    pair.power_off(2)
    for pattern in ("volumes/*/volume.json", "images/images.json", "images/layers/*/layer.json", "images/blobs/*/*"):
        for path in state.glob(pattern):
            path.write_bytes(b"")
    pair.start(2)
    _wait_for_replacement(pair, old.id)
    assert not pair.orch("volume", "ls").stderr


@pytest.mark.parametrize("name", ["node.json", "certificates/node.key"])
def test_damaged_membership_is_reported_and_the_advice_works(pair: Playground, name: str) -> None:
    """The daemon stays up, names the damage, and can leave and join again."""
    pair.power_off(2)
    (pair.node_layout(2).state_dir / name).write_bytes(b"\xff")
    pair.start(2)
    assert "leave --force" in pair.run_on(2, "orch", "node", "info").stdout
    pair.run_on(2, "orch", "cluster", "leave", "--force")
    pair.orch("node", "rm", "--force", "node-2")
    token = pair.orch("cluster", "token", "-q", "worker").stdout.strip()
    pair.run_on(2, "orch", "cluster", "join", "--token", token, str(pair.node.address))
