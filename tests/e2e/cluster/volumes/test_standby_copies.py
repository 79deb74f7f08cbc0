"""A volume's standby follows its data on real pools, and is replaced when its node leaves."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.cluster.node_registry import busybox_image, registry_on_first_node
from support.cluster.playground_driver import Playground, on_node, wait_for
from support.cluster.standbys import snapshots_on, standby_of, standby_playground, wait_for_standby
from support.images.registries import USER

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]
STACK = """
services:
  db:
    image: test:1
    init: true
    volumes: ["data:/data", "wal:/wal"]
volumes:
  data: {x-orch: {standby: 2s}}
  wal: {x-orch: {standby: 1h}}
"""
BLOG = """
services:
  app: {image: "%s", init: true, volumes: ["data:/data"], deploy: {placement: {constraints: [%s]}}}
volumes:
  data: {x-orch: {standby: 2s}}
"""


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Playground]:
    folder = tmp_path_factory.mktemp("standby")
    with standby_playground(folder, busybox, "--own-images", IMAGE_COPIES_CHECK_MS=2000) as playground:
        playground.deploy("shop", STACK)
        yield playground


def home(shop: Playground) -> str:
    return shop.orch("ps", "shop_db", "--format", "{{.Node}}").stdout.split()[0]


def data(shop: Playground, volume: str = "shop_data") -> Path:
    return shop.node_layout(home(shop)).state_dir / "volumes" / volume / "_data"


def on_standby(shop: Playground, name: str, volume: str = "shop_data") -> bytes:
    node = wait_for_standby(shop, volume)

    def read() -> bytes:
        try:
            return (snapshots_on(shop, node, volume)[-1] / name).read_bytes()
        except FileNotFoundError:  # a later one has replaced it
            return b""

    return wait_for(read, f"{name} on {node}")


def test_the_standby_follows(shop: Playground) -> None:
    """The group has the shortest period of its volumes, old snapshots go, and only the first copy is an event."""
    for _ in range(2):
        content = os.urandom(1 << 20)
        (data(shop, "shop_wal") / "file").write_bytes(content)
        assert on_standby(shop, "file", "shop_wal") == content
    node = wait_for_standby(shop, "shop_data")
    for each in (node, home(shop)):
        wait_for(lambda each=each: len(snapshots_on(shop, each, "shop_data")) == 1, "one snapshot")  # type: ignore[misc]
    assert shop.orch("events", "--since", "10m", "--until", "0s").stdout.count("standby") == 2


def test_a_nested_subvolume_is_reported(shop: Playground) -> None:
    """The status says why no snapshot is taken, and its advice works."""
    nested = data(shop) / "nested"
    shop.run_on(1, "btrfs", "subvolume", "create", str(nested))
    wait_for(lambda: "contains the btrfs subvolume 'nested'" in shop.orch("status", ok=False).stdout, "the status")
    nested.rmdir()
    wait_for_standby(shop, "shop_data")


def test_a_drained_standby_is_replaced(shop: Playground) -> None:
    """The third node takes over, and the drained one gets its space back."""
    (data(shop) / "file").write_bytes(b"kept")
    old = wait_for_standby(shop, "shop_data")
    shop.orch("node", "drain", old)
    wait_for(lambda: standby_of(shop, "shop_data")[0] != old, "another standby", 60)
    assert on_standby(shop, "file") == b"kept"
    wait_for(lambda: not snapshots_on(shop, old, "shop_data"), "the old snapshots to go")
    shop.orch("node", "update", "--availability", "active", old)


def test_the_way_back(shop: Playground) -> None:
    """After a move, the snapshots flow in the other direction."""
    old = home(shop)
    shop.orch("volume", "move", "--yes", "shop_data", wait_for_standby(shop, "shop_data"))
    (data(shop) / "file").write_bytes(b"moved")
    assert on_standby(shop, "file") == b"moved"
    assert standby_of(shop, "shop_data")[0] == old
    assert "was refused" not in shop.log_tail(1000)


def test_the_standby_has_the_images(shop: Playground, busybox: str) -> None:
    """It pulls that of the rollback with the login, and keeps it in a prune. Only node-1 reaches the registry."""
    with registry_on_first_node(shop, requires_login=True) as registry:
        on_node(shop.node, lambda: registry.push("app", "1", busybox_image(busybox, "standby")))
        shop.orch("login", registry.host, "-u", USER[0], "--password-stdin", stdin=USER[1])
        shop.deploy("blog", BLOG % (f"{registry.host}/app:1", "node.hostname == node-1"))
        shop.deploy("blog", BLOG % ("test:1", "node.hostname != node-3"))
        shop.orch("volume", "move", "blog_data", "node-2")

        def pulled() -> list[str]:
            listed = shop.orch("image", "ls", "--node", "node-1", "--no-trunc", "--format", "{{.Repository}} {{.ID}}")
            return [line.split()[1] for line in listed.stdout.splitlines() if "/app" in line]

        shop.orch("image", "rm", "--force", "--node", "node-1", pulled()[0])
        wait_for(pulled, "the image of the rollback", 60)
    shop.orch("image", "prune", "--all", "--force")
    assert pulled()


def test_removal(shop: Playground) -> None:
    """No snapshot outlives its volume."""
    shop.orch("stack", "rm", "--volumes", "--yes", "shop")
    for node in shop.nodes:
        wait_for(lambda node=node: not snapshots_on(shop, node.number, "shop_data"), "the snapshots to go")  # type: ignore[misc]
