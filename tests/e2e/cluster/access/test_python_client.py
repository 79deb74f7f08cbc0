"""The examples in docs/reference/python-client.md work as written."""

import os
import re
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground
from support.paths import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.guarantee("jobs, builds and teams are built in")]

PAGE = ROOT / "docs/reference/python-client.md"


def blocks(language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", PAGE.read_text(), re.MULTILINE | re.DOTALL)


def run(program: str, playground: Playground, directory: Path, stack: str = "shop") -> subprocess.CompletedProcess[str]:
    (directory / f"{stack}.yml").write_text(blocks("yaml")[0].replace("image: busybox", "image: test:1"))
    return subprocess.run(
        [sys.executable, "-W", "error", "-c", program],
        cwd=directory,
        env=os.environ | {"ORCH_HOST": f"unix://{playground.node.manager_socket}"},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )


def test_the_example_prints_what_the_page_says(clean: Playground, tmp_path: Path) -> None:
    """It deploys, waits, reads logs, runs a command, scales and removes, without a warning or a leaked task."""
    # Other tests have left the logs of a stack with the example's name.
    program, expected = (blocks(language)[0].replace("shop", "kiosk") for language in ("python", "text"))
    result = run(program, clean, tmp_path, "kiosk")
    assert (result.returncode, result.stdout, result.stderr) == (0, expected, "")
    assert "kiosk" not in clean.orch("stack", "ls").stdout


def test_the_common_tasks_work_inside_the_example(clean: Playground, tmp_path: Path) -> None:
    """The fragments build, follow logs, copy a file and roll back a failed update."""
    (tmp_path / "web").mkdir()
    (tmp_path / "web" / "Dockerfile").write_text("FROM test:1\nENV VERSION=2\n")
    example, *fragments = blocks("python")
    fragments.append(
        'await cluster.secrets.remove("shop_password")\nawait cluster.images.remove("shop/web:2", force=True)\n'
    )
    scale = "        await cluster.services.scale"
    result = run(example.replace(scale, textwrap.indent("".join(fragments), " " * 8) + scale), clean, tmp_path)
    assert (result.returncode, result.stderr) == (0, "")
    for expected in ("shop_web b'started", "stop_grace_period", "shop_web: update paused"):
        assert expected in result.stdout


ATOMIC = """
import asyncio, orch

async def main():
    async with orch.connect() as cluster:
        good = orch.load_stack("shop.yml")
        await cluster.stacks.wait_converged(await cluster.stacks.deploy(good))
        bad = orch.load_stack("shop.yml")
        bad.spec.services[0].task.container.args[:] = ["false"]
        deployment = await cluster.stacks.deploy(bad, atomic_timeout_s=60)
        try:
            await cluster.stacks.wait_converged(deployment)
        except orch.NotConvergedError:
            print([release.restored_release for release in await cluster.stacks.history("shop")])
        print(len((await cluster.stacks.diff("shop", 1)).changes))
        await cluster.stacks.remove("shop")

asyncio.run(main())
"""


def test_an_atomic_wait_rolls_the_stack_back(clean: Playground, tmp_path: Path) -> None:
    """The error is raised once the first release runs again."""
    result = run(ATOMIC, clean, tmp_path)
    assert (result.stdout, result.stderr) == ("[1, 0, 0]\n0\n", "")
