#!/usr/bin/env python3
"""Unpacks the interpreter that orch's releases contain, from the conda-forge packages in deploy/package/python.lock.

deploy/prepare-host.sh runs this on a host whose own Python is too old for orch, and tools/build_release.py imports it.
Both files must therefore work on Debian 12's Python 3.11.

It needs Linux and zstd. Downloads are cached in ~/.cache/orch-release.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import urllib.request
import zipfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PACKAGING = ROOT / "deploy/package"
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "orch-release")
#: The kernel's name for each of Debian's architectures.
MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}
HOST_CERTIFICATES = "/etc/ssl/certs/ca-certificates.crt"


@dataclass(frozen=True)
class Component:
    """A bundled project, for the list of licences."""

    name: str
    version: str
    licence: str
    #: The contents of its licence files.
    texts: tuple[str, ...]


def run(*command: str | Path, **environment: str) -> None:
    """Runs a program, and exits if it fails. The program has then printed the reason."""
    settings = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    # pip.conf may ask for --user, which cannot be combined with --target.
    settings |= {"PIP_USER": "0", "PIP_ROOT_USER_ACTION": "ignore", "PIP_REQUIRE_VIRTUALENV": "0", **environment}
    if subprocess.run(command, env=settings, cwd=ROOT, check=False).returncode:
        sys.exit(f"This command has failed: {shlex.join(map(str, command))[:200]}")


def sha256(path: Path) -> str:
    """Returns a file's SHA-256 in hexadecimal."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def download(url: str, digest: str) -> Path:
    """Returns the cached file with the contents of a URL, and exits if it does not have the locked SHA-256."""
    path = CACHE / url.rpartition("/")[2]
    if path.exists() and sha256(path) == digest:
        return path
    try:
        with urllib.request.urlopen(url, timeout=120) as response:  # noqa: S310 -- the lock file's address
            content = response.read()
    except OSError as error:
        sys.exit(f"Cannot download {url}: {error}; behind a proxy, set https_proxy")
    if hashlib.sha256(content).hexdigest() != digest:
        sys.exit(f"{url} does not have the checksum in {PACKAGING}/python.lock")
    CACHE.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    return path


def unpack_conda_packages(group: str, tree: Path, prefix: str) -> list[Component]:
    """Unpacks a group of python.lock in `tree`, so that it works once that directory has the path `prefix`."""
    components = []
    tree.mkdir(exist_ok=True)
    for line in (PACKAGING / "python.lock").read_text().splitlines():
        if not line.startswith(f"{group} "):
            continue
        _, digest, url = line.split()
        with tempfile.TemporaryDirectory(dir=tree.parent) as name, zipfile.ZipFile(download(url, digest)) as package:
            scratch = Path(name)
            package.extractall(scratch)
            for part, directory in (("pkg", tree), ("info", scratch)):
                (archive,) = scratch.glob(f"{part}-*.tar.zst")
                run("tar", "--extract", "--zstd", "--no-same-owner", "--directory", directory, "--file", archive)
            entries = json.loads((scratch / "info/paths.json").read_text())["paths"]
            for entry in entries:
                if placeholder := entry.get("prefix_placeholder"):
                    relocate(tree / entry["_path"], placeholder, prefix, is_binary=entry["file_mode"] == "binary")
            index = json.loads((scratch / "info/index.json").read_text())
            # Python has its licence among its own files, and the others have theirs in either archive's info/.
            own = [tree / entry["_path"] for entry in entries if entry["_path"].endswith("/LICENSE.txt")]
            texts = read_texts([*own, *scratch.glob("info/licenses/**/*"), *tree.glob("info/licenses/**/*")])
            shutil.rmtree(tree / "info", ignore_errors=True)
            components.append(Component(index["name"], index["version"], index["license"], texts))
    return components


def relocate(path: Path, placeholder: str, prefix: str, *, is_binary: bool) -> None:
    """Replaces the long placeholder that conda's packages have for their directory, as conda's installers do.

    In a binary file, each C string keeps its length and is padded with zeros.
    """
    old, new = os.fsencode(placeholder), os.fsencode(prefix)

    def replace_in_string(match: re.Match[bytes]) -> bytes:
        return match[0].replace(old, new).ljust(len(match[0]), b"\0")

    content = path.read_bytes()
    if is_binary:
        path.write_bytes(re.sub(re.escape(old) + b"[^\0]*", replace_in_string, content))
    else:
        path.write_bytes(content.replace(old, new))


def read_texts(paths: Sequence[Path]) -> tuple[str, ...]:
    """Returns the contents of those paths that are files."""
    return tuple(path.read_text(errors="replace") for path in sorted(paths) if path.is_file())


def interpreter_of(tree: Path) -> Path:
    """Returns the real file of a tree's interpreter, such as bin/python3.15."""
    return (tree / "bin/python3").resolve()


def use_host_certificates(tree: Path) -> None:
    """Makes the bundled OpenSSL trust the host's certificate authorities, including those that were added locally."""
    shutil.rmtree(tree / "ssl")
    (tree / "ssl").mkdir()
    (tree / "ssl/cert.pem").symlink_to(HOST_CERTIFICATES)
    (tree / "ssl/certs").symlink_to(Path(HOST_CERTIFICATES).parent)


def unpack_for_this_machine(tree: Path) -> None:
    """Unpacks an interpreter that runs on this machine in `tree`, which must be an absolute path."""
    (architecture,) = (name for name, machine in MACHINES.items() if machine == platform.machine())
    unpack_conda_packages(architecture, tree, str(tree))
    use_host_certificates(tree)


def main() -> None:
    """Runs the command."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path, help="where to put it; the interpreter is DIRECTORY/bin/python3")
    arguments = parser.parse_args()
    if sys.platform != "linux" or platform.machine() not in MACHINES.values():
        sys.exit("The bundled Python runs only on Linux, on amd64 or arm64")
    os.umask(0o022)
    unpack_for_this_machine(arguments.directory.resolve())


if __name__ == "__main__":
    main()
