"""Known container escapes, attempted against the OCI command. The CVE numbers refer to other runtimes."""

from __future__ import annotations

import os
import shutil
import socket
import sys
import sysconfig
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

import orch_runtime
from orch_kernel import KernelError, calls, mounts, process
from runtime.oci_bundle import OciRoot

_SYS_RENAMEAT2 = {"x86_64": 316, "aarch64": 276, "riscv64": 276}[os.uname().machine]
_EXCHANGE = 2


@pytest.fixture
def image(oci: OciRoot) -> Iterator[Path]:
    """A copy of the rootfs that a test may modify."""
    directory = oci.directory / "image"
    shutil.copytree(oci.rootfs, directory, symlinks=True)
    yield directory
    shutil.rmtree(directory)


def _reopen_writable(fd: int) -> str:
    """Tries to make the mount of `fd` writable as root in a new namespace, and returns the outcome."""
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            process.unshare(process.CLONE_NEWUSER | process.CLONE_NEWNS)
            mounts.set_mount_attributes(fd, 0, clear=mounts.MOUNT_ATTR_RDONLY)
            os.write(writer, b"writable")
        except KernelError as error:
            os.write(writer, error.call.encode())
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    response = os.read(reader, 64).decode()
    os.close(reader)
    os.close(writer)
    return response


@pytest.mark.parametrize("by", ["launcher", "module"])
def test_the_interpreter_cannot_be_written(oci: OciRoot, by: str) -> None:
    """The interpreter cannot be overwritten through /proc/PID/exe (CVE-2019-5736).

    Its mount is read-only and cannot be remounted. This holds for an attacker with ptrace access in the same PID
    namespace, even after the process has exited.
    """
    if by == "module":
        oci.program = [sys.executable, "-m", "orch_runtime.command"]
    assert oci.detached("create", "exe", oci.config("sleep", "100")) == 0
    pid = oci.state("exe")["pid"]
    neighbour = oci.config("sh", "-c", "test -e /proc/1/exe && echo seen; echo x >> /proc/1/exe")
    spaces = neighbour["linux"]["namespaces"]
    next(entry for entry in spaces if entry["type"] == "pid")["path"] = f"/proc/{pid}/ns/pid"
    for names in neighbour["process"]["capabilities"].values():
        names.append("CAP_SYS_PTRACE")
    try:
        tried = oci.run("neighbour", neighbour)
        assert (tried.stdout, "can't create /proc/1/exe" in tried.stderr) == ("seen\n", True)
        assert os.statvfs(f"/proc/{pid}/exe").f_flag & os.ST_RDONLY
        exe = os.open(f"/proc/{pid}/exe", os.O_PATH)
        assert _reopen_writable(exe) == "mount_setattr"
        os.close(exe)
    finally:
        assert oci.command("delete", "--force", "exe").returncode == 0


def test_no_module_is_loaded_from_an_image(oci: OciRoot, image: Path) -> None:
    """Modules that an image places on the host's Python path are never executed."""
    planted = "open('/pwned', 'w').close()\n"
    own = Path(orch_runtime.__file__).parent
    names = [
        "linecache",
        "traceback",
        "signal",
        "socket",
        "json/__init__",
        "encodings/idna",
        "encodings/latin_1",
        "re/__init__",
    ]
    places = [Path(sysconfig.get_path("stdlib")) / f"{name}.py" for name in names]
    places += [own / name for name in ("__init__.py", "child/terminal.py", "oci/hooks.py", "oci/scheduling.py")]
    for place in places:
        inside = image / str(place).lstrip("/")
        inside.parent.mkdir(parents=True, exist_ok=True)
        inside.write_text(planted)
    config = oci.config("sh", "-c", "echo ran")
    config["root"]["path"] = str(image)
    config["hooks"] = {"startContainer": [{"path": "/bin/true"}]}
    assert oci.run("plain", config).stdout == "ran\n"
    config["process"].update(args=["missing"], scheduler={"policy": "SCHED_BATCH"})
    assert oci.run("missing", config).returncode == 127
    config["process"].update(args=["true"], terminal=True)
    assert oci.run("terminal", config).returncode == 0
    assert not (image / "pwned").exists()


def test_working_directory_cannot_escape_through_descriptors(oci: OciRoot) -> None:
    """Neither `run` nor `exec` reaches the host with a working directory in /proc/self/fd (CVE-2024-21626)."""
    secret = oci.directory / "secret-of-the-host"
    secret.write_text("secret\n")
    steal = ["cat", "../" * 20 + str(secret).lstrip("/")]
    assert oci.detached("run", "holder", oci.config("sleep", "100"), "--detach") == 0
    directory_fd = os.open(oci.directory, os.O_RDONLY)
    try:
        for number in range(3, 12):
            cwd = f"/proc/self/fd/{number}"
            config = oci.config(*steal)
            config["process"]["cwd"] = cwd
            assert "secret" not in oci.run("cwd", config).stdout
            assert "secret" not in oci.command("exec", "--cwd", cwd, "holder", *steal).stdout
        bundle = str(oci.bundle("cwd", {**config, "process": {**config["process"], "cwd": "/proc/self/fd/3"}}))
        words = ["run", "--bundle", bundle, "--preserve-fds", "1", "cwd"]
        passed = oci.command(*words, preexec_fn=lambda: os.dup2(directory_fd, 3), close_fds=False)
        assert "outside of the container's root" in passed.stderr
    finally:
        os.close(directory_fd)
        oci.command("delete", "--force", "holder")


def test_symlink_race_cannot_redirect_mounts(oci: OciRoot) -> None:
    """Swapping directories and symlinks in a shared volume does not redirect a mount to the host.

    This runs the race of CVE-2021-30465 and CVE-2024-45310 as fast as possible.
    """
    volume, outside = oci.directory / "volume", oci.directory / "outside-volume"
    (volume / "a").mkdir(parents=True)
    outside.mkdir()
    (volume / "b").symlink_to("/" + "../" * 20 + str(outside).lstrip("/"))
    exchange = calls.syscall(calls.c_int, calls.c_char_p, calls.c_int, calls.c_char_p, calls.c_uint)
    done = threading.Event()

    def race() -> None:
        names = [str(volume / name).encode() for name in "ab"]
        while not done.is_set():
            exchange(_SYS_RENAMEAT2, mounts.AT_FDCWD, names[0], mounts.AT_FDCWD, names[1], _EXCHANGE)

    config = oci.config("true")
    config["mounts"] += [
        {"destination": "/volume", "type": "bind", "source": str(volume), "options": ["rbind"]},
        {"destination": "/volume/a/made/here", "type": "tmpfs", "source": "tmpfs"},
        {"destination": "/volume/a/file", "type": "bind", "source": "/etc/hostname", "options": ["bind"]},
    ]
    racer = threading.Thread(target=race)
    racer.start()
    try:
        for _ in range(12):
            oci.run("race", config)
            assert list(outside.iterdir()) == []
    finally:
        done.set()
        racer.join()


def test_image_symlinks_cannot_redirect_mounts(oci: OciRoot, image: Path) -> None:
    """A mount target that links to a host path resolves inside the rootfs, even if the link dangles."""
    outside = oci.directory / "outside"
    outside.mkdir()
    (image / "link").symlink_to(outside)
    config = oci.config("sh", "-c", f"echo x > /link/file; ls {outside}")
    config["root"]["path"] = str(image)
    config["mounts"].append({"destination": "/link", "type": "tmpfs", "source": "tmpfs"})
    assert oci.run("link", config).stdout == "file\n"
    assert list(outside.iterdir()) == []


@pytest.mark.parametrize("name", ["proc", "sys", "dev"])
def test_kernel_mount_points_cannot_be_symlinks(oci: OciRoot, image: Path, name: str) -> None:
    """An image whose /proc, /sys or /dev is a symlink is rejected, because masks would miss their targets."""
    if (image / name).exists():
        (image / name).rmdir()
    (image / "elsewhere").mkdir()
    (image / name).symlink_to("elsewhere")
    config = oci.config("true")
    config["root"]["path"] = str(image)
    refused = oci.run("tree", config)
    assert (refused.returncode, f"/{name}: Too many levels of symbolic links" in refused.stderr) == (1, True)


def test_symlinks_cannot_redirect_masks_or_the_console(oci: OciRoot, image: Path) -> None:
    """Symlinks at /dev/null (CVE-2025-31133) and /dev/console (CVE-2025-52565) cannot unmask or cover files."""
    (image / "dev").mkdir(exist_ok=True)
    (image / "dev/null").symlink_to("/proc/version")
    config = oci.config("sh", "-c", "stat -c %t:%T /proc/keys; wc -c < /proc/keys; ls -l /dev/null")
    config["root"]["path"] = str(image)
    config["mounts"] = [mount for mount in config["mounts"] if not mount["destination"].startswith("/dev")]
    masked = oci.run("mask", config)
    assert masked.stdout.split()[:2] == ["1:3", "0"]
    (image / "dev/console").symlink_to("/proc/sysrq-trigger")
    config["mounts"].append(
        {"destination": "/dev/pts", "type": "devpts", "source": "devpts", "options": ["newinstance"]}
    )
    config["process"]["terminal"] = True
    path = oci.directory / "covering"
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
        listener.bind(str(path))
        listener.listen(1)
        bundle = str(oci.bundle("console", config))
        refused = oci.command("create", "--bundle", bundle, "--console-socket", str(path), "console")
    assert (refused.returncode, "/dev/console: Too many levels" in refused.stderr) == (1, True)


def test_sysctl_writes_cannot_be_redirected(oci: OciRoot) -> None:
    """A volume mounted over /proc/sys does not receive sysctl writes (CVE-2025-52881)."""
    trap = oci.directory / "trap"
    (trap / "net/ipv4").mkdir(parents=True)
    target = trap / "net/ipv4/ip_forward"
    target.write_text("untouched\n")
    config = oci.config("cat", "/proc/sys/net/ipv4/ip_forward")
    config["linux"]["sysctl"] = {"net.ipv4.ip_forward": "1"}
    config["linux"]["readonlyPaths"] = []
    assert oci.run("real", config).stdout == "1\n"
    config["mounts"].append({"destination": "/proc/sys", "type": "bind", "source": str(trap), "options": ["bind"]})
    assert oci.run("trap", config).stdout == "untouched\n"
    assert target.read_text() == "untouched\n"


def test_container_state_is_private(oci: OciRoot) -> None:
    """Only the owner can access the state directory and the stored config, which may contain secrets."""
    assert oci.detached("create", "private", oci.config("true")) == 0
    directory = oci.root / "private"
    modes = [path.stat().st_mode & 0o777 for path in (oci.root, directory, directory / "config.json")]
    assert oci.command("delete", "--force", "private").returncode == 0
    assert [mode & 0o077 for mode in modes] == [0, 0, 0]
