"""Packs the running code into a source tree that ``deploy/install.sh`` installs on a host.

The wheel also contains this file as ``orch_installer/__main__.py``, so that ``python3 WHEEL/orch_installer`` sets up a
host. Nothing is installed at that point, so this file may import only the standard library. It must also start on a
Python that is too old for orch, so that the installer can say why it refuses that host.
"""

from __future__ import annotations

import io
import re
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from importlib.resources.abc import Traversable

#: What an installation needs from the checkout besides the packages. The wheel keeps it in `WHEEL_DIRECTORY`.
SUPPORT_FILES = (
    "LICENSE", "README.md", "pyproject.toml", "requirements-dev.lock", "deploy", "docs",
    "tools/build_hook.py", "tools/man_page.py",
)  # fmt: skip
WHEEL_DIRECTORY = "orch_installer"


def installer_archive() -> bytes:
    """Returns a .tar.gz whose ``deploy/install.sh`` installs the running code with the locked dependencies.

    It works from a checkout, an installed wheel and a wheel file, and needs neither git nor a network.
    """
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz", compresslevel=6) as archive:
        for name, content in source_files():
            entry = tarfile.TarInfo(name)
            # The mode and time are fixed, because Windows and zip files do not preserve modes, and a wheel cannot be
            # built from files older than 1980.
            entry.size = len(content)
            entry.mode = 0o755 if name.endswith(".sh") else 0o644
            entry.mtime = 10**9
            archive.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def source_files() -> Iterator[tuple[str, bytes]]:
    """Yields (path relative to the checkout's root, content) for each file that an installation needs."""
    # Find what contains the running code: the wheel file, site-packages, or cli/ in a checkout.
    home = next(path for path in Path(__file__).resolve().parents if path.is_file() or (path / "orch_cli").is_dir())
    site: Traversable = zipfile.Path(home) if home.is_file() else home
    from_wheel = (site / WHEEL_DIRECTORY).is_dir()
    support = site / WHEEL_DIRECTORY if from_wheel else home.parent
    for name in SUPPORT_FILES:
        yield from _walk(name, support / name)
    project = (support / "pyproject.toml").read_text(encoding="utf-8")
    (packages,) = re.findall(r"targets\.wheel\]\npackages = \[([^]]+)", project)
    for name in re.findall(r'"(.+?)"', packages):
        yield from _walk(name, site / Path(name).name if from_wheel else support / name)


def _walk(name: str, path: Traversable) -> Iterator[tuple[str, bytes]]:
    if not path.is_dir():
        yield name, path.read_bytes()
        return
    for child in sorted(path.iterdir(), key=lambda child: child.name):
        if child.name != "__pycache__" and not child.name.startswith("."):
            yield from _walk(f"{name}/{child.name}", child)


def _install_here(options: list[str]) -> int:
    if sys.platform != "linux":
        sys.exit("install: a node needs Linux; for the command line alone, install the wheel with pipx or pip")
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run(["tar", "-xzC", directory], input=installer_archive(), check=True)
        return subprocess.call(["bash", f"{directory}/deploy/install.sh", *options])


if __name__ == "__main__":
    sys.exit(_install_here(sys.argv[1:]))
