"""User namespaces and AppArmor profiles in the supervisor."""

from pathlib import Path

import pytest

from orch_agent.id_ranges import IdShift
from orch_agent.task.setup.userns import add_namespace
from orch_runtime.config import ContainerConfig, Mount
from orch_runtime.config.devices import DeviceNode
from orch_runtime.errors import NoUserNamespace, StartFailed
from orch_runtime.plan import Plan
from support.runtime.client import RuntimeClient
from support.runtime.runtime_node import RuntimeNode, setting


def plan(node: RuntimeNode, script: str, source: Path, *options: str, user: str | None = None) -> Plan:
    """A container with a user namespace, and with `source` at /mnt."""

    def change(config: ContainerConfig) -> None:
        add_namespace(config, IdShift.for_name("task"))
        config.mounts.append(Mount("/mnt", "bind", str(source), options))

    return node.plan(["sh", "-c", script], change=change, user=user)


def test_root_is_mapped_and_has_its_devices(node: RuntimeNode, client: RuntimeClient) -> None:
    """Root maps to the configured host user. It gets its host name, devices and their owners, but cannot call mknod."""

    def change(config: ContainerConfig) -> None:
        config.user_namespace = {"first": 100000, "size": 65536}
        config.devices = [DeviceNode("/dev/own", "c", 1, 5, uid=7, gid=8)]

    script = """
    cat /proc/self/uid_map; id -u; hostname; stat -c %u:%g:%t:%T /dev/own
    echo x > /dev/null && echo written; mknod /dev/y c 1 3 2>/dev/null || echo denied
    """
    _, output = node.run_to_completion(client, node.plan(["sh", "-c", script], change=change))
    assert output.split() == ["0", "100000", "65536", "0", "box", "7:8:1:5", "written", "denied"]


def test_root_owns_only_idmapped_mounts(node: RuntimeNode, client: RuntimeClient, tmp_path: Path) -> None:
    """A leaked directory owned by the host's root is inaccessible. An idmapped mount preserves IDs on disk."""
    script = "touch /mnt/file && chown 7:8 /mnt/file"
    assert "Permission denied" in node.run_to_completion(client, plan(node, script, tmp_path))[1]
    assert node.run_to_completion(client, plan(node, script, tmp_path, "ridmap"))[1] == ""
    status = (tmp_path / "file").stat()
    assert (status.st_uid, status.st_gid) == (7, 8)


def test_what_cannot_be_mapped_is_explained(node: RuntimeNode, client: RuntimeClient, tmp_path: Path) -> None:
    """The start fails for a file system without idmapped mounts, and for a user outside the range."""
    with pytest.raises(NoUserNamespace, match="no idmapped mounts for the file system of the mount at /mnt"):
        node.run_to_completion(client, plan(node, "true", Path("/proc/tty"), "ro", "ridmap"))
    with pytest.raises(StartFailed, match="id 70000 is outside the user namespace") as refusal:
        node.run_to_completion(client, plan(node, "true", tmp_path, user="70000"))
    assert not isinstance(refusal.value, NoUserNamespace), "choosing a user must not cause a fallback"


def test_a_missing_apparmor_profile_fails_the_start(node: RuntimeNode, client: RuntimeClient) -> None:
    """A container never runs without the profile that it names."""
    confined = node.plan(["true"], change=setting(apparmor_profile="orch-missing"))
    with pytest.raises(StartFailed, match="cannot apply the AppArmor profile orch-missing"):
        node.run_to_completion(client, confined)
