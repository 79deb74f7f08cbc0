"""Builds releases of the working tree for the virtual hosts, and installs their wheels as on a laptop."""

import fcntl
import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from functools import cache
from pathlib import Path

from orch_proto.version import VERSION
from support.guest import machine
from support.paths import ROOT

#: The switch of the virtual hosts serves this directory at `URL`.
RELEASES = machine.CACHE / "releases"
SERVER, PORT = "172.31.25.1", 8000
URL = f"http://{SERVER}:{PORT}"
_KEPT_RELEASES = 6


@cache
def release(version: str = VERSION, architecture: str = "amd64") -> Path:
    """Returns the directory of a release of the working tree under a version number, and builds it if necessary."""
    git = ["git", "-c", f"safe.directory={ROOT}", "ls-files", "-co", "--exclude-standard", ":!tests"]
    names = [name for name in subprocess.check_output(git, cwd=ROOT, text=True).splitlines() if (ROOT / name).is_file()]
    digest = hashlib.sha256(b"".join((ROOT / name).read_bytes() for name in sorted(names))).hexdigest()[:12]
    directory = RELEASES / f"{version}-{architecture}-{digest}"
    RELEASES.mkdir(parents=True, exist_ok=True)
    # A test may install on several hosts at once, from different threads.
    with RELEASES.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not directory.exists():
            _build(names, version, architecture, directory)
        directory.touch()
    return directory


def _build(names: list[str], version: str, architecture: str, directory: Path) -> None:
    """Builds a release from the named files of the working tree, after deleting the oldest releases."""
    for old in sorted(RELEASES.iterdir(), key=lambda path: path.stat().st_mtime)[:-_KEPT_RELEASES]:
        shutil.rmtree(old)
    with tempfile.TemporaryDirectory(dir=RELEASES) as name:
        tree = Path(name)
        subprocess.run(["cp", "--parents", *names, tree], cwd=ROOT, check=True)
        file = tree / "proto/orch_proto/version.py"
        file.write_text(re.sub('VERSION = ".*"', f'VERSION = "{version}"', file.read_text()))
        options = ["--architecture", architecture, "--address", address(directory)]
        subprocess.run([sys.executable, tree / "tools/build_release.py", *options], check=True)
        (tree / "dist").rename(directory)


def address(directory: Path) -> str:
    """Returns the URL at which the virtual hosts find a release."""
    return f"{URL}/{directory.name}"


def install_command(version: str = VERSION) -> str:
    """Returns the documented line that installs a release on a virtual host."""
    return f"curl -fsSL {address(release(version))}/install.sh | sh"


class Laptop:
    """Runs orch's command line outside the cluster, with ssh keys for the virtual hosts.

    Args:
        directory: becomes the home directory, and the first working directory.
        namespace: the network namespace of the hosts' switch.
        keys: the private keys for ssh.
    """

    def __init__(self, directory: Path, namespace: Path, keys: list[Path]) -> None:
        self.directory = self.working_directory = directory
        self._namespace = namespace
        (directory / "bin").mkdir(parents=True)
        options = "-F none -oStrictHostKeyChecking=no -oUserKnownHostsFile=/dev/null -oLogLevel=ERROR -oBatchMode=yes"
        options += "".join(f" -i {key}" for key in keys)
        (directory / "bin/ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} {options} "$@"\n')
        (directory / "bin/ssh").chmod(0o755)

    def install(self, version: str = VERSION) -> None:
        """Makes `orch` run the wheel of a release, instead of the working tree."""
        (wheel,) = release(version).glob("*.whl")
        shutil.rmtree(self.directory / "site", ignore_errors=True)
        shutil.unpack_archive(wheel, self.directory / "site", "zip")

    def orch(self, *arguments: str, ok: bool | None = True) -> str:
        """Runs a command, and returns both of its output streams. `ok` is whether it succeeds, or None for either."""
        environment = {name: value for name, value in os.environ.items() if not name.startswith("ORCH_")}
        environment["PATH"] = f"{self.directory}/bin:{os.environ['PATH']}"
        environment |= {"ORCH_CONFIG": f"{self.directory}/config", "PYTHONPATH": f"{self.directory}/site"}
        command = ["nsenter", f"--net={self._namespace}", sys.executable, "-m", "orch_cli.main", *arguments]
        print(f"{time.strftime('%T')} $ orch {' '.join(arguments)}", flush=True)
        result = subprocess.run(
            command,
            cwd=self.working_directory,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        print(f"{result.stdout}{time.strftime('%T')} exit status {result.returncode}\n", flush=True)
        assert ok in (None, result.returncode == 0), result.stdout
        return result.stdout
