"""The wheel, the source archive and the installer's archive work without the checkout."""

from __future__ import annotations

import io
import os
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from orch_cli.hosts.installer import installer_archive
from orch_proto.version import VERSION
from support.paths import ROOT

PRINT_ARCHIVE = "import sys, orch_cli.hosts.installer as each; sys.stdout.buffer.write(each.installer_archive())"
#: These download the dependencies.
installs = pytest.mark.timeout(1800)


def run(*command: str | Path, cwd: Path | str = "/") -> bytes:
    result = subprocess.run(command, capture_output=True, check=False, cwd=cwd)
    assert result.returncode == 0, result.stderr.decode()
    return result.stdout


def contents(archive: bytes) -> dict[str, bytes]:
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        return {entry.name: tar.extractfile(entry).read() for entry in tar}


@pytest.fixture(scope="module")
def dist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("dist")
    run(sys.executable, "-m", "hatchling", "build", "--directory", directory, cwd=ROOT)
    return directory


@pytest.mark.slow
def test_the_archive_holds_the_running_code() -> None:
    """It has the installer, the lock file, the code and the web UI, and no bytecode."""
    files = contents(installer_archive())
    page = "gateway/orch_gateway/web/static/index.html"
    script = "agent/orch_agent/ingress/access_checks.lua"
    for name in ("deploy/install.sh", "requirements-dev.lock", "proto/orch_proto/version.py", page, script):
        assert files[name] == (ROOT / name).read_bytes()
    assert [name for name in files if name.endswith(".pyc")] == []


def test_the_wheels_installer_starts_on_an_older_python() -> None:
    """install.sh then refuses an old distribution with advice, or finds a newer Python."""
    without = "import sys; sys.modules['tomllib'] = sys.modules['importlib.resources.abc'] = None"
    script = f"{without}; import runpy; assert list(runpy.run_path(sys.argv[1])['source_files']())"
    run(sys.executable, "-S", "-c", script, ROOT / "cli/orch_cli/hosts/installer.py")


def test_removal_keeps_the_data_and_the_settings(tmp_path: Path) -> None:
    """It also works on a partial installation, can be repeated, and spares a real docker."""
    kept = {"var/lib/orch/volumes/data", "usr/local/bin/docker"}
    for name in (*kept, "opt/orch/venv/x", "usr/local/bin/orch", "etc/systemd/system/orchd.service.d/override.conf"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    for _ in range(2):
        assert f"{tmp_path}/var/lib/orch".encode() in run(
            ROOT / "deploy/install.sh", "--uninstall", "--stage", tmp_path
        )
        left = {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*") if path.is_file()}
        assert left == {*kept, "var/lib/orch/orchd.service.d/override.conf"}


@installs
@pytest.mark.long
@pytest.mark.parametrize("suffix", ["-py3-none-any.whl", ".tar.gz"])
def test_a_package_installs_with_pip(dist: Path, tmp_path: Path, suffix: str) -> None:
    """It brings the programs, the man page and completion, and can hand the same code on to other hosts."""
    run(sys.executable, "-m", "venv", tmp_path)
    run(tmp_path / "bin/pip", "install", "--no-compile", dist / f"orch_cluster-{VERSION}{suffix}")
    assert run(tmp_path / "bin/orch", "--version") == f"orch {VERSION}\n".encode()
    assert b"--state-dir" in run(tmp_path / "bin/orchd", "--help")
    for name in ("man/man1/orch.1", "bash-completion/completions/orch", "zsh/site-functions/_orch"):
        assert "deploy" in (tmp_path / "share" / name).read_text()
    assert contents(run(tmp_path / "bin/python", "-c", PRINT_ARCHIVE)) == contents(installer_archive())


@installs
@pytest.mark.long
def test_the_wheel_sets_up_a_host(dist: Path, tmp_path: Path) -> None:
    """The same code is not installed twice, whatever its source, and removal leaves no file."""
    run(sys.executable, "-S", dist / f"orch_cluster-{VERSION}-py3-none-any.whl/orch_installer", "--stage", tmp_path)
    assert (tmp_path / "etc/systemd/system/orchd.service").read_text() == (ROOT / "deploy/orchd.service").read_text()
    program = tmp_path / "opt/orch/venv/bin/orch"
    before = program.stat().st_mtime_ns
    run(ROOT / "deploy/install.sh", "--stage", tmp_path)
    assert program.stat().st_mtime_ns == before
    run(tmp_path / "opt/orch/uninstall.sh", "--stage", tmp_path)
    assert [name for _, _, names in os.walk(tmp_path) for name in names] == []
