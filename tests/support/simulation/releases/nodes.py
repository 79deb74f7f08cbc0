"""Nodes that run the test's programs, keep data, and say what they would serve from what the leader has sent them."""

import asyncio
import math
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from orch_agent.assignments import Assignments
from orch_agent.ingress import desired
from orch_agent.network.desired_state import LocalNode, published_ports
from orch_agent.network.route_endpoints import route_endpoints
from orch_manager.dispatcher.node_liveness import SessionRegistry
from orch_manager.dispatcher.session import AgentSession
from orch_manager.state import task_states
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.dispatcher_pb2 import AssignmentSet, LeaseRequest, ServiceEndpoints
from orch_proto.node_pb2 import LocalVolume, NodeCall, NodeCallResult
from orch_proto.objects_pb2 import Task
from support.simulation.agents import Behaviour, SimulatedAgent, _Local
from support.simulation.cluster import MIB
from support.simulation.virtual_time import LoopClock

_LIFETIME_S = {"crashes": 0.5, "crashes late": 4, "completes": 1, "fails": 1, "fails late": 12, "ends on purpose": 15}
_STEP_S, _HEALTHY_AFTER_S = 0.05, 1
#: A program listens once it would pass a health check, except for these.
_LISTENS_AFTER_S = {"starts slowly": 20, "never listens": math.inf}


class Process(NamedTuple):
    """A program that a node has started."""

    task_id: str
    target_id: str
    service: str
    role: str
    release: int
    program: str
    port: int
    password: int
    listens_at_s: float

    @property
    def is_listening(self) -> bool:
        return bool(self.port) and asyncio.get_running_loop().time() >= self.listens_at_s


class Backend(NamedTuple):
    """Where a node sends some of the requests that arrive at a route or port."""

    #: "route", "port", or "name" for the service's name on the stack's network.
    route_or_port: str
    service_id: str
    task_id: str
    #: None if the client chooses it.
    port: int | None = None
    #: The revision under which the proxy counts these requests.
    revision: int = 0


@dataclass
class Facts:
    """What the programs on all nodes have done."""

    started: list[Process] = field(default_factory=list)
    #: The newest migration that the database, which is outside the cluster, has seen.
    schema: int = 0
    #: By volume. Each task of the first replica writes once.
    writes: Counter[str] = field(default_factory=Counter)
    write_times: defaultdict[str, list[int]] = field(default_factory=lambda: defaultdict(list))
    #: During a failover: the time of the data that the user has accepted for each volume.
    may_lose: dict[str, int] = field(default_factory=dict)
    #: The promises about copies that were broken.
    broken: list[str] = field(default_factory=list)
    #: Whether the nodes create volumes as subvolumes.
    on_btrfs: bool = False
    #: Whether the volumes have `failover`.
    has_leases: bool = False
    #: The leases have ended for lack of managers, and the running failover has warned that the old tasks may serve.
    may_both_answer: bool = False
    stale_starts: list[str] = field(default_factory=list)
    #: The volumes with which a further replica has started, without the data of the first.
    split: set[str] = field(default_factory=set)


class ProgramNode(SimulatedAgent):
    """A node whose tasks behave as their environment says. It waits for events, so that virtual time is cheap."""

    def __init__(self, number: int, facts: Facts) -> None:
        super().__init__(f"node{number}", random.Random(number), Behaviour(poll_s=5), memory_bytes=1024 * MIB)
        self.description.data_path_address = f"192.0.2.{number + 1}"
        self.processes: dict[str, Process] = {}
        #: How many writes this node's copy of each volume has.
        self.disk: Counter[str] = Counter()
        #: The same for each snapshot, by volume and ID.
        self.snapshots: dict[tuple[str, str], int] = {}
        #: The copies with writes that a failover has given up.
        self.diverged: set[str] = set()
        self._facts, self._assignments = facts, Assignments()
        self._lost: set[str] = set()
        #: When the lease of each marked volume ends.
        self._leased_until_s: dict[str, float] = {}

    @property
    def services(self) -> list[ServiceEndpoints]:
        return list(self._assignments.assigned.services.values())

    def backends(self) -> Iterator[Backend]:
        """Yields what the real agent would tell its proxy and its network process."""
        here = LocalNode(self.node_id, self.description.data_path_address)
        for service in self.services:
            networks = [each.network_id for each in service.networks]
            tasks = {each.address.split("/")[0]: each.task_id for on in service.networks for each in on.endpoints}
            for task_id in tasks.values():
                yield Backend("name", service.service_id, task_id)
            for port in published_ports(service, here, networks):
                targets = {each.address: each.port for each in port.other_targets}
                for address in port.endpoints:
                    yield Backend("port", service.service_id, tasks[address], targets.get(address, port.target))
            endpoints = route_endpoints(service, here, networks)
            for route in desired.valid_routes(service).values():
                able = [each for each in endpoints if desired.port_of(route, each, service)]
                weights = desired.weights(able, service.canary if service.HasField("canary") else None)
                for each in able:
                    if each.task_id in weights:
                        target = desired.port_of(route, each, service)
                        yield Backend("route", service.service_id, each.task_id, target, each.spec_version)

    def write(self, volume: str, writes: int) -> None:
        if volume not in self.disk:
            self.volumes.volumes.add(name=volume, is_subvolume=self._facts.on_btrfs)
        self.disk[volume] = writes

    def listed(self, volume: str) -> LocalVolume:
        return next(each for each in self.volumes.volumes if each.name == volume)

    def remove(self, volume: str, *, is_saved: bool = False) -> None:
        """Deletes a copy. `is_saved` if the user has named it, or it has got another name."""
        if volume in self.diverged and not is_saved:
            self._facts.broken.append("a diverged copy was deleted")
        self.diverged.discard(volume)
        if volume in self.disk:
            del self.disk[volume]
            self.volumes.volumes.remove(self.listed(volume))

    def commit_row(self, volume: str) -> None:
        """Writes once as the first replica."""
        self._facts.writes[volume] += 1
        self._facts.write_times[volume].append(LoopClock(asyncio.get_running_loop()).unix_ms())
        self.write(volume, self._facts.writes[volume])

    def writable(self) -> set[str]:
        """Returns the volumes to which the first replica would acknowledge a write here. A pod has one fence."""
        tasks = [self._local[task_id].task for task_id in self.processes if task_id in self._local]
        volumes = {mount.source for task in tasks if task.slot == 1 for mount in task.spec.container.mounts}
        now_s = asyncio.get_running_loop().time()
        return volumes if all(self._leased_until_s.get(each, math.inf) > now_s for each in volumes) else set()

    async def _session(self, registry: SessionRegistry, session: AgentSession) -> None:
        renewing = asyncio.create_task(self._renew_leases(registry, session))
        try:
            await super()._session(registry, session)
        finally:
            renewing.cancel()

    async def _renew_leases(self, registry: SessionRegistry, session: AgentSession) -> None:
        """A model of the node's side. tests/simulation/volumes/test_leases.py has the real one."""
        ends_s = self._leased_until_s
        while self._facts.has_leases and self.connected and not self.description.pool_failure:
            sent_s = asyncio.get_running_loop().time()
            answer = await registry.leases.answer(session, LeaseRequest(marked=ends_s, fenced=ends_s))
            ends_s.update(dict.fromkeys(answer.renewed, sent_s + answer.duration_ms / 1000))
            for volume in (*answer.lifted, *(() if self.processes else answer.replaced)):
                ends_s.pop(volume, None)
            await asyncio.sleep(answer.duration_ms / defaults.LEASE_RENEWALS / 1000)

    def _answer(self, call: NodeCall) -> NodeCallResult:
        if call.HasField("volume_remove") and self._facts.on_btrfs:
            self.remove(call.volume_remove.name, is_saved=call.volume_remove.names_copy)
        if call.HasField("volume_mark_stale") and call.volume_mark_stale.name not in self.disk:
            return NodeCallResult(call_id=call.call_id)
        return super()._answer(call)

    def lose_power(self) -> None:
        """Ends the session and all programs. The node reports their end when it returns."""
        self.connected = False
        self._news.set()
        for local in self._local.values():
            if local.work is not None and local.state <= task_states.RUNNING:
                local.work.cancel()
                self._lost.add(local.task.id)
                self._set_status(local, task_states.FAILED, "the node has restarted")

    async def replace_offline(self) -> None:
        """Does nothing: these nodes are never without a leader for long, unless they are off."""

    def _take(self, parts: list[AssignmentSet], *, complete: bool) -> None:
        if not self.connected:
            return
        for part in parts:
            self._assignments.apply(part)
        super()._take(parts, complete=complete)

    def _status(self, local: _Local, message: str) -> types.TaskStatus:
        status = super()._status(local, message)
        if local.started_ms and local.task.spec.container.healthcheck.test:
            is_healthy = local.state == task_states.RUNNING
            status.health.state = types.HEALTH_STATE_HEALTHY if is_healthy else types.HEALTH_STATE_STARTING
        if self._facts.on_btrfs:
            status.subvolumes.extend(mount.source for mount in local.task.spec.container.mounts)
        if local.task.id in self._lost:
            status.reason = types.FAILURE_REASON_LOST
        if local.started_ms and local.ended_ms:
            status.container.exit_code = int(local.state == task_states.FAILED)
            status.container.finished_at_unix_ms = local.ended_ms
        return status

    def _start(self, task: Task) -> Process:
        container, facts = task.spec.container, self._facts
        values = dict(each.split("=") for each in container.env)
        secrets = [self._assignments.assigned.secrets[each.secret_id] for each in container.secrets]
        process = self.processes[task.id] = Process(
            task.id,
            task.target_task_id,
            task.service_name,
            values["ROLE"],
            int(values["RELEASE"]),
            values["PROGRAM"],
            int(values["PORT"]),
            int(secrets[0].spec.data) if secrets else 1,
            asyncio.get_running_loop().time() + _LISTENS_AFTER_S.get(values["PROGRAM"], _HEALTHY_AFTER_S - _STEP_S),
        )
        facts.started.append(process)
        for mount in container.mounts:
            if mount.source in self.diverged:
                facts.broken.append("a task started on a diverged copy")
            lacks_data = self.disk[mount.source] < facts.writes[mount.source]
            if task.slot > 1:
                if lacks_data:
                    facts.split.add(mount.source)
                self.write(mount.source, self.disk[mount.source])
                continue
            if lacks_data:
                facts.stale_starts.append(f"{task.service_name} on {self.node_id}")
            self.commit_row(mount.source)
        return process

    def _exit(self, local: _Local, process: Process) -> None:
        is_refused = process.role == "migration" and self._facts.schema > process.release
        if process.program not in ("completes", "ends on purpose") or is_refused:
            self._set_status(local, task_states.FAILED, "exit status 1")
            return
        if process.role == "migration":
            self._facts.schema = process.release
        self._set_status(local, task_states.COMPLETE)

    async def _run(self, local: _Local) -> None:
        pod = local.pod
        assert pod is not None
        if local.state > task_states.RUNNING:
            return
        await asyncio.sleep(_STEP_S)
        self._set_status(local, task_states.READY)
        if await _until(local, lambda: local.task.desired_state == task_states.RUNNING and pod.may_start):
            pod.started()
            process = self._start(local.task)
            try:
                with suppress(TimeoutError):
                    async with asyncio.timeout(_LIFETIME_S.get(process.program)) as lifetime:
                        await self._serve_until_stopped(local)
            finally:
                del self.processes[process.task_id]
            if lifetime.expired():
                self._exit(local, process)
                return
        self._set_status(local, task_states.SHUTDOWN)

    async def _serve_until_stopped(self, local: _Local) -> None:
        pod = local.pod
        assert pod is not None
        local.started_ms = int(asyncio.get_running_loop().time() * 1000)
        self._scan_ports(local)
        self._set_status(local, types.TASK_STATE_STARTING)
        if local.task.spec.container.healthcheck.test:
            await asyncio.sleep(_HEALTHY_AFTER_S)
        pod.up(1, pod.release_target)
        if await _until(local, lambda: not pod.awaited) and await self._wait_for_ports(local):
            self._set_status(local, task_states.RUNNING)
            await self._report_first_port(local)
            await _until(local, lambda: False)
        await pod.wait_for_target_drain()
        await pod.stop_sidecars()
        await asyncio.sleep(_STEP_S + self.behaviour.stop_s)

    def _scan_ports(self, local: _Local) -> None:
        members = (each for each in self.processes.values() if local.task.id in (each.task_id, each.target_id))
        local.scan_ports(each.port for each in members if each.is_listening)

    async def _wait_for_ports(self, local: _Local) -> bool:
        """Waits for the ports of a starting task, and returns whether it is ready then."""
        self._scan_ports(local)
        while self._waits_for_ports(local):
            if not await _sleep(local, _HEALTHY_AFTER_S):
                return False
            self._scan_ports(local)
        return True

    async def _report_first_port(self, local: _Local) -> None:
        """Reports the port of a task that was running before it listened."""
        if not local.listening_ports and await _sleep(local, _HEALTHY_AFTER_S):
            self._scan_ports(local)
            if local.listening_ports:
                self._set_status(local, task_states.RUNNING)


async def _sleep(local: _Local, seconds: float) -> bool:
    """Sleeps, and returns False if the task has to stop first."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            return await _until(local, lambda: False)
    return True


async def _until(local: _Local, condition: Callable[[], bool]) -> bool:
    """Waits for a condition. Returns False if the task has to stop first."""
    assert local.pod is not None
    while local.task.desired_state <= task_states.RUNNING and not local.pod.must_stop:
        if condition():
            return True
        local.pod.changed.clear()
        await local.pod.changed.wait()
    return False
