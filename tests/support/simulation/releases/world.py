"""A cluster with visitors, and what a user can observe of it."""

import asyncio
from dataclasses import dataclass, field, replace
from unittest.mock import patch

from orch_cli.output.releases import history_rows
from orch_manager.relay.transfer_streams import TransferStreams
from orch_manager.state.task_states import should_run
from orch_model.services.readiness import awaits_ports
from orch_model.status.problem import ClusterProblem
from orch_proto import defaults
from orch_proto.control_pb2 import VolumeTransfer
from orch_proto.dispatcher_pb2 import TrafficReport
from orch_proto.node_pb2 import TransferredVolume
from orch_proto.objects_pb2 import Task
from orch_rpc.authorization import calling_as
from orch_rpc.callers import LOCAL
from support.simulation.client_harness import client
from support.simulation.releases.nodes import Backend, Facts, Process, ProgramNode
from support.simulation.releases.relays import Relays
from support.simulation.releases.stacks import HOST, MONITOR_S, File, Shape
from support.simulation.shop_harness import Cluster

_REPORT_S = 5
_CALM_S = MONITOR_S + 10
#: By then, the status must show that requests fail.
_NOTICED_S = 40
#: A new leader gives the nodes this long to find it, and only then replaces the tasks of a lost one.
_FIRST_HEARTBEAT_S = 30


@dataclass(frozen=True)
class View:
    """What a user finds at one moment."""

    processes: list[Process] = field(default_factory=list)
    #: The routes and ports at which a good program answers.
    answering: frozenset[str] = frozenset()
    #: The routes and ports that send some requests to a port on which nothing listens.
    misdirected: frozenset[str] = frozenset()
    proxy_protocol: bool = False
    #: The statuses that `orch stack history` prints, by release.
    history: dict[int, str] = field(default_factory=dict)
    problems: list[ClusterProblem] = field(default_factory=list)
    #: Whom the nodes let use the route. An empty entry stands for everyone.
    allowed: frozenset[tuple[str, ...]] = frozenset()

    def of(self, role: str) -> list[Process]:
        return [each for each in self.processes if each.role == role]

    @property
    def good_sites(self) -> list[Process]:
        return [each for each in self.of("site") if each.program == "good"]


class World(Cluster):
    """Three nodes, a client, and the user's own notes."""

    def __init__(self, shape: Shape) -> None:
        super().__init__(1, nodes=0)
        self.shape, self.api = shape, client(self)
        self.facts = Facts(on_btrfs=shape.standby, has_leases=shape.failover)
        self.nodes = [ProgramNode(number, self.facts) for number in range(3)]
        self.agents = list(self.nodes)
        self.relays = Relays(self.nodes, self.facts)
        self._patch = patch.object(TransferStreams, "open", self.relays.open)
        self._patch.start()
        self.requests_per_s = 10
        #: The file that was last deployed or restored, and the file of each release.
        self.file = File(release=0)
        self.files: dict[int, File] = {}
        #: The file that was last deployed. No rollback changes it.
        self.declared = self.file
        self.drained: set[str] = set()
        self.removed: set[str] = set()
        #: The volumes whose data was on a removed node, and that the user has not given up.
        self.lost: set[str] = set()
        self._leader_since_s = 0.0

    @property
    def site(self) -> str:
        return f"shop_{self.file.name}"

    @property
    def usable_nodes(self) -> list[ProgramNode]:
        """The nodes that could run the site with its data."""
        nodes = [node for node in self.nodes if node.connected and node.node_id not in self.drained]
        nodes = [node for node in nodes if node.diverged.isdisjoint(self.facts.writes)]
        return [node for node in nodes if node.disk >= self.facts.writes and not self.lost]

    def give_up(self, volume: str) -> None:
        """Notes that the user has accepted an empty volume."""
        self.lost.discard(volume)
        self.facts.writes[volume] = 0
        self.facts.write_times[volume].clear()
        for node in self.nodes:
            if volume in node.disk:
                node.disk[volume] = 0

    @property
    def processes(self) -> dict[str, Process]:
        return {key: process for node in self.nodes for key, process in node.processes.items()}

    async def start(self) -> None:
        await super().start()
        self._leader_since_s = asyncio.get_running_loop().time()
        self.stop_checking()  # those invariants share rules with the manager
        self._tasks.append(asyncio.create_task(self._visit()))
        await asyncio.sleep(1)

    async def finish(self) -> None:
        try:
            await super().finish()
        finally:
            self._patch.stop()

    async def settle(self) -> None:
        """Waits until no program that works has started or stopped for a while. Crash loops never end."""
        if not all(node.connected for node in self.nodes):
            await asyncio.sleep(self._leader_since_s + _FIRST_HEARTBEAT_S - asyncio.get_running_loop().time())
        is_waiting = any(should_run(task) and awaits_ports(task) for task in self.store.all(Task))
        if is_waiting and not self.shape.route and not self.shape.port:
            # A service that declares no port waits for those of its stable revision until the timeout, even if the new
            # revision has moved to another port. Its tasks have not settled before that.
            await asyncio.sleep(defaults.LISTEN_TIMEOUT_MS / 1000)
        last, calm_s = None, 0
        for _ in range(100):
            now = {key for key, each in self.processes.items() if each.role == "site" and "crashes" not in each.program}
            calm_s = calm_s + _REPORT_S if now == last else 0
            has_errors = self.shape.route and any(each.program == "answers 500" for each in self.processes.values())
            if calm_s >= (_NOTICED_S if has_errors else _CALM_S):
                self._fail_on_dead_loops()
                return
            last = now
            await asyncio.sleep(_REPORT_S)
        raise AssertionError("the cluster keeps replacing tasks that work")

    async def history(self) -> dict[int, str]:
        rows = history_rows(await self.api.stacks.history("shop"), in_full=False)
        for row in rows:
            self.files.setdefault(int(row["Release"]), replace(self.file, is_mixed=True))
        return {int(row["Release"]): row["Status"] for row in rows}

    async def look(self) -> View:
        nodes = [node for node in self.nodes if node.connected]
        reached = [(each.route_or_port, self._listener(each)) for node in nodes for each in node.backends()]
        sites = [(route_or_port, each) for route_or_port, each in reached if each and each.role == "site"]
        routed = [service for node in nodes for service in node.services if service.routes]
        return View(
            list(self.processes.values()),
            frozenset(route_or_port for route_or_port, each in sites if each.program == "good"),
            frozenset(route_or_port for route_or_port, each in reached if each is None),
            any(service.proxy_protocol for node in nodes for service in node.services),
            await self.history(),
            await self.api.cluster.status("shop"),
            frozenset(
                tuple(each.protected_hosts[HOST].allow_ips) if HOST in each.protected_hosts else () for each in routed
            ),
        )

    def _listener(self, backend: Backend) -> Process | None:
        process = self.processes.get(backend.task_id)
        if process is None or backend.port is None:
            return process
        return process if process.is_listening and process.port == backend.port else None

    async def _visit(self) -> None:
        """Sends requests to the route through the first node that is up. All nodes report what they have counted."""
        registry = self.manager.registry
        while self.shape.route:
            await asyncio.sleep(_REPORT_S)
            nodes = [node for node in self.nodes if node.node_id in registry.sessions]
            for node in nodes:
                report = TrafficReport(period_ms=_REPORT_S * 1000)
                if node is nodes[0] and self.requests_per_s:
                    self._count_requests(node, report)
                registry.traffic.record(node.node_id, report)

    def _count_requests(self, node: ProgramNode, report: TrafficReport) -> None:
        total = self.requests_per_s * _REPORT_S
        routed = [each for each in node.backends() if each.route_or_port == "route"]
        for service in (each for each in node.services if each.routes):
            backends = [each for each in routed if each.service_id == service.service_id]
            counts = {
                revision: report.counts.add(service_id=service.service_id, host=HOST, spec_version=revision)
                for revision in {0, *(each.revision for each in backends)}
            }
            for backend in backends:
                process, share = self._listener(backend), total // len(backends)
                for count in (counts[0], counts[backend.revision]):
                    count.requests += share
                    count.errors += share if process is None or process.program == "answers 500" else 0
                    count.successes = count.requests - count.errors
            if not backends and service.idle_after_ms:
                counts[0].in_flight = total
                self.manager.registry.traffic.record_requests(node.node_id, [service.service_id])
            elif not backends:
                counts[0].requests = counts[0].errors = total

    async def transfer(self, request: VolumeTransfer) -> list[TransferredVolume]:
        """Runs the leader's part of a move or a failover."""
        calling_as(LOCAL, "Control/TransferVolume")
        outputs = self.manager.control.transfers.transfer(request)
        return [output.transferred async for output in outputs if output.HasField("transferred")]

    async def move_volume(self, name: str, target: str) -> None:
        await self.transfer(VolumeTransfer(kind=VolumeTransfer.KIND_MOVE, name=name, target=target))

    async def fail_over(self, name: str) -> str:
        """Does what `orch volume failover` does if the user agrees. Returns what it has said."""
        plan = await self.api.volumes.plan_failover(name)
        request = VolumeTransfer(kind=VolumeTransfer.KIND_FAILOVER, name=name, snapshot_id=plan.snapshot_id)
        # A task can start on the new copy before the command returns.
        self.facts.may_lose = {each.name: each.backup_time_unix_ms for each in plan.volumes if plan.snapshot_id}
        said = "\n".join([plan.summary, *plan.warnings])
        self.facts.may_both_answer = bool(self.removed) and "may still be serving" in said
        try:
            switched = await self.transfer(request)
        finally:
            self.facts.may_lose = {}
            self.facts.may_both_answer = False
        self.lost -= {each.name for each in switched}
        return said
