"""Every deploy builds, and an unchanged build restarts nothing."""

import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground, Result

pytestmark = pytest.mark.slow

STACK = """
name: mill
services:
  web:
    build: .
    pull_policy: always
    stop_signal: KILL
    deploy: {update_config: {monitor: 100ms}}
"""
#: Its RUN step writes a different layer each time.
DOCKERFILE = "FROM mill_base:1\nRUN cat /proc/sys/kernel/random/uuid >/run-id\nCOPY page /page\n"


@pytest.fixture
def project(trio: Playground, tmp_path: Path) -> Iterator[Path]:
    directory = tmp_path / "project"
    directory.mkdir()
    (directory / "Dockerfile").write_text("FROM test:1\nLABEL base=mill\n")
    trio.orch("build", "-t", "mill_base:1", str(directory))
    for name, text in (("stack.yml", STACK), ("Dockerfile", DOCKERFILE), ("page", "one")):
        (directory / name).write_text(text)
    yield directory
    trio.remove_stacks()
    trio.orch("image", "rm", "--force", "mill_base:1", "mill_web:latest", ok=False)


def assert_unchanged(result: Result) -> None:
    assert "Nothing to change" in result.stdout, result
    assert not any(step in result.stderr for step in ("RUN", "COPY")), result.stderr


def test_only_a_changed_build_restarts(trio: Playground, project: Path, tmp_path: Path) -> None:
    """That holds for another checkout, without the node's cache, and after a rollback. A plan admits its doubt."""
    deploy = partial(trio.orch, "deploy", str(project / "stack.yml"))
    deploy()
    tasks = [task.id for task in trio.running("mill_web")]
    (project / "notes").write_text("not copied")
    trio.orch("builder", "prune", "--force")
    checkout = shutil.copytree(project, tmp_path / "checkout", copy_function=shutil.copy)
    assert_unchanged(trio.orch("deploy", str(checkout / "stack.yml"), env={"XDG_CACHE_HOME": str(tmp_path)}))
    assert [task.id for task in trio.running("mill_web")] == tasks

    (project / "page").write_text("two")
    plan = trio.orch("plan", str(project / "stack.yml"), ok=False)
    changes = plan.stdout.partition("Differences from Docker Compose")[0]
    assert plan.status == 1
    assert changes.splitlines() == [
        "? service mill_web: restarts if its build produces a new image",
        "  A plan does not build, so it counts these as changes; --no-build leaves them out",
    ]
    assert "? service" not in trio.orch("plan", "--no-build", str(project / "stack.yml"), ok=False).stdout
    (checkout / "stack.yml").write_text(STACK + "    environment: [NEW=1]\n")
    assert "NEW" in trio.orch("plan", str(checkout / "stack.yml"), ok=False).stdout
    assert "COPY page" in deploy().stderr
    assert trio.orch("exec", "mill_web", "cat", "/page").stdout == "two"

    assert "Building" not in trio.orch("stack", "rollback", "mill").stderr
    (project / "page").write_text("one")
    trio.orch("builder", "prune", "--force")
    assert "Nothing to change" in deploy().stdout

    trio.orch("build", "--no-cache", "-t", "mill_web", str(project))
    assert "Nothing to change" not in deploy().stdout, "a deliberate rebuild is deployed"


def test_a_team_and_an_administrator_reuse_each_others_image(trio: Playground, project: Path) -> None:
    """The exception is an administrator's build whose steps have something to lose to a forged layer."""
    deploy = partial(trio.orch, "deploy", str(project / "stack.yml"))
    with trio.team("mill"):
        member = trio.user("miller", "--team=mill")
        deploy(env=member)
        trio.orch("builder", "prune", "--force")
        assert_unchanged(deploy())
        (project / "Dockerfile").write_text(DOCKERFILE + "RUN --mount=type=cache,target=/cache true\n")
        assert "RUN cat" in deploy().stderr
        assert_unchanged(deploy(env=member))


def test_no_build_needs_the_image(trio: Playground) -> None:
    """The error names the image, and nothing is built or created."""
    file = trio.file("services: {web: {image: '127.0.0.1:1/unbuilt:1', build: gone}}")
    assert "--no-build" in trio.orch("deploy", "--stack", "unbuilt", file, ok=False).stderr
    refused = trio.orch("deploy", "--stack", "unbuilt", "--no-build", file, ok=False)
    assert (refused.status, "cannot find image 127.0.0.1:1/unbuilt:1" in refused.stderr) == (1, True), refused
