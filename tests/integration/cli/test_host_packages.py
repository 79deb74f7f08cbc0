"""Where the command line gets the package for a host, and what arrives there."""

import asyncio
import os
from pathlib import Path

import pytest

from orch_cli.errors import CliError
from orch_cli.hosts import packages
from orch_cli.hosts.facts import HostFacts
from orch_cli.hosts.shell import root_shell
from orch_proto.version import VERSION

pytestmark = pytest.mark.needs("root")

ARM = HostFacts("pi", "debian", "13", architecture="arm64")
PACKAGE = f"orch_{VERSION}_arm64.deb"
#: Stands in for the install script, and keeps its arguments and what was uploaded.
INSTALL = 'echo "$@" >"$HOST/arguments"; cp -r "$(dirname "$0")" "$HOST/received"\n'


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory that stands for a host, and for a copy of orch that is neither published nor a checkout."""
    (tmp_path / "install.sh").write_text(INSTALL)
    for name, script in (("orch-activate", 'touch "$HOST/activated"'), ("ssh", "exec sh")):
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("HOST", str(tmp_path))
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(packages, "_HERE", tmp_path)
    monkeypatch.setattr(packages, "_UPLOADS", f"{tmp_path}/uploads")
    monkeypatch.setattr(packages, "_RELEASE_ADDRESS", tmp_path / "address")
    monkeypatch.setattr(packages, "_BUILD_RELEASE", tmp_path / "build.py")
    return tmp_path


def install(release: str, facts: HostFacts = ARM) -> None:
    async def run() -> None:
        with packages.find_packages(release) as found:
            async with root_shell("host") as shell:
                await found.install(shell, facts)

    asyncio.run(run())


def test_a_host_is_sent_the_package_of_its_own_architecture(host: Path) -> None:
    """A large file arrives unchanged, and nothing stays behind."""
    (host / "dist").mkdir()
    for name in ("SHA256SUMS", f"orch_{VERSION}_amd64.deb"):
        (host / "dist" / name).write_text(name)
    with pytest.raises(CliError, match=f"has no file {PACKAGE}"):
        install(f"{host}/dist")
    (host / "dist" / PACKAGE).write_bytes(os.urandom(9 << 20))
    install(f"{host}/dist")
    assert {path.name for path in (host / "received").iterdir()} == {"install.sh", "SHA256SUMS", PACKAGE}
    assert (host / "received" / PACKAGE).read_bytes() == (host / "dist" / PACKAGE).read_bytes()
    assert (host / "activated").exists()
    assert not (host / "uploads").exists()


def test_without_a_release_the_error_says_how_to_get_one(host: Path) -> None:
    """A published copy knows its release, and the host then downloads exactly this version."""
    with pytest.raises(CliError, match="--release"):
        install("")
    (host / "address").write_text("https://example.test/v1")
    install("")
    assert (host / "arguments").read_text() == f"https://example.test/v1 {VERSION}\n"


def test_a_host_that_has_the_package_is_only_switched_to_it(host: Path) -> None:
    """The manager on which an upgrade starts needs no release."""
    install("", HostFacts("first", "debian", "12", installed=VERSION))
    assert (host / "activated").exists()
    assert not (host / "received").exists()
