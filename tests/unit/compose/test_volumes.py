"""Volume drivers, bound directories and subpaths."""

import pytest

from orch_proto.types_pb2 import MOUNT_TYPE_BIND, MOUNT_TYPE_VOLUME
from support.compose.loading import load, problems

SERVICE = "services: {{web: {{image: x, volumes: [{use}]}}}}\nvolumes: {{data: {volume}}}\n"


def test_a_volume_bound_to_a_directory() -> None:
    """Docker's bind options produce a bind mount, so the node's bind policy applies."""
    volume = "{driver_opts: {type: none, o: 'bind,ro', device: /srv/data/}}"
    spec = load(SERVICE.format(use="'data:/d'", volume=volume)).spec
    mount = spec.services[0].task.container.mounts[0]
    assert (mount.type, mount.source, mount.target, mount.read_only) == (MOUNT_TYPE_BIND, "/srv/data", "/d", True)
    assert not spec.volumes


def test_volume_subpath() -> None:
    """A subpath reaches the mount."""
    use = "{type: volume, source: data, target: /d, volume: {subpath: a/b}}"
    mount = load(SERVICE.format(use=use, volume="")).spec.services[0].task.container.mounts[0]
    assert (mount.type, mount.volume.subpath) == (MOUNT_TYPE_VOLUME, "a/b")


def test_driver_options_reach_the_mount() -> None:
    """The node learns the file system from the mount, and other stacks learn it from the volume."""
    options = {"type": "nfs", "o": "addr=files,rw", "device": ":/export"}
    spec = load(SERVICE.format(use="'data:/d'", volume={"driver_opts": options})).spec
    assert spec.services[0].task.container.mounts[0].volume.driver.options == options
    assert spec.volumes[0].driver_options == options


def test_a_plugin_driver_is_accepted_with_a_warning() -> None:
    """Swarm accepts any driver name, and leaves the tasks pending."""
    loaded = load(SERVICE.format(use="'data:/d'", volume="{driver: cloudplug}"))
    assert loaded.spec.services[0].task.container.mounts[0].volume.driver.name == "cloudplug"
    assert "will stay pending" in str(loaded.warnings)


def test_a_service_can_opt_out_of_volume_affinity() -> None:
    """`x-orch.volume: any` is a matter of placement, so changing it restarts no task."""
    spec = load("services: {web: {image: x, x-orch: {volume: any}}}").spec
    assert spec.services[0].task.placement.ignore_volume_location


@pytest.mark.parametrize(
    ("use", "volume", "message"),
    [
        ("{type: image, target: /d}", "", "source is missing"),
        ("'data:/d'", "{external: true, driver_opts: {o: bind, device: /x}}", "together with external"),
        ("{type: volume, source: data, target: /d, volume: {subpath: ../x}}", "", "not a path within the volume"),
    ],
)
def test_invalid_mounts_are_rejected(use: str, volume: str, message: str) -> None:
    """Incomplete mounts and paths that escape the volume are rejected with a hint."""
    found = problems(SERVICE.format(use=use, volume=volume))
    assert len(found) == 1, found
    assert message in found[0]


def test_an_anonymous_volume_has_no_subpath() -> None:
    """It is refused as in Docker, and not dropped."""
    (problem,) = problems(SERVICE.format(use="{type: volume, target: /d, volume: {subpath: a}}", volume="{}"))
    assert "subpath: an anonymous volume starts empty" in problem
