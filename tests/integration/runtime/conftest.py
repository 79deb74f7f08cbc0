"""Fixtures for tests that run real containers. Each node is checked for leaks at teardown."""

import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.runtime.client import RuntimeClient
from support.runtime.runtime_node import BUSYBOX, RuntimeNode, make_busybox_rootfs, wait_for


def _mounts(directory: str) -> list[str]:
    return [line for line in Path("/proc/self/mountinfo").read_text().splitlines() if directory in line]


def _groups(top: str) -> list[str]:
    return [str(path) for path in Path("/sys/fs/cgroup").glob(f"*/{top}")]


def _processes(directory: str) -> list[str]:
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        try:
            command = (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
        except OSError:
            continue
        if directory in command:
            found.append(f"{entry.name}: {command}")
    return found


@pytest.fixture(scope="session")
def busybox_rootfs() -> Iterator[Path]:
    """A read-only layer with busybox."""
    if os.geteuid() != 0:
        pytest.skip("containers need root")
    if not Path(BUSYBOX).exists():
        pytest.skip("busybox-static is not installed")
    with tempfile.TemporaryDirectory(prefix="orch-rootfs-") as directory:
        yield make_busybox_rootfs(Path(directory) / "rootfs")


def _node(rootfs: Path) -> Iterator[RuntimeNode]:
    # Prefer tmpfs, as on a real node, where ROOT is under /run.
    base = "/dev/shm" if Path("/dev/shm").is_dir() else None
    directory = Path(tempfile.mkdtemp(prefix="orch-test-", dir=base))
    node = RuntimeNode(directory, rootfs, directory.name.removeprefix("orch-test-"))
    node.start()
    try:
        yield node
    finally:
        node.stop()
        try:
            wait_for(lambda: not _processes(str(directory)), f"processes left: {_processes(str(directory))}", 20.0)
            assert _mounts(str(directory)) == []
            wait_for(lambda: not _groups(node.top_cgroup), f"cgroups left: {_groups(node.top_cgroup)}", 20.0)
        finally:
            log = node.root / "keeper.log"
            print(log.read_text()[-4000:] if log.exists() else "")  # shown with a failure
            shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture(scope="module")
def node(busybox_rootfs: Path) -> Iterator[RuntimeNode]:
    """A node shared by the tests of a module."""
    yield from _node(busybox_rootfs)


@pytest.fixture
def own_node(busybox_rootfs: Path) -> Iterator[RuntimeNode]:
    """A private node that the test may break."""
    yield from _node(busybox_rootfs)


@pytest.fixture
def client(node: RuntimeNode) -> Iterator[RuntimeClient]:
    """A connection to the shared node."""
    with node.client() as connection:
        yield connection
