"""Simulated agents that run tasks, fail them at random, disconnect and reconnect."""

import asyncio
import json
import math
import random
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field

from orch_agent.task.pods import PodLink, PodLinks
from orch_agent.worker import offline_restarts
from orch_consensus.errors import ProposalError
from orch_manager.dispatcher import task_statuses
from orch_manager.dispatcher.node_liveness import SessionRegistry
from orch_manager.dispatcher.session import AgentSession
from orch_manager.state import task_states
from orch_manager.store.errors import StoreError
from orch_model.compatibility import AGENT_PROTOCOL_VERSION
from orch_model.services.readiness import has_own_ports, overdue_error, target_ports
from orch_model.volumes.anonymous import covered_paths
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import AssignmentAction, AssignmentSet, Replacement, StatusBatch, TaskStatusUpdate
from orch_proto.node_pb2 import (
    EXAMINATION_STEP_PROBE,
    NetworkExamineCall,
    NodeCall,
    NodeCallResult,
    NodeFinding,
    VolumeListResult,
)
from orch_proto.objects_pb2 import EngineDescription, NodeDescription, Task
from orch_proto.types_pb2 import FAILURE_REASON_NOT_LISTENING, Platform, Resources, TaskFinding, TaskState, TaskStatus
from orch_proto.version import VERSION
from orch_rpc.errors import OrchError

STEPS = (
    TaskState.TASK_STATE_ACCEPTED,
    TaskState.TASK_STATE_PREPARING,
    TaskState.TASK_STATE_READY,
    TaskState.TASK_STATE_STARTING,
    TaskState.TASK_STATE_RUNNING,
)
#: How soon a running program notices that a test has changed `Behaviour.crash_each_s`.
_BEHAVIOUR_POLL_S = 2.0


@dataclass
class Behaviour:
    """How the programs on a node behave."""

    fail_starting: float = 0.0
    #: Programs with this in their environment never start.
    broken_env: str = ""
    crash_each_s: float = 0.0
    step_s: float = 0.05
    #: How long a running program takes to stop.
    stop_s: float = 0.0
    #: How long an agent without news waits before it checks whether a heartbeat is due.
    poll_s: float = 0.5
    #: What every image exposes, such as "80/tcp".
    exposed_ports: tuple[str, ...] = ()
    #: The paths in the VOLUME instructions of images, by name. Each such image has an ID of its own.
    image_volumes: dict[str, tuple[str, ...]] = field(default_factory=dict)
    #: The ports on which running tasks listen, by the name of their service. Other services listen wherever they are
    #: expected to.
    listening_ports: dict[str, tuple[int, ...]] = field(default_factory=dict)


@dataclass
class _Local:
    """A node's local state for one task."""

    task: Task
    state: TaskState.ValueType = task_states.ASSIGNED
    started_ms: int = 0
    ended_ms: int = 0
    work: asyncio.Task[None] | None = None
    reported: list[TaskStatusUpdate] = field(default_factory=list)
    pod: PodLink | None = None
    listening_ports: set[int] = field(default_factory=set)
    closed_ports: set[int] = field(default_factory=set)
    is_overdue: bool = False

    def scan_ports(self, found: Iterable[int]) -> None:
        """Notes on which ports the task listens, and which of those that it waits for are closed."""
        self.listening_ports = set(found) if has_own_ports(self.task) else set()
        if self.state < task_states.RUNNING and not self.task.spec.container.healthcheck.test:
            self.closed_ports = set(self.task.port_wait.ports) - self.listening_ports


async def _has_changed(pod: PodLink, *, within_s: float | None) -> bool:
    """Waits for a change of a task or its pod. Polling would take most of a simulation's CPU time."""
    pod.changed.clear()
    with suppress(TimeoutError):
        async with asyncio.timeout(within_s):
            await pod.changed.wait()
    return pod.changed.is_set()


class SimulatedAgent:
    """One node's agent. Its tasks keep running while it is disconnected."""

    def __init__(self, node_id: str, rng: random.Random, behaviour: Behaviour, *, memory_bytes: int) -> None:
        self.node_id = node_id
        self.behaviour = behaviour
        self.description = NodeDescription(
            hostname=node_id,
            platform=Platform(os="linux", architecture="amd64"),
            resources=Resources(nano_cpus=4_000_000_000, memory_bytes=memory_bytes),
            engine=EngineDescription(version=VERSION, protocol_version=AGENT_PROTOCOL_VERSION),
        )
        #: The programs that listen on the node, by port.
        self.ports_in_use: dict[int, str] = {}
        #: What an examination finds in any task, and how many there have been.
        self.findings: list[TaskFinding.ValueType] = []
        self.examinations = 0
        #: What a network check finds on the node, whether the node refuses to take part, and its count of checks.
        self.network_findings: list[NodeFinding] = []
        self.refuses_network_checks = False
        self.network_checks = 0
        #: Whether the node's firewall drops the overlay's packets.
        self.drops_overlay = False
        self._rng = rng
        self._local: dict[str, _Local] = {}
        self._pods = PodLinks()
        self._pending: dict[str, TaskStatus] = {}
        #: Wakes the current session.
        self._news = asyncio.Event()
        self._replacements: dict[str, Replacement] = {}
        self._acknowledged: set[str] = set()
        self._last_contact_s = float("inf")
        self.connected = True
        #: How many programs the node has launched.
        self.starts = 0
        #: What the node says is on its disk.
        self.volumes = VolumeListResult()

    def running(self) -> list[str]:
        """The IDs of the tasks that are currently running."""
        return [task_id for task_id, local in self._local.items() if local.state == task_states.RUNNING]

    def _undisturbed(self) -> list[str]:
        return [key for key in self.running() if self._local[key].task.desired_state == task_states.RUNNING]

    def end_programs(self, state: TaskState.ValueType, *, service_name: str = "") -> None:
        """Makes every running task, or those of one service, exit with the given state."""
        for task_id in self.running():
            local = self._local[task_id]
            if service_name not in ("", local.task.service_name):
                continue
            if local.work is not None:
                local.work.cancel()
            self._set_status(local, state)

    # ---- the session ---------------------------------------------------------------------------------

    async def replace_offline(self) -> None:
        """Replaces exited tasks while no leader is reachable, using the real agent's rules."""
        while True:
            await asyncio.sleep(0.5)
            loop = asyncio.get_running_loop()
            if loop.time() - self._last_contact_s < defaults.ALONE_AFTER_MS / 1000:
                continue
            current = [self._current_task(local) for local in self._local.values()]
            for task in offline_restarts.replacements(
                current, self._acknowledged, now_ms=int(loop.time() * 1000), targets=current
            ):
                self._replacements[task.id] = offline_restarts.to_replacement(task)
                self._drive(self._local.setdefault(task.id, _Local(task)))
            turns = offline_restarts.due_to_start(
                current, offline_since_ms=int(self._last_contact_s * 1000), now_ms=int(loop.time() * 1000)
            )
            for task_id in turns:
                local = self._local[task_id]
                raised = Task()
                raised.CopyFrom(local.task)
                raised.desired_state = task_states.RUNNING
                local.task = raised
                self._drive(local)

    def _current_task(self, local: _Local) -> Task:
        task = Task()
        task.CopyFrom(local.task)
        task.status.CopyFrom(self._status(local, ""))
        return task

    async def serve(self, registry: SessionRegistry) -> None:
        """Attaches to the manager and reconnects until cancelled."""
        try:
            while True:
                await asyncio.sleep(self._rng.uniform(0.01, 0.1))
                if not self.connected:
                    continue
                with suppress(OrchError, StoreError, ProposalError):
                    session = await registry.register(self.node_id, self.description, "", 0, self._undisturbed())
                    try:
                        await self._session(registry, session)
                    finally:
                        registry.unregister(session)
        finally:
            await asyncio.sleep(0)

    def _answer(self, call: NodeCall) -> NodeCallResult:
        response = NodeCallResult(call_id=call.call_id)
        if call.HasField("volume_list"):
            response.volume_list.CopyFrom(self.volumes)
        elif call.HasField("volume_create"):
            response.volume_create.name = call.volume_create.name
        elif call.HasField("volume_remove"):
            response.volume_remove.SetInParent()
        elif call.HasField("volume_mark_stale"):
            note = call.volume_mark_stale
            volume = next(v for v in self.volumes.volumes if v.name == note.name)
            volume.stale_below, volume.is_kept = note.below, note.is_kept
        elif call.HasField("task_examine"):
            self.examinations += 1
            response.task_examine.findings.extend(self.findings)
        elif call.HasField("network_examine"):
            self._check_network(call.network_examine, response)
        elif call.HasField("ports_try"):
            for port in call.ports_try.ports:
                response.ports_try.probes.add(used_by=self.ports_in_use.get(port.published_port, ""))
        else:
            name = call.image_inspect.reference.removeprefix("sha256:")
            volumes = self.behaviour.image_volumes.get(name, ())
            response.image_inspect.image.id = f"sha256:{name if volumes else 1}"
            config = {
                "ExposedPorts": {port: {} for port in self.behaviour.exposed_ports},
                "Volumes": {path: {} for path in volumes},
            }
            response.image_inspect.config_json = json.dumps({"config": config}).encode()
        return response

    def _check_network(self, call: NetworkExamineCall, response: NodeCallResult) -> None:
        if self.refuses_network_checks:
            response.error.code = "FAILED_PRECONDITION"
            return
        result = response.network_examine
        result.SetInParent()
        if call.step != EXAMINATION_STEP_PROBE:
            return
        self.network_checks += 1
        result.findings.extend(self.network_findings)
        for peer in call.nodes:
            if peer.node_id != self.node_id:
                probe = result.probes.add(node_id=peer.node_id, answers_ping=True)
                probe.overlay_small = probe.overlay_full = probe.overlay_stream = not self.drops_overlay

    async def _session(self, registry: SessionRegistry, session: AgentSession) -> None:
        complete = True
        self._news = session.wake
        next_beat_s = registry.clock.monotonic_s()
        # Earlier reports may have been lost with the last session.
        for local in self._local.values():
            self._pending[local.task.id] = self._status(local, "reported again")
        while self.connected and session.end_reason is None:
            self._last_contact_s = registry.clock.monotonic_s()
            if registry.clock.monotonic_s() >= next_beat_s:
                registry.record_heartbeat(self.node_id)
                next_beat_s = registry.clock.monotonic_s() + registry.liveness.period_ms / 1000
            for message in session.take_outbox():
                if message.HasField("call"):
                    session.set_result(self._answer(message.call))
            # Local replacements are reported before the new assignments are applied.
            await self._report(registry, session)
            session.wake.clear()
            if parts := [message.assignments for message in await registry.distributor.take_assignments(session)]:
                self._take(parts, complete=complete)
                complete = False
                registry.distributor.confirmed(session, parts[-1].results_in)
            registry.distributor.broadcaster.finished(session)
            if not self._pending:
                timer = asyncio.get_running_loop().call_later(self.behaviour.poll_s, session.wake.set)
                await session.wake.wait()
                timer.cancel()

    async def _report(self, registry: SessionRegistry, session: AgentSession) -> None:
        updates = [TaskStatusUpdate(task_id=task_id, status=status) for task_id, status in self._pending.items()]
        self._pending.clear()
        if not updates:
            return
        sent_ms = int(asyncio.get_running_loop().time() * 1000)
        batch = StatusBatch(updates=updates, replacements=self._replacements.values(), sent_at_unix_ms=sent_ms)
        task_statuses.to_leader_time(batch, registry.clock.unix_ms())
        try:
            taken = await registry.store.update(
                lambda transaction: task_statuses.apply_report(
                    transaction, node_id=self.node_id, replacements=batch.replacements, updates=batch.updates
                ),
                reason="statuses",
            )
            session.refuse_tasks(taken.refused)
            self._replacements.clear()
            self._acknowledged |= {update.task_id for update in updates if update.status.state > task_states.RUNNING}
        except StoreError, ProposalError:
            for update in updates:
                self._pending.setdefault(update.task_id, update.status)
            raise

    # ---- tasks ---------------------------------------------------------------------------------------

    def _take(self, parts: list[AssignmentSet], *, complete: bool) -> None:
        changes = [change for part in parts for change in part.changes]
        if complete:
            retained = {change.assignment.task.id for change in changes if change.assignment.HasField("task")}
            for task_id in [item for item in self._local if item not in retained]:
                self._drop(task_id)
        for change in changes:
            if not change.assignment.HasField("task"):
                continue
            task = change.assignment.task
            if change.action == AssignmentAction.ASSIGNMENT_ACTION_REMOVE:
                self._drop(task.id)
            elif task.id in self._local:
                was_told_to_stop = self._local[task.id].task.desired_state > task_states.RUNNING
                assert not (was_told_to_stop and task_states.should_run(task)), "a stop was taken back"
                self._local[task.id].task = task
                self._drive(self._local[task.id])
            else:
                local = self._local[task.id] = _Local(task, state=task.status.state)
                self._drive(local)

    def _drop(self, task_id: str) -> None:
        local = self._local.pop(task_id, None)
        self._pending.pop(task_id, None)
        if local is not None and local.work is not None:
            local.work.cancel()
        if local is not None:
            self._end_pod(local, task_states.SHUTDOWN)

    def _end_pod(self, local: _Local, state: TaskState.ValueType) -> None:
        """Kills the sidecars of a task that has ended, as the supervisor does."""
        assert local.pod is not None
        local.pod.ended(state)
        for sidecar in filter(None, map(self._local.get, list(local.pod.running))):
            if sidecar.work is not None:
                sidecar.work.cancel()
            self._set_status(sidecar, task_states.SHUTDOWN)

    def _drive(self, local: _Local) -> None:
        status = TaskStatus(state=local.state, container={"pid": 1})
        local.pod = local.pod or PodLink.of(local.task, status, self._pods, has_container=False)
        local.pod.update(local.task)
        if local.work is None or local.work.done():
            local.work = asyncio.create_task(self._run(local))

    async def _run(self, local: _Local) -> None:
        """Runs the task's state machine."""
        pod = local.pod
        assert pod is not None
        while local.state <= task_states.RUNNING:
            await asyncio.sleep(self._rng.uniform(0.1, 1.0) * self.behaviour.step_s)
            if local.task.desired_state > task_states.RUNNING or pod.must_stop:
                if local.state >= task_states.STARTING:
                    await pod.wait_for_target_drain()
                    await pod.stop_sidecars()
                if local.state == task_states.RUNNING and self.behaviour.stop_s:
                    await asyncio.sleep(self.behaviour.stop_s)
                self._set_status(local, task_states.SHUTDOWN)
                return
            if local.state == task_states.RUNNING:
                if await self._crashes_soon(pod):
                    self._set_status(local, task_states.FAILED, "crashed")
                    return
                continue
            must_wait = local.task.desired_state < task_states.RUNNING or not pod.may_start
            if local.state >= task_states.READY and must_wait:
                await _has_changed(pod, within_s=None)
                continue
            broken = self.behaviour.broken_env in local.task.spec.container.env
            if broken or self._rng.random() < self.behaviour.fail_starting:
                self._set_status(local, self._rng.choice((task_states.FAILED, task_states.REJECTED)), "did not start")
                return
            await self._take_step(local)

    async def _crashes_soon(self, pod: PodLink) -> bool:
        """Lets a program run until its task or pod changes, or for a short while. Returns whether it has crashed."""
        mean_s = self.behaviour.crash_each_s
        lifetime_s = self._rng.expovariate(1 / mean_s) if mean_s else math.inf
        has_changed = await _has_changed(pod, within_s=min(lifetime_s, _BEHAVIOUR_POLL_S))
        return not has_changed and lifetime_s < _BEHAVIOUR_POLL_S

    async def _take_step(self, local: _Local) -> None:
        """Moves a starting task to its next state, unless it must wait for its sidecars or its ports."""
        pod = local.pod
        assert pod is not None
        following = next(step for step in STEPS if step > local.state)
        if following == task_states.STARTING:
            self.starts += 1
            pod.started()
        if following == task_states.RUNNING:
            if pod.up(1, pod.release_target):
                return
            local.started_ms = local.started_ms or int(asyncio.get_running_loop().time() * 1000)
            expected = [*target_ports(local.task.endpoint.spec).values(), *local.task.port_wait.ports]
            local.scan_ports(self.behaviour.listening_ports.get(local.task.service_name, expected))
            if self._waits_for_ports(local):
                await asyncio.sleep(1)
                return
        self._set_status(local, following)

    def _waits_for_ports(self, local: _Local) -> bool:
        """Returns whether a task must keep waiting for a port, and reports the task when it becomes overdue."""
        wait = local.task.port_wait
        is_late = asyncio.get_running_loop().time() * 1000 - local.started_ms >= wait.timeout_ms
        was_overdue = local.is_overdue
        local.is_overdue = is_late and not local.closed_ports.isdisjoint(wait.required_ports)
        if local.is_overdue and not was_overdue:
            self._set_status(local, local.state)
        return local.is_overdue if is_late else bool(local.closed_ports)

    def _status(self, local: _Local, message: str) -> TaskStatus:
        now_ms = local.ended_ms or int(asyncio.get_running_loop().time() * 1000)
        status = TaskStatus(state=local.state, timestamp_unix_ms=now_ms, message=message)
        status.container.started_at_unix_ms = local.started_ms
        status.subvolumes.extend(local.task.btrfs_volumes)
        if local.task.keeps_anonymous_volumes and local.state >= task_states.READY:
            container = local.task.spec.container
            paths = {*self.behaviour.image_volumes.get(container.image, ())}
            paths.update(mount.target for mount in container.mounts)
            status.anonymous_paths.extend(sorted(paths - covered_paths(container)))
        status.listening_ports.extend(sorted(local.listening_ports))
        status.closed_ports.extend(sorted(local.closed_ports))
        return status

    def _set_status(self, local: _Local, state: TaskState.ValueType, error: str = "") -> None:
        local.state = state
        if state > task_states.RUNNING:
            local.ended_ms = int(asyncio.get_running_loop().time() * 1000)
            self._end_pod(local, state)
        status = self._status(local, "")
        status.error = error
        if local.is_overdue and not error:
            status.error = overdue_error(status.closed_ports, local.task.port_wait.timeout_ms)
            status.reason = FAILURE_REASON_NOT_LISTENING
        self._pending[local.task.id] = status
        self._news.set()

    def stop(self) -> None:
        """Stops every task."""
        for task_id in list(self._local):
            self._drop(task_id)
