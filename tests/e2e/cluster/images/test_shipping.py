"""Files and read-only directories beside a stack file reach every node, as part of a release, and stay private."""

import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground, wait_for

pytestmark = pytest.mark.slow

STACK = """
services:
  web:
    image: test:1
    user: "1234"
    read_only: true
    stop_signal: KILL
    deploy: {mode: global, update_config: {parallelism: 0, monitor: 100ms}}
    volumes:
      - ./conf:/conf:ro
      - ./app.conf:/conf/extra/app.conf:ro
      - {type: tmpfs, target: /conf/cache}
      - ./run.sh:/scratch/run.sh:ro
      - /scratch
  other: {image: "test:1", stop_signal: KILL, volumes: ["./run.sh:/run.sh"]}
"""


@pytest.fixture
def project(trio: Playground) -> Iterator[Path]:
    directory = Path(trio.file(STACK)).parent
    (directory / "conf").mkdir()
    for name, text, mode in (("conf/.site", "one", 0o600), ("app.conf", "1", 0o600), ("run.sh", "#!/bin/sh\n", 0o700)):
        (directory / name).write_text(text)
        (directory / name).chmod(mode)
        os.chown(directory / name, 1234, 99)
    (directory / "conf/link").symlink_to(".site")
    yield directory
    trio.remove_stacks()


def test_shipped_content_follows_deploys_and_rollbacks(trio: Playground, project: Path) -> None:
    """A team member needs no permission for it, and an unchanged deploy sends and restarts nothing."""

    def seen() -> list[str]:
        script = "/scratch/run.sh && ! touch /conf/new && cat /conf/link /conf/extra/app.conf"
        return [trio.orch("exec", task.id, "sh", "-c", script).stdout for task in trio.running("cargo_web")]

    def task_ids(service: str) -> set[str]:
        return {task.id for task in trio.running(service)}

    with trio.team("cargo"):
        orch = partial(trio.orch, env=trio.user("docker", "--team=cargo"))
        arguments = ("--stack", "cargo", str(project / "stack.yml"))
        assert "./run.sh is mounted read-only" in orch("plan", *arguments, ok=False).stdout
        assert "Shipping ./conf" in orch("deploy", *arguments).stderr
        assert seen() == ["one1"] * 3
        web, other = task_ids("cargo_web"), task_ids("cargo_other")

        os.utime(project / "conf/.site", (1000, 1000))
        assert "Nothing would change" in orch("plan", *arguments).stdout
        assert "Shipping" not in orch("deploy", *arguments).stderr
        assert task_ids("cargo_web") == web

        (project / "conf/.site").write_text("two")
        (project / "app.conf").write_text("2")
        assert "shipped-conf" in orch("plan", *arguments, ok=False).stdout
        orch("deploy", *arguments)
        assert (seen(), task_ids("cargo_other")) == (["two2"] * 3, other)

        assert "older content" not in orch("stack", "rollback", "cargo").stderr
        assert seen() == ["one1"] * 3


def test_other_teams_cannot_use_shipped_images(trio: Playground, project: Path) -> None:
    """They can neither mount them nor build from them, by name or by ID."""
    (project / "stack.yml").write_text("services: {web: {image: 'test:1', scale: 0, volumes: ['./conf:/conf:ro']}}")
    trio.orch("deploy", "--stack", "vault", str(project / "stack.yml"))
    (mount,) = trio.services()["vault_web"].spec.task.container.mounts
    with trio.team("spy"):
        orch = partial(trio.orch, env=trio.user("snoop", "--team=spy"))
        for reference in (mount.source, mount.image.digest):
            (project / "Dockerfile").write_text(f"FROM test:1\nCOPY --from={reference} / /stolen\n")
            assert "only the services of that stack" in orch("image", "build", str(project), ok=False).stderr
        text = (
            f"services: {{web: {{image: 'test:1', volumes: [{{type: image, source: '{mount.source}', target: /x}}]}}}}"
        )
        orch("deploy", "--detach", "--stack", "spy", trio.file(text))
        wait_for(lambda: "only the services of that stack" in str(trio.tasks("spy_web")), "the task's rejection")
        assert not trio.running("spy_web")
