"""Privileges in stack files: read as they are meant, or told where they are wrong."""

from __future__ import annotations

from orch_proto import privileges
from orch_proto.types_pb2 import DeviceMapping
from unit.compose.loading import container, service, service_problems


def test_privileges_are_carried() -> None:
    """Privileged, the node's network and devices reach the specification, and ask for what they say."""
    assert privileges.wanted(container("privileged: true")) == ("privileged",)
    assert privileges.wanted(container("network_mode: host")) == ("host-network",)
    assert list(service("network_mode: host").task.networks) == []
    found = container("devices: ['/dev/sda:/dev/disk:r', {source: /dev/fuse}]")
    assert list(found.devices) == [
        DeviceMapping(host_path="/dev/sda", container_path="/dev/disk", permissions="r"),
        DeviceMapping(host_path="/dev/fuse", container_path="/dev/fuse", permissions="rwm"),
    ]
    assert privileges.wanted(found) == ("device:/dev/sda", "device:/dev/fuse")


def test_invalid_device_permissions_are_refused() -> None:
    """Permissions other than r, w and m are an error."""
    assert len(service_problems("devices: ['/dev/a:/dev/b:x']")) == 1
