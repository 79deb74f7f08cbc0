"""The web UI's stack files are loaded in a child process that is limited, and that ends with its call."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

from orch import ResourceExhausted, StackFileError
from orch_gateway.web import stack_files
from orch_proto import defaults
from orch_proto.specs_pb2 import StackSpec

NEW = StackSpec(name="shop")


def test_a_file_is_loaded_and_a_bomb_is_refused() -> None:
    loaded = asyncio.run(stack_files.load("eve", NEW, "services: {web: {image: web, build: .}}"))
    assert loaded.spec.services[0].annotations.name == "shop_web"
    assert str(loaded.warnings[0]).startswith("shop.yml:1: services.web.build: the web UI does not build images")
    levels = "".join(f"x-{n + 1}: &a{n + 1} [{f'*a{n}, ' * 9}]\n" for n in range(20))
    with pytest.raises(StackFileError, match="too large"):
        asyncio.run(stack_files.load("eve", NEW, f"x-0: &a0 [1]\n{levels}"))


def test_a_child_has_no_environment_and_is_killed_when_its_time_is_up(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The jobs of one user wait for each other."""
    log = tmp_path / "log"
    program = f"import os; open('{log}', 'a', 1).write(f'{{os.getpid()}} {{os.getenv(\"PATH\")}}\\n')"
    monkeypatch.setattr(stack_files, "_COMMAND", (sys.executable, "-S", "-c", f"{program}\nwhile True: pass"))
    monkeypatch.setattr(defaults, "WEB_UI_FILE_TIMEOUT_MS", 700)

    async def scenario() -> None:
        first, second = (asyncio.create_task(stack_files.load("eve", NEW, "")) for _ in range(2))
        with pytest.raises(ResourceExhausted, match="more time or memory"):
            await first
        assert not second.done()
        second.cancel()
        await asyncio.gather(second, return_exceptions=True)

    asyncio.run(scenario())
    for pid, path in map(str.split, log.read_text().splitlines() if log.exists() else ()):
        assert (Path("/proc", pid).exists(), path) == (False, "None")


def test_the_web_ui_knows_the_services_of_inactive_profiles() -> None:
    """Pruning from the web UI keeps them too."""
    loaded = asyncio.run(stack_files.load("eve", NEW, "services: {web: {image: x}, db: {image: x, profiles: [p]}}"))
    assert loaded.inactive_services == (f"{NEW.name}_db",)
