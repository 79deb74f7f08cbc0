"""Two rented servers become a cluster: every refusal of `init` and `join` changes nothing, and its advice works."""

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from orch_rpc.channels import is_listening
from support.cluster.playground_driver import ORCH, Playground, Result, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.network.netlab import tool

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
STACK = """
services:
  web:
    image: test:1
    command: [httpd, -f, -h, /bin]
    stop_signal: KILL
    deploy: {placement: {constraints: [node.hostname==node-1]}}
  client:
    image: test:1
    stop_signal: KILL
    deploy: {placement: {constraints: [node.hostname==node-2]}}
"""
#: Shows a daemon the files in the directory $0 in place of those that the check of a host reads.
DISGUISE = """
    mount --bind $0/kernel /proc/sys/kernel/osrelease
    mount --rbind /sys/fs/cgroup $0/fs/cgroup
    mount --rbind $0/fs /sys/fs
    exec "$@"
"""


class Server:
    """A playground node whose daemon has no address in its options, and which has a public address."""

    def __init__(self, playground: Playground, number: int) -> None:
        self._playground = playground
        self._node = playground.node_layout(number)
        self.public = f"203.0.113.{number}"
        self.files = playground.folder / f"files-{number}"
        self.shell(f"ip address add {self.public}/24 dev eth0; ip route replace default via 203.0.113.254")

    def shell(self, script: str) -> None:
        tool(str(self._node.namespace_path), "sh", "-ec", script)

    def orch(self, *arguments: str, ok: bool = True) -> Result:
        return self._playground.orch(*arguments, node=self._node.number, ok=ok)

    def refusal(self, *arguments: str) -> str:
        """Runs a command that must fail without leaving any state, and returns its error."""
        before = sorted(self._node.state_dir.iterdir())
        result = self.orch(*arguments, ok=False)
        assert result.status != 0
        assert sorted(self._node.state_dir.iterdir()) == before
        return result.stderr

    @contextmanager
    def running(self) -> Iterator[None]:
        node = self._node
        for name in ("cgroup", "selinux"):
            (self.files / "fs" / name).mkdir(parents=True)
        shutil.copyfile("/proc/sys/kernel/osrelease", self.files / "kernel")
        self._playground.kill("orchd", node.number)
        wait_for(lambda: not is_listening(node.run_dir / "orchd.sock"), "the killed daemon to close its socket", 60)
        command = ["nsenter", f"--net={node.namespace_path}", "unshare", "--mount", "sh", "-ec", DISGUISE, self.files]
        command += [ORCH.with_name("orchd"), "--state-dir", node.state_dir, "--run-dir", node.run_dir]
        command += ["--cgroup-parent", node.cgroup_parent, "--hostname", node.hostname]
        with node.log_file.open("ab") as log, subprocess.Popen(command, stdout=log, stderr=log) as daemon:
            try:
                wait_for(lambda: is_listening(node.run_dir / "orchd.sock"), "the daemon", 60)
                yield
            finally:
                daemon.kill()


def create_cluster(first: Server) -> None:
    """The host has Docker's bridge, a second address on its public interface, and a private network."""
    first.shell("""
        ip link add docker0 up type bridge; ip address add 172.17.0.1/16 dev docker0
        ip link add eth1 up type veth peer name switch; ip link set switch up; ip address add 192.168.77.1/24 dev eth1
    """)
    error = first.refusal("cluster", "init", "--advertise-addr", "198.51.100.1")
    assert "NAT" in error
    assert "use --advertise-addr 192.168.77.1" in error
    output = first.orch("cluster", "init").stdout
    assert "uses the private address 192.168.77.1 (eth1)" in output
    assert "also has 203.0.113.1 (eth0)." in output


def join_cluster(first: Server, second: Server) -> None:
    """The second host has an old kernel, is not on the private network, and at first is behind NAT."""
    join = ("cluster", "join", "--token", first.orch("cluster", "token", "--quiet", "worker").stdout.strip())
    (second.files / "kernel").write_text("5.10.0-28-amd64\n")
    assert "orch needs 5.14" in second.refusal(*join, first.public)
    (second.files / "kernel").write_text("6.1.0\n")

    second.shell("ip route add unreachable 192.168.77.0/24")  # Saves the wait for a timeout.
    for manager in ("192.168.77.1", first.public):
        assert "orch node set-address --advertise-addr PUBLIC_ADDRESS" in second.refusal(*join, manager)
    first.orch("node", "set-address", "--advertise-addr", first.public)

    second.shell("""
        ip address add 203.0.113.99/24 dev eth0
        nft 'table ip cloud { chain out { type nat hook postrouting priority 100; oif eth0 snat to 203.0.113.99; }; }'
    """)
    assert "NAT changes the source to 203.0.113.99" in second.refusal(*join, first.public)
    second.shell("nft delete table ip cloud; ip address delete 203.0.113.99/24 dev eth0")
    second.shell("ip link add eth1 up type veth peer name switch; ip address add fd00::2/64 dev eth1 nodad")
    error = second.refusal(*join, "--data-path-addr", "fd00::2", first.public)
    assert "same IP version" in error
    assert f"use --data-path-addr {second.public}" in error
    assert "node-2" not in first.orch("node", "ls").stdout

    (second.files / "fs/selinux/enforce").write_text("1")
    assert "SELinux is enforcing" in second.orch(*join, first.public).stdout


def test_two_servers_become_a_cluster(tmp_path: Path, busybox: str) -> None:
    """Status then names SELinux without an alarm, and notices when a node loses its data-path address."""
    playground = Playground(f"check-{os.getpid()}", unique_subnet(5), tmp_path, managers=1, workers=1)
    with running_playground(playground, "--no-cluster"):
        first, second = Server(playground, 1), Server(playground, 2)
        with first.running(), second.running():
            create_cluster(first)
            join_cluster(first, second)
            assert "On node-2, SELinux is enforcing" in first.orch("status", ok=False).stdout
            assert "SELinux" not in str(
                json.loads(first.orch("status", "--format", "json", ok=False).stdout)["problems"]
            )
            build_test_image(playground, Path(busybox))
            playground.deploy("app", STACK, limit_s=120)
            fetch = ("exec", "app_client", "timeout", "3", "wget", "-qO/dev/null", "http://web/busybox")
            wait_for(lambda: first.orch(*fetch, ok=False).status == 0, "the overlay", 60)

            def is_reported() -> bool:
                return "has the data-path address 198.51.100.20" in first.orch("status", ok=False).stdout

            second.shell("ip link set switch up; ip address add 198.51.100.20/32 dev eth1")
            second.orch("node", "set-address", "--data-path-addr", "198.51.100.20")
            second.shell("ip address delete 198.51.100.20/32 dev eth1")
            wait_for(is_reported, "the lost address in the status", 90, pause_s=1)
            tasks = first.orch("ps", "--quiet").stdout
            second.orch("node", "set-address", "--advertise-addr", second.public)
            wait_for(lambda: not is_reported(), "the problem to end", 60)
            wait_for(lambda: first.orch(*fetch, ok=False).status == 0, "the overlay at the new address", 60)
            assert first.orch("ps", "--quiet").stdout == tasks
