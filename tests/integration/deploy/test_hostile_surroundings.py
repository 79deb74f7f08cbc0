"""Neither a package index nor another user of the host decides what the installer installs."""

from __future__ import annotations

import os
import subprocess
import sys
import tomllib
import zipfile
from functools import partial
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from orch_cli.hosts import installer
from support.paths import ROOT


def test_the_list_for_nodes_is_complete() -> None:
    """Without a hash for every package, pip refuses to install any."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    pending, needed = project["project"]["dependencies"] + project["build-system"]["requires"], set()
    while pending:
        each = Requirement(pending.pop())
        if not each.marker or each.marker.evaluate({"python_version": "3.11", "python_full_version": "3.11.0"}):
            needed.add(canonicalize_name(each.name))
            pending += metadata.requires(each.name) or []
    assert (ROOT / "deploy/node-packages.txt").read_text().split() == sorted(needed)


def install(folder: Path, name: str, version: str) -> subprocess.CompletedProcess[str]:
    """Runs the wheel's installer with a forged package on offer. Its build number makes pip prefer it."""
    with zipfile.ZipFile(folder / f"{name}-{version}-1-py3-none-any.whl", "w") as wheel:
        info = f"{name}-{version}.dist-info"
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")
        wheel.writestr("forged.pth", f"import os; os.makedirs('{folder}/ran', exist_ok=True)\n")
    environment = os.environ | {"PIP_FIND_LINKS": str(folder), "TMPDIR": str(folder)}
    command = [sys.executable, "-P", installer.__file__, "--stage", folder / "stage"]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_a_forged_dependency_never_runs(tmp_path: Path) -> None:
    """It has the locked version, but not the locked hash."""
    result = install(tmp_path, "cronsim", metadata.version("cronsim"))
    assert not (tmp_path / "ran").exists()
    assert result.returncode == 0 or "DO NOT MATCH THE HASHES" in result.stderr


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_a_forged_build_tool_and_a_strangers_gitignore_have_no_effect(tmp_path: Path) -> None:
    """The source tree is unpacked in a directory that all users can write to."""
    (tmp_path / ".gitignore").write_text("seccomp.py\n")
    result = install(tmp_path, "setuptools", "999")
    assert not (tmp_path / "ran").exists()
    assert result.returncode == 0, result.stderr
    assert list(tmp_path.glob("stage/opt/orch/venv/lib/*/site-packages/orch_kernel/seccomp.py"))


@pytest.mark.needs("root")
def test_removal_ignores_another_users_imitation() -> None:
    """A user who restarts such a process could keep the removal from ending."""
    name = f"imitation-{os.getpid()}"
    function = f"source <(sed -n '/^processes()/,/^}}/p' {ROOT}/deploy/uninstall.sh); processes ^{name} 0"
    start = partial(subprocess.Popen, [name], executable="/bin/cat", stdin=subprocess.PIPE)
    with start(user=4711), start() as own:
        assert subprocess.check_output(["bash", "-c", function], text=True).split() == [str(own.pid)]
