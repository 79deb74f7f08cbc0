"""Gives a playground's nodes what rented servers have: the real iptables, ufw, firewalld and dockerd.

tests/scripts/install-firewalls.sh unpacks the programs. They run through on-host.sh, which gives each node its own
configuration. The tests and orchd find the same wrappers on PATH.
"""

import os
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from orch_playground import power
from orch_playground.layout import NodeLayout
from orch_playground.processes import kill_until_gone, with_directory_option
from support.cluster.playground_driver import ORCH, Playground, Result, wait_for
from support.cluster.shared_playgrounds import running_playground
from support.docker.clients import CACHE

IPTABLES = tuple(f"{family}{suffix}" for family in ("iptables", "ip6tables") for suffix in ("", "-save", "-restore"))
_ON_HOST = Path(__file__).with_name("on-host.sh")
_OWN_CONFIGURATION = ("default", "firewalld", "iptables", "ufw")
_COMMAND_TIMEOUT_S = 150
_START_TIMEOUT_S = 90
_BUS = """\
<busconfig>
  <listen>unix:path=/run/dbus/system_bus_socket</listen>
  <policy context="default"><allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/></policy>
</busconfig>
"""


@dataclass
class Host:
    """A playground node, as its administrator sees it."""

    node: NodeLayout
    #: The directory with the node's own /etc, /run and /var/lib.
    files: Path
    #: The address at which other hosts reach this host.
    address: str
    _daemons: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)

    def shell(self, script: str, *, ok: bool = True, quiet: bool = False, stdin: str = "") -> Result:
        """Runs shell commands as root on the host. They must succeed unless ``ok`` is False.

        Unless ``quiet`` is set, the commands and their output are printed, so that a failure shows the whole session.
        """
        env = {"PATH": f"{ORCH.parent}:{os.environ['PATH']}", "ORCH_HOST": f"unix://{self.node.manager_socket}"}
        process = subprocess.run(
            ["nsenter", f"--net={self.node.namespace_path}", "sh", "-ec", script],
            input=stdin,
            capture_output=True,
            text=True,
            timeout=_COMMAND_TIMEOUT_S,
            check=False,
            env=os.environ | env,
        )
        result = Result(process.returncode, process.stdout, process.stderr)
        if not quiet:
            print(f"{self.node.hostname}# {script}\n{result.stdout}{result.stderr}", end="")
        assert not ok or result.status == 0, f"{script} on {self.node.hostname}: {result}"
        assert "Traceback" not in result.stderr, result.stderr
        assert "client.notice" not in result.stderr, "a notice must be printed as a sentence"
        return result

    def enable_ufw(self) -> None:
        """Enables ufw with its default settings, and allows SSH."""
        self.shell("ufw allow 22/tcp; ufw --force enable")

    def start_firewalld(self) -> None:
        """Starts firewalld with its default settings, on a message bus of its own."""
        (self.files / "run/dbus").mkdir()
        (self.files / "run/dbus/bus.conf").write_text(_BUS)
        self._start("dbus", "dbus-daemon", "--nofork", "--config-file=/run/dbus/bus.conf")
        wait_for((self.files / "run/dbus/system_bus_socket").exists, "the message bus", _START_TIMEOUT_S)
        self._start("firewalld", "firewalld", "--nofork", "--nopid")
        self._wait_until_ready("firewalld", "firewall-cmd --state")

    def start_docker(self) -> None:
        """Starts dockerd with the default settings of its network. Its cgroups are removed with the playground's."""
        # In a PID namespace, containerd and the containers cannot outlive the daemon.
        contained = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-ec")
        # The new /proc needs the protection of on-host.sh again, because dockerd raises the machine's limit of keys.
        protection = "mount --bind -o ro /proc/sys/kernel /proc/sys/kernel"
        options = "--storage-driver vfs --exec-opt native.cgroupdriver=cgroupfs"
        options += f" --cgroup-parent {self.node.cgroup_parent}-docker"
        self._start("dockerd", *contained, f"{protection}; exec dockerd {options}")
        self._wait_until_ready("dockerd", "docker info")

    def stop_docker(self) -> None:
        """Stops dockerd as systemd would. Its firewall rules stay."""
        daemon = self._daemons.pop("dockerd")
        os.kill(int(Path(f"/proc/{daemon.pid}/task/{daemon.pid}/children").read_text()), signal.SIGTERM)
        daemon.wait(_START_TIMEOUT_S)

    def import_docker_image(self, busybox: str) -> None:
        """Gives dockerd the image `test:1`, which contains only busybox."""
        programs = self.files / "image/bin"
        programs.mkdir(parents=True)
        shutil.copy(busybox, programs / "busybox")
        for name in ("sh", "httpd", "wget"):
            (programs / name).symlink_to("busybox")
        self.shell(f"tar -cC {programs.parent} . | docker import - test:1")

    def rules(self) -> list[str]:
        """Returns the host's iptables rules and policies of both IP versions."""
        saved = self.shell("iptables -S; ip6tables -S", quiet=True)
        assert not saved.stderr, "iptables must understand all the rules in its tables"
        return saved.stdout.splitlines()

    def uninstall_orch(self) -> None:
        """Stops orch's processes, and runs the real script that uninstalls it."""
        for daemon in power.processes_of_part(self.node, power.DAEMON):
            daemon.send(signal.SIGPWR)
        wait_for(lambda: not power.processes_of_part(self.node, power.DAEMON), "orchd to exit", _START_TIMEOUT_S)
        assert not kill_until_gone(lambda: with_directory_option(self.node.run_dir), _START_TIMEOUT_S)
        self.shell(shlex.join([str(_ON_HOST.with_name("uninstall-on-host.sh")), str(self.node.state_dir), sys.prefix]))

    def power_off(self) -> None:
        """Kills the host's daemons."""
        for daemon in self._daemons.values():
            daemon.kill()
            daemon.wait()

    def _start(self, name: str, *command: str) -> None:
        enter = ("nsenter", f"--net={self.node.namespace_path}", _ON_HOST, self.files.parent)
        with (self.files / f"{name}.log").open("ab") as log:
            self._daemons[name] = subprocess.Popen([*enter, *command], stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def _wait_until_ready(self, name: str, check: str) -> None:
        def is_ready() -> bool:
            assert self._daemons[name].poll() is None, (self.files / f"{name}.log").read_text()
            return self.shell(check, ok=False, quiet=True).status == 0

        wait_for(is_ready, f"{name} on {self.node.hostname}", _START_TIMEOUT_S, pause_s=0.5)


@contextmanager
def real_hosts(playground: Playground, *programs: str, packages: str = "firewalls") -> Iterator[list[Host]]:
    """Runs a playground without a cluster, and yields its hosts. No firewall is active yet.

    Args:
        playground: The playground to start.
        programs: The programs that the hosts have on their PATH, such as "ufw".
        packages: "firewalls" for this distribution's versions, or "firewalls-debian-13".
    """
    if not (CACHE / packages).exists():
        pytest.skip(f"{CACHE / packages} is missing: run tests/scripts/install-firewalls.sh --long")
    wrappers, directory = playground.folder / "bin", playground.folder / "hosts"
    wrappers.mkdir()
    for program in programs:
        (wrappers / program).write_text(f'#!/bin/sh\nexec "{_ON_HOST}" {directory} {program} "$@"\n')
        (wrappers / program).chmod(0o755)
    # The commands that orch prints may start with sudo, which would reset PATH.
    (wrappers / "sudo").symlink_to(shutil.which("env") or "env")
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        patch.setenv("PATH", str(wrappers), prepend=os.pathsep)
        stack.enter_context(running_playground(playground, "--no-cluster"))
        hosts = [_create_host(node, directory, CACHE / packages) for node in playground.nodes]
        for host in hosts:
            # The kernel gives the inode of a deleted namespace to a later one.
            stack.callback(host.files.rename, directory / host.node.hostname)
            stack.callback(host.power_off)
        yield hosts


def _create_host(node: NodeLayout, directory: Path, packages: Path) -> Host:
    files = directory / str(node.namespace_path.stat().st_ino)
    for name in ("run/lock", "var/lib"):
        (files / name).mkdir(parents=True)
    for name in _OWN_CONFIGURATION:
        shutil.copytree(packages / "etc" / name, files / "etc" / name)
    (files / "packages").symlink_to(packages)
    return Host(node, files, str(node.address))
