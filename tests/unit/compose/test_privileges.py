"""Parsing and validation of privileges."""

from orch_model.access import privileges
from orch_proto.types_pb2 import DeviceMapping
from support.compose.loading import container, service, service_problems


def test_privileges_reach_the_spec() -> None:
    """Privileged mode, host networking and devices reach the spec and require the matching privileges."""
    assert privileges.required_by_container(container("privileged: true")) == ("privileged",)
    assert privileges.required_by_container(container("network_mode: host")) == ("host-network",)
    assert list(service("network_mode: host").task.networks) == []
    found = container("devices: ['/dev/sda:/dev/disk:r', {source: /dev/fuse}]")
    assert list(found.devices) == [
        DeviceMapping(host_path="/dev/sda", container_path="/dev/disk", permissions="r"),
        DeviceMapping(host_path="/dev/fuse", container_path="/dev/fuse", permissions="rwm"),
    ]
    assert privileges.required_by_container(found) == ("device:/dev/sda", "device:/dev/fuse")


def test_invalid_device_permissions_are_refused() -> None:
    """Permissions other than r, w and m are an error."""
    assert len(service_problems("devices: ['/dev/a:/dev/b:x']")) == 1


def test_user_namespace_settings() -> None:
    """All spellings mean the same, opting out is a privilege, and contradictions are errors."""
    for text in ("userns: true", "x-orch: {userns: true}", "userns_mode: auto"):
        assert container(text).namespaces.user == "private"
        assert len(service_problems(f"{text}\nprivileged: true")) == 1
    for text in ("userns: false", "userns_mode: host"):
        assert privileges.required_by_container(container(text)) == ("host-userns",)
    assert len(service_problems("userns: true\nuserns_mode: host")) == 1


def test_another_apparmor_profile_is_a_privilege() -> None:
    """Only the default profile needs no permission."""
    assert privileges.required_by_container(container("security_opt: [apparmor=unconfined]")) == ("apparmor",)
    assert privileges.required_by_container(container("security_opt: ['apparmor:mine']")) == ("apparmor",)
    assert privileges.required_by_container(container("security_opt: [apparmor=orch-default]")) == ()
