"""The helper that runs tests as an ordinary user."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

READ_AS_USER = """
import os, sys
from pathlib import Path
from cluster.ordinary_user import UID, expose
folders = [Path(word) for word in sys.argv[1:]]
expose(folders)
os.setresuid(UID, UID, UID)
print(*((folder / "name").read_text() for folder in folders))
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="mounts need root")
def test_folders_below_one_private_home_are_all_reachable(tmp_path: Path) -> None:
    """The user can read the clone, its virtual environment and the interpreter below a home of mode 0700."""
    tmp_path.chmod(0o700)
    folders = [tmp_path / name for name in ("clone/.venv", "clone", "tools/python")]
    for folder in folders:
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "name").write_text(folder.name)
    command = ["unshare", "--mount", "--propagation=private", sys.executable, "-c", READ_AS_USER, *folders]
    assert subprocess.check_output(command, cwd=Path(__file__).parents[1], text=True) == ".venv clone python\n"
