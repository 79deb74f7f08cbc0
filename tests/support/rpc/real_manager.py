"""Runs a real manager process with TLS, and issues certificates from its root CA."""

import asyncio
import signal
import socket
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from orch_agent.daemon.bootstrap import FirstNodeTrust, create_trust
from orch_proto import ca_pb2 as ca
from orch_proto.ca_pb2_grpc import CAStub
from orch_proto.control_pb2 import SetTeamRequest
from orch_proto.control_pb2_grpc import ControlStub
from orch_proto.objects_pb2 import ChangeAction, Cluster, Node, StoreChanges
from orch_proto.specs_pb2 import NodeAvailability, NodeRole
from orch_rpc.addresses import Address
from orch_rpc.certificates import Authority, new_key, new_request
from orch_rpc.channels import unix_channel
from orch_rpc.errors import rpc_errors
from orch_rpc.identity import Identity, IdentityStore
from orch_rpc.tls import manager_channel
from support.free_ports import free_ports, is_listening
from support.rpc.servers import TestCluster

CLUSTER_ID = "cluster1"
FIRST_MANAGER = "manager1"
_START_WAIT_S = 25.0


def _initial_state(trust: FirstNodeTrust, address: Address) -> StoreChanges:
    """Returns the initial state that orchd writes for a new cluster."""
    cluster = Cluster(id=CLUSTER_ID, root_ca=trust.root_ca)
    cluster.spec.annotations.name = "default"
    node = Node(id=FIRST_MANAGER, role=NodeRole.NODE_ROLE_MANAGER, certificate=trust.node_certificate)
    node.spec.annotations.name = "one"
    node.spec.desired_role = NodeRole.NODE_ROLE_MANAGER
    node.spec.availability = NodeAvailability.NODE_AVAILABILITY_ACTIVE
    node.manager.address = str(address)
    node.manager.leader = True
    changes = StoreChanges()
    for wrapper in (cluster, node):
        added = changes.changes.add(action=ChangeAction.CHANGE_ACTION_CREATE)
        getattr(added.object, type(wrapper).__name__.lower()).CopyFrom(wrapper)
    return changes


def _listens(host: str, port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((host, port)) == 0


class RealManager:
    """`python -m orch_manager` with an identity."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.address = Address("127.0.0.1", free_ports(2))
        self.socket = directory / "manager.sock"
        self.trust = create_trust(CLUSTER_ID, FIRST_MANAGER)
        root = Authority(self.trust.root_ca.certificate_pem, self.trust.root_ca.key_pem)
        #: Issues certificates with the manager's root CA.
        self.cluster = TestCluster(CLUSTER_ID, root)
        self.identities = IdentityStore(directory)
        self.log = directory / "log"
        self._process: asyncio.subprocess.Process | None = None

    async def start(self) -> None:
        self.identities.save(self.trust.identity)
        bootstrap = self.directory / "bootstrap.pb"
        bootstrap.write_bytes(_initial_state(self.trust, self.address).SerializeToString())
        arguments = ["--state-dir", self.directory / "state", "--run-dir", self.directory, "--node-id", FIRST_MANAGER]
        arguments += ["--bootstrap", bootstrap, "--identity-dir", self.directory, "--metrics-address", ""]
        arguments += ["--listen-address", str(self.address)]
        with self.log.open("wb") as log:
            self._process = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "orch_manager", *map(str, arguments), stderr=log
            )
        deadline = time.monotonic() + _START_WAIT_S
        while True:
            assert self._process.returncode is None, self.log.read_text()
            assert time.monotonic() < deadline, "the manager did not listen in time"
            ports = (self.address.port, self.address.port + 1)
            if is_listening(self.socket) and all(_listens(self.address.host, port) for port in ports):
                return
            await asyncio.sleep(0.02)

    async def stop(self) -> None:
        if self._process is not None and self._process.returncode is None:
            self._process.send_signal(signal.SIGKILL)
            await self._process.wait()

    def peak_memory_bytes(self) -> int:
        """Returns the most memory that the manager has had resident so far."""
        assert self._process is not None
        status = Path(f"/proc/{self._process.pid}/status").read_text()
        return int(status.partition("VmHWM:")[2].split()[0]) * 1024

    @asynccontextmanager
    async def as_local(self) -> Any:
        """Yields the CA and Control stubs, connected over the Unix socket."""
        async with unix_channel(self.socket) as channel:
            with rpc_errors("call"):
                yield CAStub(channel), ControlStub(channel)

    @asynccontextmanager
    async def as_identity(self, identity: Identity) -> Any:
        """Yields the CA and Control stubs, connected over TLS with the given identity."""
        async with manager_channel(self.address, identity) as channel:
            with rpc_errors("call"):
                yield CAStub(channel), ControlStub(channel)

    async def add_team(self, name: str) -> None:
        async with self.as_local() as (_, api):
            await api.SetTeam(SetTeamRequest(team={"name": name}))

    async def add_user(self, name: str, role: str, **fields: Any) -> Identity:
        key = new_key()
        request = ca.IssueUserCertificateRequest(
            csr_pem=new_request(key), user=name, role=ca.UserRole.Value(f"USER_ROLE_{role.upper()}"), **fields
        )
        async with self.as_local() as (authority, _):
            issued = await authority.IssueUserCertificate(request)
        return Identity(issued.certificate_pem, key, issued.root_pem)

    async def tokens(self, **rotate: bool) -> ca.JoinTokensResponse:
        async with self.as_local() as (authority, _):
            response: ca.JoinTokensResponse = await authority.JoinTokens(ca.JoinTokensRequest(**rotate))
            return response

    async def root_status(self) -> ca.RootStatusResponse:
        async with self.as_local() as (authority, _):
            response: ca.RootStatusResponse = await authority.RootStatus(ca.RootStatusRequest())
            return response


def with_manager(directory: Path, scenario: Callable[[RealManager], Awaitable[None]]) -> None:
    async def run() -> None:
        manager = RealManager(directory)
        try:
            await manager.start()
            async with asyncio.timeout(40):
                await scenario(manager)
        finally:
            await manager.stop()

    asyncio.run(run())
