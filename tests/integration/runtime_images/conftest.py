import itertools
import os
import select
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from orch_builder.containers.runtime_runner import RuntimeStepRunner
from orch_images.store import ImageStore
from orch_kernel.descriptors import pidfd_open
from orch_runtime.client import RuntimeClient
from orch_runtime.daemon import ensure_keeper
from support.building import DirectoryBuilder

BUSYBOX = shutil.which("busybox")


def _is_static(program: str) -> bool:
    return subprocess.run(["ldd", program], capture_output=True, check=False).returncode != 0


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Skips these tests with a reason if this machine cannot run them."""
    reason = ""
    if os.geteuid() != 0:
        reason = "containers need root"
    elif BUSYBOX is None or not _is_static(BUSYBOX):
        reason = "needs busybox-static"
    for item in items:
        if reason and Path(__file__).parent in item.path.parents:
            item.add_marker(pytest.mark.skip(reason=reason))


def _mounts(directory: Path) -> list[str]:
    """Returns the mounts under these tests' directories, ignoring unrelated mounts."""
    return [line for line in Path("/proc/self/mounts").read_text().splitlines() if str(directory) in line]


def _cgroups(name: str) -> list[str]:
    return [str(path) for path in Path("/sys/fs/cgroup").glob(f"*/{name}*")]


@pytest.fixture(scope="session")
def runtime_socket(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A dedicated runtime. Teardown checks that it leaves no mounts or cgroups."""
    root = str(tmp_path_factory.mktemp("runtime"))
    cgroup = f"orch-test-images-{os.getpid()}"
    ensure_keeper(root, f"/{cgroup}")
    socket = f"{root}/runtime.sock"
    yield socket
    with RuntimeClient(socket) as client:
        left = [state.id for state in client.list()]
        pids = [state.pid for state in client.list()]
        client.shutdown(force=True)
    keeper = [int(path.name) for path in Path("/proc").iterdir() if path.name.isdigit() and _runs(path, root)]
    for pid in keeper:
        _wait_gone(pid)
    assert left == [], f"containers left running: {left} {pids}"
    assert _mounts(tmp_path_factory.getbasetemp()) == []
    for directory in sorted(_cgroups(cgroup), key=len, reverse=True):
        _remove_cgroup(Path(directory))
    assert _cgroups(cgroup) == []


def _runs(process: Path, root: str) -> bool:
    try:
        return root.encode() in (process / "cmdline").read_bytes().split(b"\0")
    except FileNotFoundError, ProcessLookupError:
        return False


def _wait_gone(pid: int) -> None:
    try:
        descriptor = pidfd_open(pid)
    except ProcessLookupError:
        return
    select.select([descriptor], [], [], 20)
    os.close(descriptor)


def _remove_cgroup(directory: Path) -> None:
    """Removes the parent cgroup, which the runtime keeps for its next start."""
    for child in sorted((path for path in directory.rglob("*") if path.is_dir()), key=lambda path: -len(path.parts)):
        child.rmdir()
    directory.rmdir()


@pytest.fixture
def store(tmp_path: Path) -> ImageStore:
    """An empty store that does not sync to disk."""
    return ImageStore(tmp_path / "images", durable=False)


@pytest.fixture
def builder(store: ImageStore, runtime_socket: str) -> DirectoryBuilder:
    """A builder that runs steps in real containers."""
    return DirectoryBuilder(store, RuntimeStepRunner(runtime_socket, timeout_s=40))


@pytest.fixture
def context(tmp_path: Path) -> Callable[..., Path]:
    """A factory for build contexts whose Dockerfile starts from an image containing only busybox."""
    numbers = itertools.count()

    def make(dockerfile: str, **contents: str) -> Path:
        directory = tmp_path / f"context{next(numbers)}"
        directory.mkdir()
        assert BUSYBOX is not None
        shutil.copy(BUSYBOX, directory / "busybox")
        (directory / "Dockerfile").write_text(
            'FROM scratch\nCOPY busybox /bin/busybox\nRUN ["/bin/busybox","--install","-s","/bin"]\n' + dockerfile
        )
        for name, text in contents.items():
            (directory / name).write_text(text)
        return directory

    return make
