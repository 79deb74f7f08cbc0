"""The web UI's stack files are loaded in a child process that is limited, and that ends with its call."""

import asyncio
import sys
from pathlib import Path

import pytest

from orch import FailedPrecondition, LoadedStack, ResourceExhausted, StackFileError, edit_stack
from orch_gateway.web import stack_files
from orch_proto import defaults
from orch_proto.control_pb2 import GetStackSourceResponse
from orch_proto.specs_pb2 import StackSpec
from support.compose.loading import as_stored, load

NEW = GetStackSourceResponse(running=StackSpec(name="shop"))
STACK = """
include: [more/db.yml]
services:
  web: {image: "web:${TAG}", env_file: web.env, x-orch: {routes: [{host: a.test, port: 80}]}}
  debug: {image: web, profiles: [debug]}
"""


async def load_new(text: str) -> LoadedStack:
    return await stack_files.load("eve", NEW, files={"compose.yaml": text})


def test_a_file_is_loaded_and_a_bomb_is_refused() -> None:
    loaded = asyncio.run(load_new("services: {web: {image: web, build: .}}"))
    assert loaded.spec.services[0].annotations.name == "shop_web"
    assert "builds no image" in str(loaded.warnings[0])
    levels = "".join(f"x-{n + 1}: &a{n + 1} [{f'*a{n}, ' * 9}]\n" for n in range(20))
    with pytest.raises(StackFileError, match="too large"):
        asyncio.run(load_new(f"x-0: &a0 [1]\n{levels}"))


def test_a_child_has_no_environment_and_is_killed_when_its_time_is_up(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The jobs of one user wait for each other."""
    log = tmp_path / "log"
    program = f"import os; open('{log}', 'a', 1).write(f'{{os.getpid()}} {{os.getenv(\"PATH\")}}\\n')"
    monkeypatch.setattr(stack_files, "_COMMAND", (sys.executable, "-S", "-c", f"{program}\nwhile True: pass"))
    monkeypatch.setattr(defaults, "WEB_UI_FILE_TIMEOUT_MS", 700)

    async def scenario() -> None:
        first, second = (asyncio.create_task(load_new("")) for _ in range(2))
        with pytest.raises(ResourceExhausted, match="more time or memory"):
            await first
        assert not second.done()
        second.cancel()
        await asyncio.gather(second, return_exceptions=True)

    asyncio.run(scenario())
    for pid, path in map(str.split, log.read_text().splitlines() if log.exists() else ()):
        assert (Path("/proc", pid).exists(), path) == (False, "None")


def test_the_child_returns_everything_that_a_deploy_needs() -> None:
    """The result is that of `edit_stack`, although the child cannot open a file."""
    files = {"more/db.yml": "services: {db: {image: db}}", "web.env": "A=1"}
    stored = as_stored(load(STACK, files=files, env={"TAG": "1"}))
    variables = {"TAG": "2", "UNUSED": "ä\nb"}
    loaded = asyncio.run(stack_files.load("eve", stored, variables=variables))
    expected = edit_stack(stored, variables=variables)
    for name in ("spec", "source", "edit", "may_finish", "inactive_services", "route_marks", "warnings"):
        assert getattr(expected, name), name
        assert getattr(loaded, name) == getattr(expected, name), name


def test_a_stack_without_a_source_is_refused() -> None:
    stored = GetStackSourceResponse(release=1, current_release=1, running=load("services: {web: {image: web}}").spec)
    with pytest.raises(FailedPrecondition, match="no stored stack file"):
        asyncio.run(stack_files.load("eve", stored, variables={"A": "1"}))
