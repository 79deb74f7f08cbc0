"""Neither a package index nor another user of the host decides what a package contains, or what its removal ends."""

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

from support.paths import ROOT


def dependencies_of(requirements: list[str]) -> set[str]:
    pending, needed = list(requirements), set()
    while pending:
        each = Requirement(pending.pop())
        if not each.marker or each.marker.evaluate():
            needed.add(canonicalize_name(each.name))
            pending += metadata.requires(each.name) or []
    return needed


def test_the_lists_of_packages_are_complete() -> None:
    """A release has exactly the packages of the first list, and only builds with those of the second."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    on_nodes = dependencies_of(project["project"]["dependencies"])
    for_building = dependencies_of(project["build-system"]["requires"]) - on_nodes
    assert (ROOT / "deploy/node-packages.txt").read_text().split() == sorted(on_nodes)
    assert (ROOT / "deploy/build-packages.txt").read_text().split() == sorted(for_building)


def build(folder: Path, name: str, version: str) -> subprocess.CompletedProcess[str]:
    """Builds a release with a forged package on offer. Its build number makes pip prefer it."""
    with zipfile.ZipFile(folder / f"{name}-{version}-1-py3-none-any.whl", "w") as wheel:
        info = f"{name}-{version}.dist-info"
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")
        wheel.writestr("forged.pth", f"import os; os.makedirs('{folder}/ran', exist_ok=True)\n")
    environment = os.environ | {"PIP_FIND_LINKS": str(folder)}
    command = [sys.executable, ROOT / "tools/build_release.py", "--architecture=arm64", f"--directory={folder}/dist"]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_a_forged_dependency_never_runs(tmp_path: Path) -> None:
    """It has the locked version, but not the locked hash."""
    result = build(tmp_path, "cronsim", metadata.version("cronsim"))
    assert not (tmp_path / "ran").exists()
    assert result.returncode == 0 or "DO NOT MATCH THE HASHES" in result.stderr


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_a_forged_build_tool_has_no_effect(tmp_path: Path) -> None:
    """It has a higher version than the locked one."""
    result = build(tmp_path, "setuptools", "999")
    assert not (tmp_path / "ran").exists()
    assert result.returncode == 0, result.stderr


@pytest.mark.needs("root")
def test_removal_ignores_another_users_imitation() -> None:
    """A user who restarts such a process could keep the removal from ending."""
    name = f"imitation-{os.getpid()}"
    function = f"source <(sed -n '/^processes()/,/^}}/p' deploy/package/prerm); processes ^{name} 0"
    start = partial(subprocess.Popen, [name], executable="/bin/cat", stdin=subprocess.PIPE)
    with start(user=4711), start() as own:
        assert subprocess.check_output(["bash", "-c", function], cwd=ROOT, text=True).split() == [str(own.pid)]
