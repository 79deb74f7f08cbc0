"""The helper that runs tests as an ordinary user."""

import subprocess
import sys
from pathlib import Path

import pytest

from support.paths import TESTS

READ_AS_USER = """
import os, sys
from pathlib import Path
from support.cluster.ordinary_user import UID, expose
directories = [Path(word) for word in sys.argv[1:]]
expose(directories)
os.setresuid(UID, UID, UID)
print(*((directory / "name").read_text() for directory in directories))
"""


@pytest.mark.needs("root")
def test_directories_below_one_private_home_are_all_reachable(tmp_path: Path) -> None:
    """The user can read the clone, its virtual environment and the interpreter below a home of mode 0700."""
    tmp_path.chmod(0o700)
    directories = [tmp_path / name for name in ("clone/.venv", "clone", "tools/python")]
    for directory in directories:
        directory.mkdir(parents=True, exist_ok=True)
        (directory / "name").write_text(directory.name)
    command = ["unshare", "--mount", "--propagation=private", sys.executable, "-c", READ_AS_USER, *directories]
    assert subprocess.check_output(command, cwd=TESTS, text=True) == ".venv clone python\n"
