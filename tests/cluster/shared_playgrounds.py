"""The playgrounds that all test folders share. tests/conftest.py registers the fixtures, so each starts only once."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

import leaks
from cluster.playground_driver import Playground, own_subnet


@contextlib.contextmanager
def standing(made: Playground, *options: str) -> Iterator[None]:
    """A playground while the body runs; it goes without a trace."""
    if os.geteuid() != 0:
        pytest.skip("a playground needs root")
    made.down()
    before = leaks.host(made.layout)
    made.up(*options)
    try:
        yield
    finally:
        made.down()
    left = leaks.settled_difference(before, lambda: leaks.host(made.layout))
    assert not left, f"the playground left behind: {left}"


@pytest.fixture(scope="session")
def playground(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Playground]:
    """A playground that the tests of a run share; each of them removes its stacks."""
    made = Playground(f"test-{os.getpid()}", own_subnet(0), tmp_path_factory.mktemp("stacks"))
    with standing(made):
        build_test_image(made, Path(busybox))
        yield made


@pytest.fixture(scope="session")
def trio(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Playground]:
    """A manager and two workers that several modules share; each of them removes its stacks."""
    made = Playground(
        f"trio-{os.getpid()}", own_subnet(2), tmp_path_factory.mktemp("trio"), workers=2, allow="host-network"
    )
    with standing(made):
        build_test_image(made, Path(busybox))
        yield made


def build_test_image(playground: Playground, busybox: Path) -> None:
    """`test:1`, an image of nothing but busybox and its names."""
    context = playground.folder / "image"
    context.mkdir()
    (context / "busybox").write_bytes(busybox.read_bytes())
    (context / "busybox").chmod(0o755)
    (context / "Dockerfile").write_text(
        'FROM scratch\nCOPY busybox /bin/busybox\nRUN ["/bin/busybox", "--install", "-s", "/bin"]\n'
        'ENV PATH=/bin\nCMD ["sleep", "infinity"]\n'
    )
    playground.orch("image", "build", "--tag", "test:1", str(context))


@pytest.fixture
def clean(playground: Playground) -> Iterator[Playground]:
    """The shared playground; when the test has removed its stacks, the node is as it was."""
    before = leaks.node(playground.node)
    yield playground
    for stack in playground.orch("stack", "ls", "--format", "{{.Name}}").stdout.split():
        playground.orch("stack", "rm", stack)
    left = leaks.settled_difference(before, lambda: leaks.node(playground.node), only_new=True)
    assert not left, f"the test left in the node: {left}"
