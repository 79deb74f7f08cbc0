"""Several real manager processes on loopback, with certificates of one cluster, as orchd would start them."""

import asyncio
import itertools
import signal
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

from orch_agent.daemon import certificate_renewal
from orch_agent.daemon.bootstrap import FirstNodeTrust, create_trust
from orch_consensus.datastore import Member
from orch_manager import datastores
from orch_proto import control_pb2 as control
from orch_proto.control_pb2_grpc import ControlStub
from orch_proto.datastore_pb2 import DatastoreSpec
from orch_proto.objects_pb2 import ChangeAction, Cluster, Node, StoreChanges
from orch_proto.specs_pb2 import ClusterSpec, ConfigSpec, NodeAvailability, NodeRole
from orch_proto.types_pb2 import Annotations, ObjectKind
from orch_rpc.addresses import Address
from orch_rpc.channels import unix_channel
from orch_rpc.errors import OrchError, rpc_errors
from orch_rpc.identity import Identity, IdentityStore
from orch_rpc.tokens import JoinToken
from support.free_ports import free_ports, is_listening

CLUSTER_ID = "c" * 25
WAIT_S = 30.0


async def until(condition: Callable[[], Awaitable[bool]], what: str, *, within_s: float = WAIT_S) -> None:
    """Polls a condition, and fails with the last error on timeout."""
    deadline, last = time.monotonic() + within_s, ""
    while time.monotonic() < deadline:
        try:
            if await condition():
                return
        except OrchError as error:
            last = str(error)
        await asyncio.sleep(0.02)
    raise AssertionError(f"not in {within_s:g} s: {what} {last}")


async def write(stub: ControlStub, name: str) -> None:
    """Creates a config."""
    spec = ConfigSpec(annotations=Annotations(name=name), data=b"x")
    with rpc_errors("write"):
        await stub.Create(control.CreateRequest(spec=control.Spec(config=spec)), timeout=15)


async def remove(stub: ControlStub, name: str) -> None:
    """Removes a config."""
    with rpc_errors("remove"):
        await stub.Remove(control.RemoveRequest(kind=ObjectKind.OBJECT_KIND_CONFIG, reference=name), timeout=15)


class ManagerNode:
    """One manager process and its directories."""

    def __init__(self, directory: Path, name: str, python: str = sys.executable) -> None:
        self.directory = directory / name
        self.directory.mkdir()
        self.name = name
        self.address = Address("127.0.0.1", free_ports(2))
        self.identities = IdentityStore(self.directory)
        self.node_id = ""
        self.process: asyncio.subprocess.Process | None = None
        self.python = python
        #: What Python runs.
        self.program = ["-m", "orch_manager"]
        self.startup_args: list[str | Path] = []
        self._starts = 0

    @property
    def socket(self) -> Path:
        """The path of the local Unix socket."""
        return self.directory / "manager.sock"

    @property
    def log(self) -> str:
        """The log output so far."""
        return "".join(path.read_text() for path in sorted(self.directory.glob("log*")))

    def install_identity(self, identity: Identity) -> None:
        """Installs the node's certificate."""
        self.identities.save(identity)
        self.node_id = identity.name

    async def start(self, *extra_args: str | Path) -> None:
        """Starts the process and waits for its socket."""
        self.socket.unlink(missing_ok=True)
        arguments = ["--state-dir", self.directory / "state", "--run-dir", self.directory, "--node-id", self.node_id]
        arguments += ["--identity-dir", self.directory, "--listen-address", str(self.address), "--metrics-address", ""]
        arguments += ["--unlock-key-file", self.directory / "unlock.key", "--problem-file", self.directory / "problem"]
        self._starts += 1
        with (self.directory / f"log{self._starts}").open("w") as log:
            self.process = await asyncio.create_subprocess_exec(
                self.python, *self.program, *map(str, (*arguments, *self.startup_args, *extra_args)),
                stderr=log,
            )  # fmt: skip
        deadline = time.monotonic() + WAIT_S
        while not is_listening(self.socket):
            assert self.process.returncode is None, f"{self.name} ended at its start: {self.log}"
            assert time.monotonic() < deadline, f"{self.name} did not open its socket: {self.log}"
            await asyncio.sleep(0.01)

    async def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Stops the process and returns its exit status."""
        assert self.process is not None
        if self.process.returncode is None:
            self.process.send_signal(number)
        async with asyncio.timeout(WAIT_S):
            return await self.process.wait()

    async def wait_for_exit(self) -> int:
        """Waits for the process to exit and returns its exit status."""
        assert self.process is not None
        async with asyncio.timeout(WAIT_S):
            return await self.process.wait()

    # ---- user actions --------------------------------------------------------------------------------

    @asynccontextmanager
    async def control(self) -> AsyncIterator[ControlStub]:
        """Connects to this manager's control API."""
        async with unix_channel(self.socket) as channel:
            yield ControlStub(channel)

    async def info(self, *, stale: bool = False) -> control.ClusterInfoResponse:
        """Returns the cluster status from this manager."""
        async with self.control() as stub:
            with rpc_errors("ask"):
                metadata = (("orch-stale", "1"),) if stale else ()
                return await stub.ClusterInfo(control.ClusterInfoRequest(), timeout=10, metadata=metadata)

    async def write(self, name: str) -> None:
        """Creates a config."""
        async with self.control() as stub:
            await write(stub, name)

    async def remove(self, name: str) -> None:
        """Removes a config."""
        async with self.control() as stub:
            await remove(stub, name)

    async def names(self, *, stale: bool = False) -> set[str]:
        """Returns the config names that this manager sees."""
        async with self.control() as stub:
            with rpc_errors("read"):
                request = control.ListRequest(kind=ObjectKind.OBJECT_KIND_CONFIG, stale=stale)
                response = await stub.List(request, timeout=15)
        return {item.config.spec.annotations.name for item in response.objects}

    async def node(self, node_id: str) -> Node:
        """Returns a node as this manager sees it."""
        async with self.control() as stub:
            with rpc_errors("read"):
                request = control.GetRequest(kind=ObjectKind.OBJECT_KIND_NODE, reference=node_id)
                return (await stub.Get(request, timeout=15)).object.node

    async def update_cluster(self, spec: ClusterSpec) -> Cluster:
        """Updates the cluster spec."""
        found = (await self.info()).cluster
        request = control.UpdateRequest(
            kind=ObjectKind.OBJECT_KIND_CLUSTER, id=found.id, spec=control.Spec(cluster=spec)
        )
        async with self.control() as stub:
            with rpc_errors("update the cluster"):
                return (await stub.Update(request, timeout=10)).object.cluster

    async def set_role(self, node_id: str, role: NodeRole.ValueType) -> control.UpdateResponse:
        """Promotes or demotes a node."""
        node = await self.node(node_id)
        node.spec.desired_role = role
        request = control.UpdateRequest(kind=ObjectKind.OBJECT_KIND_NODE, id=node_id, spec=control.Spec(node=node.spec))
        async with self.control() as stub:
            with rpc_errors("change the role"):
                return await stub.Update(request, timeout=15)


class ManagerCluster:
    """The managers of one cluster."""

    def __init__(self, directory: Path, python: str = sys.executable) -> None:
        self._python = python
        self._directory = directory
        self._numbers = itertools.count(2)
        self.nodes: list[ManagerNode] = []
        self.trust: FirstNodeTrust

    async def bootstrap(self, datastore: DatastoreSpec | None = None, *, schema_version: int = 0) -> ManagerNode:
        """Bootstraps the cluster with its first manager, in etcd if a datastore is given.

        Only a manager of 0.2.0 needs the schema version, which later managers set themselves.
        """
        first = ManagerNode(self._directory, "m1", self._python)
        self.trust = create_trust(CLUSTER_ID, "n" * 25)
        first.install_identity(self.trust.identity)
        cluster = Cluster(id=CLUSTER_ID, root_ca=self.trust.root_ca, schema_version=schema_version)
        cluster.spec.annotations.name = "default"
        node = Node(id=first.node_id, role=NodeRole.NODE_ROLE_MANAGER, certificate=self.trust.node_certificate)
        node.spec.desired_role = NodeRole.NODE_ROLE_MANAGER
        node.spec.annotations.name = first.name
        node.spec.availability = NodeAvailability.NODE_AVAILABILITY_ACTIVE
        changes = StoreChanges()
        changes.changes.add(action=ChangeAction.CHANGE_ACTION_CREATE).object.cluster.CopyFrom(cluster)
        changes.changes.add(action=ChangeAction.CHANGE_ACTION_CREATE).object.node.CopyFrom(node)
        bootstrap = first.directory / "bootstrap.pb"
        bootstrap.write_bytes(changes.SerializeToString())
        first.startup_args = ["--bootstrap", bootstrap]
        if datastore is not None:
            member = Member(datastores.new_raft_id(), first.node_id, str(first.address))
            await datastores.create_state(first.directory / "state", member, CLUSTER_ID, datastore)
        self.nodes.append(first)
        await first.start()
        return first

    async def join(self, through: ManagerNode | None = None, *, start: bool = True, token: str = "") -> ManagerNode:
        """Adds a manager, by default with the cluster's first manager join token."""
        through = through or self.nodes[0]
        node = ManagerNode(self._directory, f"m{next(self._numbers)}", self._python)
        root_ca = self.trust.root_ca
        token = token or JoinToken(root_ca.certificate_digest, root_ca.join_tokens.manager).to_text()
        joined = await certificate_renewal.join(through.address, token, hostname=node.name)
        node.install_identity(joined.identity)
        node.startup_args = ["--join", str(through.address)]
        self.nodes.append(node)
        if start:
            await node.start()
        return node

    async def voters(self, count: int) -> None:
        """Waits until the given number of managers are voters."""

        async def reached() -> bool:
            info = await self.alive()[0].info()
            return sum(1 for member in info.members if not member.learner) == count and bool(info.leader_node_id)

        await until(reached, f"{count} managers vote")

    def alive(self) -> list[ManagerNode]:
        """The managers whose process is running."""
        return [node for node in self.nodes if node.process is not None and node.process.returncode is None]

    async def leader(self, *, besides: str = "") -> ManagerNode:
        """Returns the leader once all running managers agree on it."""
        found = ""

        async def agreed() -> bool:
            nonlocal found
            leaders = {(await node.info()).leader_node_id for node in self.alive()}
            found = next(iter(leaders))
            return len(leaders) == 1 and found not in ("", besides)

        await until(agreed, "all agree on a leader")
        return next(node for node in self.nodes if node.node_id == found)

    async def stop(self) -> None:
        """Stops all managers."""
        for node in self.alive():
            assert node.process is not None
            if node.process.returncode is None:
                node.process.kill()
                await node.process.wait()


@asynccontextmanager
async def managers(
    directory: Path, count: int, datastore: DatastoreSpec | None = None
) -> AsyncIterator[ManagerCluster]:
    """Runs a cluster with the given number of voting managers."""
    cluster = ManagerCluster(directory)
    try:
        await cluster.bootstrap(datastore)
        for _ in range(count - 1):
            await cluster.join()
        await cluster.voters(count)
        yield cluster
    finally:
        await cluster.stop()


@contextmanager
def raises_with(kind: type[OrchError], *words: str) -> Iterator[None]:
    """Expects an error that contains the given text."""
    try:
        yield
    except kind as error:
        text = str(error)
        for word in words:
            assert word in text, text
    else:
        raise AssertionError(f"no {kind.__name__} was raised")
