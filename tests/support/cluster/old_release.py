"""Hosts with an earlier release from Git's history, which can be upgraded to this tree.

Each node has its own installation. Scripts stand in for ssh and for the package; tests/e2e/guest/ runs the real
ones.
"""

import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import venv
import weakref
from collections.abc import Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from unittest.mock import patch

import pytest

from orch_cli.hosts import facts
from support.cluster import playground_driver
from support.cluster.playground_driver import ORCH, Playground, Result
from support.paths import ROOT

OLD_VERSION, OLD_COMMIT = "0.3.0", "3a13e412b"
#: The releases before it, which need the offline upgrade.
OLDER_COMMITS = {"0.1.0": "bb1a330b", "0.2.0": "f3c85391"}
#: For tests that upgrade this tree to itself.
NEXT_VERSION = "999.0.0"
_FOLDERS = ("agent", "cli", "client", "common", "gateway", "manager", "proto")

#: Runs the scripts for a host in a local shell, with that host's paths.
_SSH = f"""\
#!{sys.executable}
import os, re, subprocess, sys
home = os.path.join(os.path.dirname(sys.argv[0]), sys.argv[-2])
paths = {{
    {facts.ORCH!r}: home + "/orch",
    "^sh .*/install.sh .*": "",
    "^orch-activate": f"{{home}}/install {{os.getppid()}}",
    "/var/cache/orch-install": home + "/uploads",
    "(?<=9<)/root|/run/systemd/system|/etc/systemd/system|/var/lib/orch|/opt/orch(/current)?": home,
}}
with subprocess.Popen(["sh"], stdin=subprocess.PIPE, text=True, bufsize=1) as shell:
    for line in sys.stdin:
        for real, ours in paths.items():
            line = re.sub(real, ours, line)
        shell.stdin.write(line)
"""
#: $1 is the process of `orch node upgrade`.
_INSTALL = """\
#!/bin/sh -e
[ "$FAIL_ON" != {name} ] || {{ echo no space left; exit 1; }}
eval "$BEFORE_INSTALL"
echo '{paths}' > {paths_file}
{orch} playground kill --name {playground} {name} --part orchd --signal TERM
while grep -qs '{home}/bin/[o]rchd' /proc/[0-9]*/cmdline; do sleep 0.1; done
[ -z "$INTERRUPT" ] || kill -KILL $1
{orch} playground start --name {playground} {name}
"""


class OldHosts:
    """The installations of a playground's nodes. `orch` is the old command, and starts each node from its own.

    `commit` is the old release. Other keyword arguments replace values of `orch_proto.defaults` in both versions.
    """

    def __init__(self, playground: Playground, commit: str = OLD_COMMIT, /, **defaults: int) -> None:
        self._playground = playground
        # The accounts of the manager and gateway must be able to read this, so it cannot be in `tmp_path`.
        self._directory = Path(tempfile.mkdtemp(prefix="orch-hosts-", dir="/tmp"))
        self._directory.chmod(0o755)
        weakref.finalize(self, shutil.rmtree, self._directory)
        tree = _unpack_release(self._directory / "release", commit)
        laptop = self._directory / "laptop"
        _install(laptop, tree, defaults)
        self.orch = laptop / "bin/orch"
        _script(laptop / "bin/orchd", f'#!/bin/sh\nexec {self._directory}/"$(hostname)"/bin/orchd "$@"')
        _script(self._directory / "ssh", _SSH)
        for node in playground.nodes:
            home = self._directory / node.hostname
            installer = _INSTALL.format(
                name=node.hostname,
                home=home,
                paths=_import_paths(ROOT),
                paths_file=_install(home, tree, defaults),
                orch=self.orch,
                playground=playground.name,
            )
            _script(home / "install", installer)
            _script(home / "orch", f'#!/bin/sh\nexec {home}/bin/orch --host unix://{node.manager_socket} "$@"')

    def old_command(self) -> AbstractContextManager[object]:
        """Makes the playground use the old `orch` command within a block."""
        return patch.object(playground_driver, "ORCH", self.orch)

    def replace(self, hostname: str) -> None:
        """Replaces the installation of a stopped node with this tree, and corrects the old flags of its daemon."""
        home = self._directory / hostname
        next(home.glob("lib/*/site-packages/orch.pth")).write_text(_import_paths(ROOT))
        correction = 'import sys; sys.argv = [word.replace("-address", "-addr") for word in sys.argv]'
        _script(home / "bin/orchd", f"#!{home}/bin/python\n{correction}\n{ORCH.with_name('orchd').read_text()}")

    def install(self, hostname: str) -> None:
        """Upgrades one node with its installer alone, as an administrator without ssh does."""
        subprocess.run([self._directory / hostname / "install"], check=True, capture_output=True, timeout=150)

    def upgrade(
        self, *options: str, interrupt: bool = False, fail_on: str = "", before_install: str = "", through: int = 1
    ) -> Result:
        """Runs `orch node upgrade`.

        Args:
            options: more options of the command.
            interrupt: kills the command while the daemon of its first node is stopped.
            fail_on: the node whose installer fails.
            before_install: a shell command that runs on each node after all the checks.
            through: the manager to which the command connects.
        """
        path = f"{self._directory}:{os.environ['PATH']}"
        env = {
            "PATH": path,
            "INTERRUPT": "yes" if interrupt else "",
            "FAIL_ON": fail_on,
            "BEFORE_INSTALL": before_install,
        }
        destinations = [f"--ssh={node.hostname}={node.hostname}" for node in self._playground.nodes]
        options = (*options, "--release=http://release.invalid")
        return self._playground.orch(
            "node", "upgrade", *options, *destinations, env=env, ok=False, node=through, limit_s=150
        )


def old_python(folder: Path) -> str:
    """Installs the old release in a folder, and returns an interpreter that imports it."""
    _install(folder / "venv", _unpack_release(folder / "release", OLD_COMMIT), {})
    return str(folder / "venv/bin/python")


def _unpack_release(tree: Path, commit: str) -> Path:
    # The checkout may belong to the user who ran sudo.
    git = ["git", "-c", f"safe.directory={ROOT}", "-C", str(ROOT)]
    try:
        archive = subprocess.run([*git, "archive", commit, *_FOLDERS], capture_output=True, check=True).stdout
    except (FileNotFoundError, subprocess.CalledProcessError) as error:
        reason = f"the old release {commit} comes from Git's history (git fetch --unshallow): {error}"
        if os.environ.get("CI") == "true":
            pytest.fail(reason)
        pytest.skip(reason)
    tree.mkdir()
    subprocess.run(["tar", "-xC", tree], input=archive, check=True)
    subprocess.run([sys.executable, "-m", "compileall", "-qq", tree], check=True)
    return tree


def _install(home: Path, tree: Path, defaults: Mapping[str, int]) -> Path:
    """Creates an environment with a tree of orch and the tests' dependencies. Returns the file that names the tree."""
    venv.create(home, symlinks=True)
    for name in ("orch", "orchd"):
        _script(home / "bin" / name, f"#!{home}/bin/python\n{ORCH.with_name(name).read_text()}")
    paths_file = next(home.glob("lib/*/site-packages")) / "orch.pth"
    paths_file.write_text(_import_paths(tree))
    if defaults:  # Python reads these files in alphabetical order.
        line = f"import orch_proto.defaults; vars(orch_proto.defaults).update({defaults!r})"
        paths_file.with_name("orch_defaults.pth").write_text(line)
    return paths_file


def _import_paths(tree: Path) -> str:
    return "\n".join([*(str(tree / folder) for folder in _FOLDERS), sysconfig.get_path("purelib")])


def _script(path: Path, text: str) -> None:
    path.write_text(text)
    path.chmod(0o755)
