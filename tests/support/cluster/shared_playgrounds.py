"""Playgrounds shared by all test directories. tests/conftest.py registers the fixtures, so each starts only once."""

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from orch_playground.cleanup import cgroup_directories
from support import leaks
from support.cluster.playground_driver import Playground, unique_subnet


@contextlib.contextmanager
def running_playground(playground: Playground, *options: str) -> Iterator[None]:
    """Runs a playground for the duration of the block, then checks that it left nothing behind."""
    if os.geteuid() != 0:
        pytest.skip("a playground needs root")
    if playground.layout.state_root.exists() or cgroup_directories(playground.layout.cgroup_root):
        playground.down()  # An earlier run with this PID was killed.
    before = leaks.host(playground.layout)
    try:
        playground.up(*options)
        yield
    finally:
        _keep_logs(playground)
        playground.down()
    remaining = leaks.settled_difference(before, lambda: leaks.host(playground.layout))
    assert not remaining, f"the playground left behind: {remaining}"


def _keep_logs(playground: Playground) -> None:
    """Copies the nodes' logs to pytest's temporary directory, where they can explain a failure."""
    for node in playground.nodes:
        with contextlib.suppress(OSError):  # a node without power has no disk
            shutil.copyfile(node.log_file, playground.folder / f"{node.hostname}.log")


@pytest.fixture(scope="session")
def playground(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Playground]:
    """A single-node playground for the whole session. Tests must remove their stacks."""
    created = Playground(f"test-{os.getpid()}", unique_subnet(0), tmp_path_factory.mktemp("stacks"))
    with running_playground(created):
        build_test_image(created, Path(busybox))
        yield created


@pytest.fixture(scope="session")
def trio(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Playground]:
    """One manager and two workers for the whole session. Tests must remove their stacks."""
    playground = Playground(f"trio-{os.getpid()}", unique_subnet(2), tmp_path_factory.mktemp("trio"), workers=2)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        yield playground


def build_test_image(playground: Playground, busybox: Path) -> None:
    """Builds `test:1`, which contains only busybox and its applet links."""
    context = playground.folder / "image"
    context.mkdir()
    (context / "busybox").write_bytes(busybox.read_bytes())
    (context / "busybox").chmod(0o755)
    (context / "Dockerfile").write_text(
        'FROM scratch\nCOPY busybox /bin/busybox\nRUN ["/bin/busybox", "--install", "-s", "/bin"]\n'
        'ENV PATH=/bin\nCMD ["sleep", "infinity"]\n'
    )
    playground.orch("image", "build", "--tag", "test:1", str(context))


def build_talker_image(playground: Playground) -> str:
    """Builds `test:1` with the server of talker.c, and returns its name."""
    compiler = shutil.which("cc")
    if compiler is None:
        pytest.skip("a C compiler is missing (Debian: gcc, libc6-dev)")
    context = playground.folder / "talker"
    context.mkdir()
    source = Path(__file__).with_name("talker.c")
    subprocess.run([compiler, "-O1", "-static", "-o", context / "talker", source], check=True)
    (context / "Dockerfile").write_text('FROM test:1\nCOPY talker /bin/talker\nCMD ["talker"]\n')
    playground.orch("image", "build", "--tag", "talker:1", str(context))
    return "talker:1"


@pytest.fixture
def clean(playground: Playground) -> Iterator[Playground]:
    """The single-node playground. Teardown removes all stacks and checks for leaks."""
    before = leaks.node(playground.node)
    yield playground
    playground.remove_stacks()
    remaining = leaks.settled_difference(before, lambda: leaks.node(playground.node), only_new=True)
    assert not remaining, f"the test leaked on the node: {remaining}"
