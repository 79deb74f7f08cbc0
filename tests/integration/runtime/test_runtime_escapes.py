"""Known container escapes, attempted against the supervisor. The CVE numbers refer to other runtimes."""

import os
import subprocess
import sys
import sysconfig
from contextlib import suppress
from pathlib import Path

import pytest

import orch_runtime
from orch_runtime.config import ContainerConfig, Mount
from orch_runtime.errors import StartFailed
from support.runtime.client import RuntimeClient
from support.runtime.runtime_node import RuntimeNode, setting

_REMOUNT_WRITABLE = """
import ctypes, errno, os, struct, sys
from orch_kernel import calls, mounts, process
exe = os.open(sys.argv[1], os.O_PATH)
process.unshare(process.CLONE_NEWUSER | process.CLONE_NEWNS)
clear_readonly = struct.pack("=4Q", 0, mounts.MOUNT_ATTR_RDONLY, 0, 0)
libc = ctypes.CDLL(None, use_errno=True)
libc.syscall(calls.SYS_MOUNT_SETATTR, exe, b"", mounts.AT_EMPTY_PATH, clear_readonly, ctypes.c_size_t(32))
print(errno.errorcode.get(ctypes.get_errno()))
"""
_SWAP_A_AND_B = """
import ctypes, time
AT_FDCWD, RENAME_EXCHANGE = -100, 2
rename, deadline = ctypes.CDLL(None).renameat2, time.monotonic() + 120
print(rename(AT_FDCWD, b"a", AT_FDCWD, b"b", RENAME_EXCHANGE), flush=True)
while time.monotonic() < deadline:
    rename(AT_FDCWD, b"a", AT_FDCWD, b"b", RENAME_EXCHANGE)
"""


def test_the_interpreter_cannot_be_written(node: RuntimeNode, client: RuntimeClient) -> None:
    """The interpreter's mount behind /proc/PID/exe is read-only and cannot be remounted (CVE-2019-5736)."""
    plan = node.plan(["true"])
    exe = f"/proc/{client.create(plan).pid}/exe"
    try:
        assert os.statvfs(exe).f_flag & os.ST_RDONLY
        refusal = subprocess.check_output([sys.executable, "-c", _REMOUNT_WRITABLE, exe], text=True)
        assert refusal.strip() in ("EINVAL", "EPERM")
    finally:
        client.delete(plan["id"])


def test_no_module_is_loaded_from_an_image(node: RuntimeNode, client: RuntimeClient, tmp_path: Path) -> None:
    """Modules that an image places on the host's Python path are never executed."""
    names = ["linecache", "traceback", "signal", "socket", "json/__init__", "encodings/idna", "encodings/latin_1"]
    places = [Path(sysconfig.get_path("stdlib")) / f"{name}.py" for name in names]
    for place in (*places, *Path(orch_runtime.__file__).parent.rglob("*.py")):
        inside = tmp_path / place.relative_to("/")
        inside.parent.mkdir(parents=True, exist_ok=True)
        inside.write_text("open('/pwned', 'w').close()\n")
    lower = [str(tmp_path)]
    with pytest.raises(StartFailed, match="not found"):
        client.run(node.plan(["missing"], lower=lower))
    plan = node.plan(["sleep", "60"], lower=lower, init=True, change=setting(terminal=[0, 0]))
    client.run(plan)
    try:
        assert client.exec(plan["id"], ["missing"]).exit_code == 127
        assert client.exec(plan["id"], ["echo", "ran"]).output == "ran\n"
    finally:
        client.delete(plan["id"], force=True)
    assert list(node.directory.glob("layers/*/upper/pwned")) == []


def test_exec_cannot_start_in_a_descriptor(node: RuntimeNode, client: RuntimeClient) -> None:
    """A command's working directory cannot be a link in /proc, which may lead to the host (CVE-2024-21626)."""
    plan = node.plan(["sleep", "60"])
    client.run(plan)
    try:
        for number in range(3, 12):
            assert client.exec(plan["id"], ["true"], cwd=f"/proc/self/fd/{number}").exit_code == 126
        assert "outside of the container's root" in client.exec(plan["id"], ["true"], cwd="/proc/self/root").output
    finally:
        client.delete(plan["id"], force=True)


def test_host_descriptors_do_not_leak(own_node: RuntimeNode, tmp_path: Path) -> None:
    """Neither a container nor a command in it inherits a descriptor from the process that starts the keeper."""
    secret = tmp_path / "secret"
    secret.write_text("secret\n")
    own_node.kill_keeper(with_supervisor=True)
    own_node.start(launch_prefix=["sh", "-c", 'exec "$@" 3<"$0" 9<"$0"', str(secret)])
    plan = own_node.plan(["sleep", "60"])
    with own_node.client() as client:
        client.run(plan)
        # Descriptor 3 is the directory that ls itself reads.
        assert client.exec(plan["id"], ["ls", "/proc/self/fd"]).output.split() == ["0", "1", "2", "3"]
        _, output = own_node.run_to_completion(client, own_node.plan(["ls", "/proc/self/fd"]))
        assert output.split() == ["0", "1", "2", "3"]


def test_symlink_race_cannot_redirect_mounts(node: RuntimeNode, client: RuntimeClient, tmp_path: Path) -> None:
    """Swapping directories and symlinks in a shared volume does not redirect a mount to the host.

    This runs the race of CVE-2021-30465 and CVE-2024-45310 as fast as possible.
    """
    volume, outside, file = tmp_path / "volume", tmp_path / "outside", tmp_path / "file"
    (volume / "a").mkdir(parents=True)
    outside.mkdir()
    file.touch()
    (volume / "b").symlink_to(outside)

    def change(config: ContainerConfig) -> None:
        config.mounts += [
            Mount("/volume", "bind", str(volume), ("rbind",)),
            Mount("/volume/a/made/here", "tmpfs", "tmpfs"),
            Mount("/volume/a/file", "bind", str(file), ("bind",)),
        ]

    started = 0
    with subprocess.Popen([sys.executable, "-c", _SWAP_A_AND_B], cwd=volume, stdout=subprocess.PIPE) as racer:
        try:
            assert racer.stdout is not None
            assert racer.stdout.readline() == b"0\n"
            for _ in range(30):
                with suppress(StartFailed):
                    node.run_to_completion(client, node.plan(["true"], change=change))
                    started += 1
                assert list(outside.iterdir()) == []
        finally:
            racer.kill()
    assert started


@pytest.mark.parametrize("name", ["proc", "sys", "dev"])
def test_kernel_mount_points_cannot_be_symlinks(
    node: RuntimeNode, client: RuntimeClient, tmp_path: Path, name: str
) -> None:
    """An image whose /proc, /sys or /dev is a symlink is rejected, because masks would miss their targets."""
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / name).symlink_to("elsewhere")
    with pytest.raises(StartFailed, match=f"/{name}: Too many levels of symbolic links"):
        client.run(node.plan(["true"], lower=[str(tmp_path)]))


def test_symlinks_cannot_redirect_masks_or_the_console(
    node: RuntimeNode, client: RuntimeClient, tmp_path: Path
) -> None:
    """Symlinks at /dev/null (CVE-2025-31133) and /dev/console (CVE-2025-52565) cannot unmask or cover files."""
    (tmp_path / "dev").mkdir()
    (tmp_path / "dev/null").symlink_to("/proc/version")
    (tmp_path / "dev/console").symlink_to("/proc/version")

    def use_the_images_dev(config: ContainerConfig) -> None:
        config.mounts = [mount for mount in config.mounts if mount.target != "/dev"]
        config.masked_paths = [*config.masked_paths, "/etc/group"]

    def add_terminal(config: ContainerConfig) -> None:
        use_the_images_dev(config)
        config.terminal = [0, 0]

    plan = node.plan(
        ["stat", "-c", "%t:%T", "/proc/keys", "/etc/group"], lower=[str(tmp_path)], change=use_the_images_dev
    )
    assert node.run_to_completion(client, plan)[1].split() == ["1:3", "1:3"]
    with pytest.raises(StartFailed, match="/dev/console: Too many levels"):
        client.run(node.plan(["true"], lower=[str(tmp_path)], change=add_terminal))


def test_sysctl_writes_cannot_be_redirected(node: RuntimeNode, client: RuntimeClient, tmp_path: Path) -> None:
    """A volume mounted over /proc/sys does not receive sysctl writes (CVE-2025-52881)."""
    target = tmp_path / "net/ipv4/ip_default_ttl"
    target.parent.mkdir(parents=True)
    target.write_text("untouched\n")

    def read_setting(*mounts: Mount) -> str:
        def change(config: ContainerConfig) -> None:
            config.sysctls = {"net.ipv4.ip_default_ttl": "77"}
            config.readonly_paths = ()
            config.mounts += mounts

        return node.run_to_completion(client, node.plan(["cat", "/proc/sys/net/ipv4/ip_default_ttl"], change=change))[1]

    assert read_setting() == "77\n"
    assert read_setting(Mount("/proc/sys", "bind", str(tmp_path))) == "untouched\n"
    assert target.read_text() == "untouched\n"


def test_container_state_is_private(node: RuntimeNode, client: RuntimeClient) -> None:
    """Only the owner can access the socket, the state directory and the stored plan, which may contain secrets."""
    plan = node.plan(["true"])
    client.create(plan)
    directory = node.root / "containers" / plan["id"]
    paths = (node.root, node.root / "runtime.sock", directory, directory / "state.json")
    modes = [path.stat().st_mode & 0o077 for path in paths]
    client.delete(plan["id"])
    assert modes == [0, 0, 0, 0]
