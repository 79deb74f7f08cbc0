"""The wheel and the source archive work without the checkout, and a release has all its parts."""

import re
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from orch_proto.version import VERSION
from support.paths import ROOT

#: These download the dependencies.
installs = pytest.mark.timeout(1800)


def run(*command: str | Path, cwd: Path | str = "/") -> bytes:
    result = subprocess.run(command, capture_output=True, check=False, cwd=cwd)
    assert result.returncode == 0, result.stderr.decode()
    return result.stdout


@pytest.fixture(scope="module")
def dist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("dist")
    run(sys.executable, "-m", "hatchling", "build", "--directory", directory, cwd=ROOT)
    return directory


@installs
@pytest.mark.long
@pytest.mark.parametrize("suffix", ["-py3-none-any.whl", ".tar.gz"])
def test_a_package_installs_with_pip(dist: Path, tmp_path: Path, suffix: str) -> None:
    """It brings the programs, the man page and completion."""
    run(sys.executable, "-m", "venv", tmp_path)
    run(tmp_path / "bin/pip", "install", "--no-compile", dist / f"orch_cluster-{VERSION}{suffix}")
    assert run(tmp_path / "bin/orch", "--version") == f"orch {VERSION}\n".encode()
    assert b"--state-dir" in run(tmp_path / "bin/orchd", "--help")
    for name in ("man/man1/orch.1", "bash-completion/completions/orch", "zsh/site-functions/_orch"):
        assert "deploy" in (tmp_path / "share" / name).read_text()
    assert list(tmp_path.glob("lib/*/site-packages/orch_cli/hosts/install.sh"))


@installs
@pytest.mark.long
def test_a_release_is_complete(tmp_path: Path) -> None:
    """One command builds it for both architectures, with checksums, its address, bytecode and every licence."""
    address = "https://example.test/v1"
    run(sys.executable, ROOT / "tools/build_release.py", "--directory", tmp_path, "--address", address)
    wheel = f"orch_cluster-{VERSION}-py3-none-any.whl"
    stems = [f"orch_{VERSION}_{architecture}" for architecture in ("amd64", "arm64")]
    files = [f"{stem}.{suffix}" for stem in stems for suffix in ("deb", "tar.zst", "LICENSES.txt")]
    checked = run("sha256sum", "--check", "SHA256SUMS", cwd=tmp_path).decode().splitlines()
    assert sorted(checked) == sorted(f"{name}: OK" for name in (*files, wheel, "install.sh"))
    assert f"default_address={address}\n" in (tmp_path / "install.sh").read_text()
    assert zipfile.Path(tmp_path / wheel, "orch_cli/hosts/release-address").read_text() == address

    for stem, machine in zip(stems, ("x86_64", "aarch64"), strict=True):
        names = run("tar", "--list", "--file", tmp_path / f"{stem}.tar.zst").decode().splitlines()
        assert set(re.findall(r"-(\w+)-linux-gnu\.so", "\n".join(names))) == {machine}
        assert sum(name.endswith(".py") for name in names) == sum(name.endswith(".pyc") for name in names)
        _, *parts = re.split(r"(?m)^={100}$", (tmp_path / f"{stem}.LICENSES.txt").read_text())
        assert len(parts) > 100
        assert [title for title, text in zip(parts[::2], parts[1::2], strict=True) if len(text) < 100] == []
