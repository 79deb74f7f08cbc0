"""The man page that the installer generates."""

import re
import subprocess
import sys

import pytest

from orch_cli.command_table import GROUPS
from support.paths import ROOT

TOOL = ROOT / "tools" / "man_page.py"


@pytest.mark.slow
@pytest.mark.needs("groff")
def test_the_page_renders_every_command() -> None:
    """The page renders without a warning, and has every command with its options and shortcuts."""
    source = subprocess.check_output([sys.executable, TOOL])
    command = ["groff", "-man", "-ww", "-Tascii", "-P-cbou", "-rLL=500n"]
    result = subprocess.run(command, input=source, capture_output=True, check=True)
    assert result.stderr == b""
    page = result.stdout.decode()
    commands = {f"{name} {command}" for name, group in GROUPS.items() for command in group.listed}
    assert set(re.findall(r"(?m)^   orch ([a-z-]+(?: target)? [a-z-]+)", page)) - {"backup target"} == commands
    for text in ("--replicas NUMBER", "Short form: orch deploy or orch up.", "'node-1,node-2|node-3' separates groups"):
        assert text in page
