"""Mount targets, users and programs that an image or a stack file chooses do not reach the host.

The tests use decoy files or read mount flags, so that a failure does not damage the machine.
"""

import os
from contextlib import suppress
from pathlib import Path

import pytest

from orch_kernel import KernelError
from orch_runtime.config import ContainerConfig, Mount
from orch_runtime.errors import RuntimeFailure
from orch_runtime.plan import Plan
from support.runtime.client import RuntimeClient
from support.runtime.runtime_node import RuntimeNode, setting


def _with_mount(node: RuntimeNode, kind: str, source: str, target: str) -> Plan:
    mount = Mount(target, kind, source)
    return node.plan(["sleep", "60"], change=lambda config: config.mounts.append(mount))


def _is_writable(path: str) -> bool:
    return not os.statvfs(path).f_flag & os.ST_RDONLY


@pytest.mark.parametrize("link", ["/proc/self/root", "/proc/1/task/1/root"])
def test_tmpfs_target_creates_no_host_directory(
    node: RuntimeNode, client: RuntimeClient, tmp_path: Path, link: str
) -> None:
    """A target behind a link in /proc is not created on the host (like CVE-2024-45310)."""
    plan = _with_mount(node, "tmpfs", "tmpfs", f"{link}{tmp_path}/decoy")
    with suppress(RuntimeFailure, KernelError):
        client.run(plan)
        client.delete(plan["id"], force=True)
    assert not (tmp_path / "decoy").exists()


@pytest.mark.parametrize("kind", ["bind", "tmpfs"])
def test_mount_on_proc_sys_keeps_proc_read_only(
    node: RuntimeNode, client: RuntimeClient, tmp_path: Path, kind: str
) -> None:
    """`VOLUME /proc/sys` in an image does not lift the protection of /proc (like CVE-2019-16884)."""
    plan = _with_mount(node, kind, str(tmp_path), "/proc/sys")
    pid = client.run(plan).pid
    try:
        assert not _is_writable(f"/proc/{pid}/root/proc/meminfo")
    finally:
        client.delete(plan["id"], force=True)


def test_checksum_collision_does_not_share_prepared_mounts(node: RuntimeNode) -> None:
    """A task cannot claim the process that was prepared for another one, which may have a writable /proc/sys."""
    same_crc32 = ("plumless", "buckeroo")
    first, second = (_with_mount(node, "tmpfs", source, "/dev/shm") for source in same_crc32)
    assert first["stage_key"] != second["stage_key"]


def test_exec_has_the_containers_oom_score(node: RuntimeNode, client: RuntimeClient) -> None:
    """Commands and health checks do not inherit the daemon's protection from the out-of-memory killer."""
    plan = node.plan(["sleep", "60"], change=setting(oom_score_adj=321))
    client.run(plan)
    try:
        assert client.exec(plan["id"], ["cat", "/proc/self/oom_score_adj"]).output == "321\n"
    finally:
        client.delete(plan["id"], force=True)


def test_init_and_exec_leak_nothing(node: RuntimeNode, client: RuntimeClient) -> None:
    """The interpreter is read-only (CVE-2019-5736), and exec has no inheritable capability (CVE-2022-29162)."""
    plan = node.plan(["sleep", "60"], init=True)
    pid = client.run(plan).pid
    try:
        assert not _is_writable(f"/proc/{pid}/exe")
        assert client.exec(plan["id"], ["readlink", "/proc/1/exe"]).exit_code
        assert client.exec(plan["id"], ["grep", "CapInh", "/proc/self/status"]).output.split()[1] == "0" * 16
    finally:
        client.delete(plan["id"], force=True)


@pytest.mark.parametrize("user", ["4294967295", "4294967296", "1000:4294967296"])
def test_oversized_id_does_not_become_root(node: RuntimeNode, client: RuntimeClient, user: str) -> None:
    """An ID that does not fit into 32 bits fails the start (CVE-2024-40635)."""
    plan = node.plan(["id"], user=user)
    with pytest.raises((RuntimeFailure, KernelError)):
        client.run(plan)
    with suppress(RuntimeFailure, KernelError):
        client.delete(plan["id"], force=True)


@pytest.mark.parametrize("name", ["kernel.core_pattern", "net./../kernel/core_pattern", "kernel.sem+vm.swappiness"])
def test_global_sysctls_are_refused(node: RuntimeNode, name: str) -> None:
    """A global setting cannot hide behind the name of a namespaced one."""

    def change(config: ContainerConfig) -> None:
        config.sysctls = {name: "1"}

    with pytest.raises((RuntimeFailure, KernelError), match="namespace"):
        node.plan(["true"], change=change)


def test_subpath_link_stays_in_its_volume(node: RuntimeNode, client: RuntimeClient, tmp_path: Path) -> None:
    """A subpath that a task has replaced with a link does not mount a host directory (CVE-2017-1002101)."""
    volume = tmp_path / "volume"
    Path(f"{volume}{tmp_path}/inside").mkdir(parents=True)
    (volume / "link").symlink_to(tmp_path)
    mount = Mount("/m", "bind", str(volume), subpath="link")
    plan = node.plan(["ls", "/m"], change=lambda config: config.mounts.append(mount))
    assert node.run_to_completion(client, plan)[1] == "inside\n"
