"""The core of the cgroup v2 back end on a real cgroup2 mount; it needs no controller."""

import os
from pathlib import Path

import pytest

from orch_kernel import process
from orch_kernel.descriptors import P_PIDFD
from orch_runtime.cgroups import read_cgroup_mounts
from orch_runtime.cgroups.v2 import CgroupV2
from support.runtime.runtime_node import wait_for


def test_clone_freeze_kill(tmp_path: Path) -> None:
    """A process starts in its cgroup, can be frozen and killed while frozen, and the cgroup can be removed."""
    mount = read_cgroup_mounts()[1]
    if os.geteuid() != 0 or not mount:
        pytest.skip("needs root and a cgroup2 mount")
    backend = CgroupV2(mount, f"/orch-test-{os.getpid()}/n")
    try:
        backend.create("c")
        directory = backend.open_for_clone("c")
        pid, pidfd = process.clone3(0, directory)
        if pid == 0:
            while True:
                os.sched_yield()
        os.close(directory)
        assert backend.processes("c") == [pid]
        assert not backend.is_frozen("c")
        backend.freeze("c", frozen=True)
        events = Path(f"{mount}/orch-test-{os.getpid()}/n/c/cgroup.events")
        wait_for(lambda: "frozen 1" in events.read_text(), "frozen")
        assert backend.is_frozen("c")
        backend.kill("c")
        exited = os.waitid(P_PIDFD, pidfd, os.WEXITED)
        os.close(pidfd)
        assert exited is not None
        assert exited.si_status == 9
        wait_for(lambda: backend.remove("c"), "removal")
        assert backend.names() == []
    finally:
        backend.remove("c")
        assert backend.remove_parent()


def _opens(backend: CgroupV2, *attempts: tuple[str, int]) -> str:
    """Opens devices from a process in the cgroup, and returns y or n for each."""
    directory = backend.open_for_clone("c")
    reader, writer = os.pipe()
    pid, pidfd = process.clone3(0, directory)
    if pid == 0:
        for path, flags in attempts:
            try:
                os.open(path, flags)
                os.write(writer, b"y")
            except OSError:
                os.write(writer, b"n")
        os._exit(0)
    os.waitpid(pid, 0)
    response = os.read(reader, 64).decode()
    for fd in (directory, reader, writer, pidfd):
        os.close(fd)
    return response


def test_device_rules_are_enforced_and_replaced() -> None:
    """Processes get only the device access that the rules allow, and new rules replace old ones."""
    mount = read_cgroup_mounts()[1]
    if os.geteuid() != 0 or not mount:
        pytest.skip("needs root and a cgroup2 mount")
    backend = CgroupV2(mount, f"/orch-test-{os.getpid()}/d")
    zero, full = "/dev/zero", "/dev/full"
    attempts = (("/dev/null", os.O_RDWR), (zero, os.O_RDONLY), (zero, os.O_RDWR), (full, os.O_RDONLY))
    try:
        backend.create("c")
        assert _opens(backend, *attempts) == "yyyy"
        rules = ["deny a *:* rwm", "allow c 1:3 rwm", "allow c 1:5 r"]
        assert backend.set_limits("c", {"devices": rules}) == []
        assert _opens(backend, *attempts) == "yynn"
        assert backend.set_limits("c", {"devices": ["allow a *:* rwm", "deny c 1:5 w"]}) == []
        assert _opens(backend, *attempts) == "yyny"
    finally:
        wait_for(lambda: backend.remove("c"), "removal")
        assert backend.remove_parent()
