"""Golden tests for the scenarios in `scenarios/*.txt`.

Set ORCH_REWRITE=1 to regenerate the expected output, then review the diff.
"""

import os
from pathlib import Path

import pytest

from support.raft.core.script import Block, Script, parse, render

_FILES = sorted((Path(__file__).parent / "scenarios").glob("*.txt"))


@pytest.mark.parametrize("path", _FILES, ids=lambda path: path.stem)
def test_scenario(path: Path) -> None:
    """Each command produces exactly the messages, writes and role changes listed below it."""
    text = path.read_text()
    script = Script()
    happened = [Block(block.comment, block.command, script.run(block.command)) for block in parse(text)]
    if os.environ.get("ORCH_REWRITE"):
        path.write_text(render(happened))
        return
    assert render(happened) == text
