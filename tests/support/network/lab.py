"""A network namespace for a node, and another for a client outside it."""

import contextlib
import os
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

from orch_network.errors import ConnectionLost
from support.network.client import NetworkClient
from support.network.netlab import EchoServer, namespace_name, until


class Lab:
    """A node namespace with its network process, and a client namespace at 192.0.2.2."""

    NODE_ADDRESS, CLIENT_ADDRESS = "192.0.2.1", "192.0.2.2"

    def __init__(self) -> None:
        mark = f"{os.getpid()}-{secrets.token_hex(3)}"
        self.root = Path(tempfile.mkdtemp(prefix=f"orch-net-test-{mark}-", dir="/run"))
        self.node, self.client = namespace_name(f"{mark}-node"), namespace_name(f"{mark}-client")
        self.resolv_conf = self.root / "resolv.conf"
        self.resolv_conf.write_text("")
        self.netd: subprocess.Popen[bytes] | None = None
        self._servers: list[EchoServer] = []
        for name in (self.node, self.client):
            _ip("netns", "add", name)
            _ip("-n", name, "link", "set", "lo", "up")
        _ip("-n", self.node, "link", "add", "out0", "type", "veth", "peer", "name", "out0", "netns", self.client)
        for name, address in ((self.node, self.NODE_ADDRESS), (self.client, self.CLIENT_ADDRESS)):
            _ip("-n", name, "addr", "add", f"{address}/24", "dev", "out0")
            _ip("-n", name, "link", "set", "out0", "up")
        _ip("-n", self.node, "route", "add", "default", "via", self.CLIENT_ADDRESS)

    @property
    def node_path(self) -> str:
        return f"/run/netns/{self.node}"

    @property
    def client_path(self) -> str:
        return f"/run/netns/{self.client}"

    def task_path(self, task_id: str) -> str:
        return f"{self.root}/netns/task-{task_id}"

    def router_path(self, network_id: str) -> str:
        return f"{self.root}/netns/net-{network_id}"

    def link_to(self, other: Lab, own_address: str, peer_address: str) -> None:
        """Connects two nodes with a veth pair named ``wire0``, and gives each end a /24 address."""
        _ip("-n", self.node, "link", "add", "wire0", "type", "veth", "peer", "name", "wire0", "netns", other.node)
        for name, address in ((self.node, own_address), (other.node, peer_address)):
            _ip("-n", name, "addr", "add", f"{address}/24", "dev", "wire0")
            _ip("-n", name, "link", "set", "wire0", "up")

    # ---- the process -----------------------------------------------------------------------------------------------
    def start(self, keeper: socket.socket | None = None, *, python: str = sys.executable) -> None:
        """Starts the network process, logging to ROOT/netd.log. ``keeper`` becomes its channel and is closed here."""
        argv = ["nsenter", f"--net={self.node_path}", "--", python, "-I", "-m", "orch_network.netd"]
        argv += ["--root", str(self.root), "--node", "test", "--resolv-conf", str(self.resolv_conf)]
        with (self.root / "netd.log").open("ab") as log:
            self.netd = subprocess.Popen(
                argv,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=os.environ | ({"ORCH_KEEPER_FD": str(keeper.fileno())} if keeper is not None else {}),
                pass_fds=[keeper.fileno()] if keeper is not None else [],
            )
        if keeper is not None:
            keeper.close()

    def kill(self) -> None:
        """Kills the process with SIGKILL."""
        assert self.netd is not None
        self.netd.kill()
        self.netd.wait()

    def connect(self) -> NetworkClient:
        """Waits until the process responds and returns a client."""

        def attempt() -> NetworkClient | None:
            assert self.netd is not None
            assert self.netd.poll() is None, (self.root / "netd.log").read_text()
            with contextlib.suppress(ConnectionLost):
                client = NetworkClient(str(self.root / "network.sock"))
                client.stats()
                return client
            return None

        return until(attempt)

    # ---- servers ---------------------------------------------------------------------------------------------------
    def serve(self, path: str, name: str, port: int, *, kind: str = "tcp") -> EchoServer:
        """Starts a server in a namespace. It responds with its name and the client's address."""
        server = EchoServer(path, name, port, kind)
        self._servers.append(server)
        return server

    def close(self) -> None:
        for server in self._servers:
            server.close()
        if self.netd is not None and self.netd.poll() is None:
            self.netd.send_signal(signal.SIGKILL)
            self.netd.wait()
        for path in (self.root / "netns").glob("*"):
            subprocess.run(["umount", "-l", path], check=False, stderr=subprocess.DEVNULL)
        for name in (self.node, self.client):
            _ip("netns", "del", name)
        shutil.rmtree(self.root)


def _ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True)
