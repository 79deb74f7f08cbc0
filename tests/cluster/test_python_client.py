"""The example in docs/python-client.md works as written."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

from cluster.playground_driver import Playground

PAGE = Path(__file__).parents[2] / "docs" / "python-client.md"


def first_block(language: str) -> str:
    block: str = re.findall(rf"^```{language}\n(.*?)^```", PAGE.read_text(), re.MULTILINE | re.DOTALL)[0]
    return block


def test_the_example_prints_what_the_page_says(clean: Playground, tmp_path: Path) -> None:
    """It deploys, waits, reads logs, runs a command, scales and removes, without a warning or a leaked task."""
    (tmp_path / "shop.yml").write_text(first_block("yaml").replace("image: busybox", "image: test:1"))
    result = subprocess.run(
        [sys.executable, "-W", "error", "-c", first_block("python")],
        cwd=tmp_path,
        env=os.environ | {"ORCH_HOST": f"unix://{clean.node.manager_socket}"},
        capture_output=True,
        text=True,
        timeout=90,
        check=False,
    )
    assert (result.returncode, result.stdout, result.stderr) == (0, first_block("text"), "")
    assert "shop" not in clean.orch("stack", "ls").stdout
