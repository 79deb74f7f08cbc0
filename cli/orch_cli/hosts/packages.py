"""Finds this version's Debian package for a host, and installs it there."""

import argparse
import asyncio
import hashlib
import shlex
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from orch_cli.errors import CliError, note
from orch_cli.hosts.facts import ORCH, HostFacts
from orch_cli.hosts.shell import RootShell, piped
from orch_cli.hosts.steps import report
from orch_proto.version import VERSION

_HERE: Final = Path(__file__).resolve().parent
#: The wheel of a published release has this file.
_RELEASE_ADDRESS: Final = _HERE / "release-address"
#: A checkout has this file.
_BUILD_RELEASE: Final = _HERE.parents[2] / "tools/build_release.py"
#: Where files are uploaded to. The name is fixed, so the next run removes what a power cut has left behind.
_UPLOADS: Final = "/var/cache/orch-install"
_CHECKSUMS: Final = "SHA256SUMS"


def add_release_option(parser: argparse.ArgumentParser) -> None:
    """Adds ``--release``, whose value is for `find_packages`."""
    parser.add_argument(
        "--release",
        default="",
        metavar="URL|DIRECTORY",
        help="where to get the packages: hosts download them from a URL, or are sent them from a local directory "
        "(default: this node's own package, or else the release that this program came from)",
    )


@contextmanager
def find_packages(release: str) -> Iterator[Packages]:
    """Yields the packages for one command, and afterwards deletes those that had to be built."""
    with tempfile.TemporaryDirectory(prefix="orch-") as scratch:
        yield Packages(release, Path(scratch))


class Packages:
    """The packages of this version of orch, for hosts of any architecture.

    Args:
        release: the URL or the local directory of a release, or empty to find one.
        scratch: a directory for packages that have to be built.
    """

    def __init__(self, release: str, scratch: Path) -> None:
        self._release = release
        self._scratch = scratch
        self._building = asyncio.Lock()

    async def prepare(self, facts: HostFacts) -> None:
        """Finds or builds the package for a host, without changing the host. A URL is not tried until `install`.

        Raises:
            CliError: there is no package for the host's architecture.
        """
        if facts.installed != VERSION:
            await self._source(facts.architecture)

    async def install(self, shell: RootShell, facts: HostFacts, unlock_key: str = "") -> None:
        """Installs the package on a host unless it is there already, and switches the host's daemon to it.

        If `unlock_key` is given, it then unlocks the host's manager. These steps run in one script, so that an
        interruption does not leave the manager locked.

        Raises:
            CliError: there is no package for the host, or the installation has failed.
        """
        script = [f"set -e; trap 'rm -rf {_UPLOADS}' EXIT"]
        report(shell, f"installing orch {VERSION}")
        if facts.installed != VERSION:
            address = await self._upload(shell, facts.architecture)
            script.append(f"sh {_UPLOADS}/install.sh {shlex.quote(address)} {VERSION}")
        script.append("orch-activate")
        if unlock_key:
            # Unlocking fails if the manager is not locked, or crashes while it starts. That failure is ignored, because
            # `wait_until_ready` checks the result.
            unlock = piped(unlock_key, f"{ORCH} cluster unlock")
            script.append(f"{unlock} || {unlock} || true")
        try:
            await shell.run("\n".join(script), "install orch")
        except asyncio.CancelledError:
            note(f"\n{shell.name}: the installation continues there; repeat the command to go on")
            raise

    async def _upload(self, shell: RootShell, architecture: str) -> str:
        """Sends a host the install script, and a package that it cannot download. Returns the release's address."""
        source = await self._source(architecture)
        await shell.run(f"rm -rf {_UPLOADS} && mkdir -p {_UPLOADS}", "prepare the installation")
        await shell.upload(_HERE / "install.sh", _UPLOADS)
        if isinstance(source, str):
            return source
        for name in (_CHECKSUMS, _file_name(architecture)):
            await shell.upload(source / name, _UPLOADS)
        return _UPLOADS

    async def _source(self, architecture: str) -> str | Path:
        """Returns the URL of a release, or a local directory that has the package for an architecture."""
        what = f"cannot find the package of orch {VERSION} for {architecture}"
        if "://" in self._release:
            return self._release
        if self._release:
            for name in (_file_name(architecture), _CHECKSUMS):
                if not Path(self._release, name).is_file():  # noqa: ASYNC240 -- a local directory
                    advice = "download it from the release, or build one in a checkout with tools/build_release.py"
                    raise CliError(what, f"{self._release} has no file {name}", advice)
            return Path(self._release)

        directory = self._scratch / architecture
        async with self._building:
            if (directory / _CHECKSUMS).exists():
                return directory
            if own_archive := _own_archive(architecture):
                await _wrap(own_archive, directory / _file_name(architecture))
            elif _RELEASE_ADDRESS.exists():
                return _RELEASE_ADDRESS.read_text()
            elif _BUILD_RELEASE.exists() and sys.platform == "linux":
                note(f"building the package for {architecture} from this checkout, which takes about a minute")
                await _run(sys.executable, _BUILD_RELEASE, "--architecture", architecture, "--directory", directory)
            else:
                advice = "build a release on Linux with tools/build_release.py, and add --release DIRECTORY or URL"
                raise CliError(what, "this copy of orch does not come from a published release", advice)
        return directory


def _file_name(architecture: str) -> str:
    return f"orch_{VERSION}_{architecture}.deb"


def _own_archive(architecture: str) -> Path | None:
    """Returns the archive that this program was unpacked from, if it is installed and has this architecture."""
    archive = Path("/usr/lib/orch", f"{Path(sys.prefix).name}.tar.zst")
    control = Path(sys.prefix, "share/deb/files/DEBIAN/control")
    if archive.exists() and f"Architecture: {architecture}" in control.read_text().splitlines():
        return archive
    return None


async def _wrap(archive: Path, package: Path) -> None:
    """Makes this node's package again, because apt does not keep it, and writes its checksum beside it."""
    package.parent.mkdir(exist_ok=True)
    await _run("sh", Path(sys.prefix, "share/deb/wrap.sh"), archive, package)
    digest = hashlib.sha256(await asyncio.to_thread(package.read_bytes)).hexdigest()
    package.with_name(_CHECKSUMS).write_text(f"{digest}  {package.name}\n")


async def _run(*command: str | Path) -> None:
    process = await asyncio.create_subprocess_exec(*command)
    if await process.wait():
        raise CliError("cannot build the package", "see the error above", "fix that, or add --release DIRECTORY or URL")
