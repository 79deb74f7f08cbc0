"""Runs a controller for each assigned task, adopts existing containers and removes stray ones.

The leader says which tasks should run, and the supervisor says which containers do run. Either may connect first, so no
controller runs until the previous agent's containers have been adopted.

Without a leader, the worker replaces finished tasks itself. Such a replacement is called "local" until a leader assigns
it.
"""

import asyncio
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress

from orch_agent.assignments import AssignedObjects, Assignments
from orch_agent.errors import LinkLost, LinkRefused
from orch_agent.faults import FaultBoundary
from orch_agent.network.sync import NetworkSync
from orch_agent.packet_client import JsonObject
from orch_agent.runtime import ContainerView, exit_from_event
from orch_agent.task.context import TaskContext
from orch_agent.task.controller import TaskController
from orch_agent.task.open_layers import PLACEHOLDER_PREFIX
from orch_agent.task.quota_groups import group_limits
from orch_agent.task.record import TaskRecord
from orch_agent.worker import offline_restarts
from orch_agent.worker.reporter import StatusReporter
from orch_builder.containers import step_containers
from orch_model.services.modes import is_standalone
from orch_model.services.pods import sidecar_target
from orch_model.services.restart import stop_wait_ms
from orch_model.volumes.drivers import stores_data_on_node
from orch_proto import defaults
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_runtime import protocol as runtime_protocol
from orch_runtime.names import OP_LIST, OP_RESUME
from orch_support import loggers
from orch_support.cancellation import CancellationGuard, TaskGroup
from orch_support.clock import now_unix_ms
from orch_support.waiting import wait_for_event

OFFLINE_POLL_S = 0.5
log = loggers.get("worker")


class Worker:
    """Manages the tasks on this node.

    Args:
        context: the dependencies shared by the controllers.
        reporter: sends statuses to the leader.
        network: receives the assigned networks and services.
        group: owns the controllers' asyncio tasks. It must be entered before the worker handles any event.
    """

    def __init__(self, context: TaskContext, reporter: StatusReporter, network: NetworkSync, group: TaskGroup) -> None:
        self.controllers: dict[str, TaskController] = {}
        #: Called for each task that is removed from the node.
        self.on_removed: Callable[[objects.Task], None] = lambda _task: None
        #: Called with the old and the new version of each task that the leader changes.
        self.on_updated: Callable[[objects.Task, objects.Task], None] = lambda _old, _new: None
        #: Called after each assignment set.
        self.on_assigned: Callable[[], None] = lambda: None
        #: Tasks that are orphaned or no longer assigned, and may not have stopped yet.
        self._abandoned: dict[str, objects.Task] = {}
        self._assignments = Assignments()
        self._context = context
        self._storage = context.storage
        self._records = context.records
        self._reporter = reporter
        self._network = network
        self._group = group
        self._runs: dict[str, asyncio.Task[None]] = {}
        #: When contact with the leader was lost, on the event loop's clock. None while connected.
        self._lost_at_s: float | None = asyncio.get_running_loop().time()
        #: Locally created tasks that no leader has accepted yet.
        self._local: set[str] = set()
        #: Tasks whose final status a leader has acknowledged.
        self._acknowledged: set[str] = set()
        self._offline_work = asyncio.Event()
        reporter.on_final_acknowledged = self._on_final_acknowledged
        self._adopted = asyncio.Event()

    @property
    def assigned(self) -> AssignedObjects:
        """The tasks, networks, services and other objects that the leader has currently assigned to this node."""
        return self._assignments.assigned

    @property
    def has_adopted_tasks(self) -> bool:
        """Whether all containers that predate this agent have been adopted by a controller."""
        return self._adopted.is_set()

    async def wait_until_adopted(self) -> None:
        """Waits until all containers that predate this agent have been adopted by a controller."""
        await self._adopted.wait()

    @property
    def knows_all_containers(self) -> bool:
        """Whether the controllers cover every container on the node, so that any other container can be assumed gone.

        This needs the leader's assignments as well as the adoption of existing containers, because a reboot erases the
        node's own records.
        """
        standalone = (task for task in self.assigned.tasks.values() if is_standalone(task))
        known = {controller.task.service_id for controller in self.controllers.values()}
        is_informed = self.has_adopted_tasks and bool(self._assignments.result)
        return is_informed and all(task.service_id in known for task in standalone)

    def running_task_ids(self) -> list[str]:
        """Returns the IDs of the node's tasks that are running and have not been told to stop."""
        if self.has_adopted_tasks:
            tasks = [(each.task, each.status) for each in self.controllers.values()]
        else:
            tasks = [(record.task, record.status or record.task.status) for record in self._records.load()]
        running = [task for task, status in tasks if status.state == types.TASK_STATE_RUNNING]
        return [task.id for task in running if task.desired_state <= types.TASK_STATE_RUNNING]

    # ---- from the leader ---------------------------------------------------------------------------

    def topic_digests(self) -> list[str]:
        """Returns the digests of the service endpoints that this node already has, for `SessionOpen.topic_digests`.

        There is a digest for each topic: a group of endpoints that the same nodes subscribe to.
        """
        return self._assignments.topic_digests()

    def apply_assignments(self, received: dispatcher.AssignmentSet) -> None:
        """Applies an assignment set: starts new tasks, updates existing ones and stops removed ones.

        Raises:
            AssignmentSequenceError: the set does not apply to the current state.
        """
        delta = self._assignments.apply(received)
        if delta is None:
            return
        if received.HasField("policy"):
            quotas_changed = group_limits(received.policy.teams) != group_limits(self._records.policy.teams)
            self._records.set_policy(received.policy)
            if quotas_changed:
                self._group.create_task(self._send_quotas())
        self.on_assigned()
        if delta.complete:
            self._lost_at_s = None
        confirm = received.results_in if received.confirm else ""
        for request in self._network.apply(self.assigned, delta, confirm=confirm):
            self._group.create_task(_log_failure(request))
        if not self._adopted.is_set():
            return  # Existing containers must be adopted first. All assignments are applied after that.
        self._local -= self.assigned.tasks.keys()
        if delta.complete:
            self._reconcile()
        self._start_or_update(delta.tasks)
        for task_id in delta.tasks_removed:
            self._abandon(task_id)
        if delta.tasks_removed:
            self._retain_containers()

    def mark_drained(self, notice: dispatcher.TrafficDrained) -> None:
        """Tells the controllers of these tasks that all nodes have removed the tasks from load balancing."""
        for task_id in notice.task_ids:
            if (controller := self.controllers.get(task_id)) is not None:
                controller.drain.mark_drained(at_once=notice.at_once)

    def session_lost(self) -> None:
        """Handles the end of the session with the leader, and starts the timer for offline restarts.

        The next session starts with a COMPLETE assignment set.
        """
        self._assignments.reset()
        self.leader_reports(cannot_write=True)

    def leader_reports(self, *, cannot_write: bool) -> None:
        """Records whether the leader can write to its datastore, which starts or stops the timer for offline restarts.

        A leader that cannot write counts as absent, because it cannot replace tasks either.
        """
        if not cannot_write:
            self._lost_at_s = None
            return
        if not self._lost_at_s:
            self._lost_at_s = asyncio.get_running_loop().time()
        self._offline_work.set()

    def _start_or_update(self, task_ids: Iterable[str]) -> None:
        for task_id in task_ids:
            task = self.assigned.tasks[task_id]
            self._storage.logs.note(task)
            controller = self.controllers.get(task_id)
            if controller is not None:
                self.on_updated(controller.task, task)
                controller.update(task)
                if task.status.state == types.TASK_STATE_ORPHANED:
                    self._abandoned[task_id] = task
            elif task.status.state < types.TASK_STATE_COMPLETE:
                self._start(TaskController(task, self._context))

    def _reconcile(self) -> None:
        """Reconciles the controllers with a COMPLETE assignment set.

        It stops the tasks that are no longer assigned, and resends the statuses and replacements that the leader has
        missed.
        """
        self._local -= self.assigned.tasks.keys()
        for task_id, controller in list(self.controllers.items()):
            task = self.assigned.tasks.get(task_id)
            if task_id in self._local:
                # The leader has not received this task yet, or its response was lost.
                self._reporter.report_replacement(offline_restarts.to_replacement(controller.task))
                self._reporter.report(task_id, controller.snapshot().status)
            elif task is None:
                self._abandon(task_id)
            elif controller.status.state > task.status.state:
                self._reporter.report(task_id, controller.status)
        self._retain_containers()
        known = {*self.assigned.tasks, *self.controllers}
        self._group.create_task(asyncio.to_thread(self._context.finished_jobs.retain, known))

    def _retain_containers(self) -> None:
        """Removes the files of the standalone containers that have no task left.

        It does nothing without current assignments, because only a leader knows which containers still exist.
        """
        if self._assignments.result:
            local = (controller.task for task_id, controller in self.controllers.items() if task_id in self._local)
            self._storage.retain_containers(local, self._group)

    def _start(self, controller: TaskController) -> None:
        task_id = controller.task.id
        self.controllers[task_id] = controller
        run = self._group.create_task(self._run_controller(controller))
        self._runs[task_id] = run

    async def _run_controller(self, controller: TaskController) -> None:
        await self._adopted.wait()
        try:
            with CancellationGuard():
                await self._wait_for_abandoned(controller)
                await controller.run()
        except Exception as error:
            with FaultBoundary(controller.task.id):
                await controller.give_up(error)
        finally:
            self._offline_work.set()

    async def _wait_for_abandoned(self, controller: TaskController) -> None:
        """Delays a new task until any abandoned task with the same slot or one of the same volumes has stopped.

        An abandoned task is orphaned or no longer assigned. The leader does not track it any more, so the node must do
        the waiting, for a limited time.
        """
        new = controller.task
        if controller.status.state >= types.TASK_STATE_STARTING or new.id in self._abandoned:
            return
        for old in list(self._abandoned.values()):
            if old.id in self._runs and _takes_over_from(new, old):
                await asyncio.wait({self._runs[old.id]}, timeout=stop_wait_ms(old) / 1000)

    def _abandon(self, task_id: str) -> None:
        controller = self.controllers.get(task_id)
        self._local.discard(task_id)
        self._reporter.forget(task_id)
        if controller is not None:
            controller.abandon()
            self._abandoned[task_id] = controller.task
        self._group.create_task(self._remove_when_finished(task_id))

    async def _remove_when_finished(self, task_id: str) -> None:
        run = self._runs.get(task_id)
        if run is not None:
            await asyncio.wait({run})
        self._abandoned.pop(task_id, None)
        if task_id in self.assigned.tasks:
            return  # The task was assigned again in the meantime.
        if (controller := self.controllers.pop(task_id, None)) is not None:
            with FaultBoundary(task_id):
                self.on_removed(controller.task)
            if is_standalone(controller.task):
                # The container may still have been preparing when it was removed, and have created files since.
                self._retain_containers()
        self._runs.pop(task_id, None)
        self._acknowledged.discard(task_id)
        self._reporter.forget(task_id)
        with FaultBoundary(task_id):
            await asyncio.to_thread(self._remove_files, task_id)

    def _remove_files(self, task_id: str) -> None:
        self._records.forget(task_id)
        self._context.finished_jobs.discard(task_id)

    # ---- without a leader --------------------------------------------------------------------------

    @property
    def is_offline(self) -> bool:
        """Whether the node has been without a leader for longer than an election takes."""
        lost_at_s = self._lost_at_s
        if lost_at_s is None or not self._adopted.is_set():
            return False
        return asyncio.get_running_loop().time() - lost_at_s >= defaults.ALONE_AFTER_MS / 1000

    async def restart_while_offline(self) -> None:
        """Restarts this node's tasks on the leader's behalf whenever the node is offline. Runs until cancelled."""
        if self._lost_at_s is not None:
            # The time that the node took to start up does not count as time without a leader.
            self._lost_at_s = asyncio.get_running_loop().time()
        was_offline = False
        while True:
            self._offline_work.clear()
            if self.is_offline != was_offline:
                was_offline = self.is_offline
                log.warning("worker.offline" if was_offline else "worker.online", tasks=len(self.controllers))
            if was_offline:
                for service_id in dict.fromkeys(each.task.service_id for each in self.controllers.values()):
                    with FaultBoundary(service_id):
                        self._replace_finished(service_id)
                        self._start_due_tasks(service_id)
            await wait_for_event(self._offline_work, None if self._lost_at_s is None else OFFLINE_POLL_S)

    def _snapshots(self, service_id: str) -> list[objects.Task]:
        return [each.snapshot() for each in self.controllers.values() if each.task.service_id == service_id]

    def _replace_finished(self, service_id: str) -> None:
        tasks = self._snapshots(service_id)
        names = {sidecar_target(task.spec) for task in tasks if task.target_task_id}
        targets = [
            each.snapshot() for name in names for each in self.controllers.values() if each.task.service_name == name
        ]
        created = offline_restarts.replacements(tasks, self._acknowledged, now_ms=now_unix_ms(), targets=targets)
        if not created:
            return
        for task in created:
            old = self.controllers[task.replaces]
            log.info("task.replaced_offline", old=old.task.id, new=task.id, service=task.service_name, slot=task.slot)
            # Save the task first, so that a restarted agent knows it was created locally.
            self._records.write_task(task, old.dependencies)
            self._track_local(task)
            self._start(TaskController(task, self._context, record=TaskRecord(task, None, old.dependencies)))
        for task_id in offline_restarts.expired_history([*tasks, *created], self._local):
            self._drop_local(task_id)

    def _track_local(self, task: objects.Task) -> None:
        self._local.add(task.id)
        self._reporter.report_replacement(offline_restarts.to_replacement(task))

    def _drop_local(self, task_id: str) -> None:
        """Discards an old replacement task that this node created offline and the leader has not seen yet.

        The task that replaced it is relinked to its predecessor, so that the chain of replacements stays intact.
        """
        dropped = self.controllers[task_id].task
        for controller in self.controllers.values():
            if controller.task.replaces == task_id:
                controller.task.replaces = dropped.replaces
                self._records.write_task(controller.task, controller.dependencies)
                self._track_local(controller.task)
        self._abandon(task_id)

    def _start_due_tasks(self, service_id: str) -> None:
        assert self._lost_at_s is not None
        lost_for_ms = int((asyncio.get_running_loop().time() - self._lost_at_s) * 1000)
        tasks = self._snapshots(service_id)
        now = now_unix_ms()
        for waiting in tasks:
            if waiting.not_before_unix_ms:
                # Rely only on the length of the delay. The deadline may have been computed on another node's clock or
                # before a clock jump.
                known_for_ms = int((time.monotonic() - self.controllers[waiting.id].known_since_s) * 1000)
                waiting.not_before_unix_ms += now - known_for_ms - waiting.meta.created_at_unix_ms
        for task_id in offline_restarts.due_to_start(tasks, offline_since_ms=now - lost_for_ms, now_ms=now):
            controller = self.controllers[task_id]
            task = objects.Task()
            task.CopyFrom(controller.task)
            task.desired_state = types.TASK_STATE_RUNNING
            self._records.write_task(task, controller.dependencies)
            controller.update(task)
            if task_id in self._local:
                self._track_local(task)

    def _on_final_acknowledged(self, task_ids: Collection[str]) -> None:
        for task_id in task_ids:
            if task_id in self.controllers:
                self._acknowledged.add(task_id)
                self._records.mark_acknowledged(task_id)
                self.controllers[task_id].drop_dependencies()

    # ---- from the runtime --------------------------------------------------------------------------

    def runtime_event(self, message: JsonObject) -> None:
        """Passes a container's exit or out-of-memory event from the supervisor to the task's controller."""
        event = runtime_protocol.parse_event(message)
        controller = self.controllers.get(event.id) if event is not None else None
        if isinstance(event, runtime_protocol.ExitEvent) and controller is not None:
            controller.container_exited(exit_from_event(event))
        elif isinstance(event, runtime_protocol.OomEvent) and controller is not None:
            controller.tracker.record_oom()

    def record_port_problem(self, reasons: Mapping[str, str]) -> None:
        """Adds the reasons why ports are not published, given by service ID, to the statuses of the affected tasks."""
        for controller in self.controllers.values():
            if (reason := reasons.get(controller.task.service_id)) is not None:
                controller.tracker.record_port_problem(reason)

    async def runtime_connected(self) -> None:
        """Reconciles the controllers with the supervisor's containers after each connection.

        Raises:
            LinkLost: the connection was lost again.
        """
        await self._context.runtime.subscribe()
        await self._send_quotas()
        containers = await self._context.runtime.containers()
        if not self._adopted.is_set():
            await self._adopt_existing(containers)
        for container in containers.values():
            controller = self.controllers.get(container.id)
            if controller is not None and container.exit is not None:
                controller.container_exited(container.exit)
        for task_id, controller in self.controllers.items():
            if task_id not in containers:
                controller.container_vanished()

    async def _send_quotas(self) -> None:
        try:
            await self._context.runtime.set_quota_groups(group_limits(self._records.policy.teams))
        except LinkRefused as error:
            log.warning("quota.limit_failed", why=str(error))
        except LinkLost:
            return  # The quotas are sent again on the next connection.

    async def _adopt_existing(self, containers: dict[str, ContainerView]) -> None:
        """Adopts the previous agent's tasks, then applies the assignments that have arrived since.

        Raises:
            LinkLost: the connection was lost. No controller is running yet, so the next connection can start over.
        """
        for record in sorted(self._records.load(), key=lambda record: record.task.meta.created_at_unix_ms):
            if record.task.id not in self.controllers:
                with FaultBoundary(record.task.id):
                    self._adopt(record, containers.get(record.task.id))
        await self._remove_leftovers(containers)
        for task_id, controller in self.controllers.items():
            marker = self._records.commit_pause(task_id)
            if marker.exists():  # The previous agent died during a commit, so nobody else will resume the container.
                with suppress(LinkRefused):  # The supervisor refuses if the container has exited.
                    await self._context.runtime.link.call_now(OP_RESUME, {"id": task_id})
                controller.tracker.record_pause(paused=False)
                marker.unlink(missing_ok=True)
        self._adopted.set()
        if self._assignments.result:
            self._reconcile()
            self._start_or_update(list(self.assigned.tasks))

    async def _remove_leftovers(self, containers: dict[str, ContainerView]) -> None:
        """Removes the build containers, helper containers and root file systems that a killed agent left behind.

        The helper containers are those that were created only to mount the files of another container.
        """
        for container_id in containers:
            if step_containers.is_abandoned(container_id) or container_id.startswith(PLACEHOLDER_PREFIX):
                await self._context.runtime.delete_now(container_id)
        await asyncio.to_thread(self._storage.sweep, set(self.controllers))
        self._group.create_task(self._storage.sweep_mounts(self.controllers))

    def _adopt(self, record: TaskRecord, existing: ContainerView | None) -> None:
        if existing is not None and existing.is_starting:
            # Treat the container as not started: repeating the start request returns the outcome of the pending
            # request.
            existing = None
        if record.acknowledged:
            self._acknowledged.add(record.task.id)
        if record.task.replaces:
            self._track_local(record.task)
        log.info("task.adopted", task=record.task.id, container=existing is not None)
        self._start(TaskController(record.task, self._context, record=record, existing=existing))
        if record.acknowledged:
            self.controllers[record.task.id].drop_dependencies()

    async def sweep(self) -> None:
        """Periodically removes containers without an owner, such as those of an interrupted start or a killed build."""
        strays: set[str] = set()
        while True:
            await asyncio.sleep(defaults.RECONCILE_INTERVAL_MS / 1000)
            try:
                containers = (await self._context.runtime.link.call(OP_LIST, {"brief": True}))["containers"]
                now = {str(container["id"]) for container in containers}
                unowned = {
                    container_id
                    for container_id in now - self.controllers.keys()
                    if not step_containers.is_in_use(container_id)
                }
                # The container was seen in two sweeps, so it is not one that is still being created.
                for container_id in unowned & strays:
                    log.warning("container.stray_removed", container=container_id)
                    await self._context.runtime.delete(container_id)
                strays = unowned
            except (LinkLost, LinkRefused) as error:
                log.warning("sweep.failed", why=str(error))


def _takes_over_from(new: objects.Task, old: objects.Task) -> bool:
    """Returns whether a new task must wait for an old task to stop.

    That is the case if both have the same slot of one service, or if they belong to different services and the old task
    mounts one of the new task's node-local volumes.
    """
    if old.service_name == new.service_name:
        return old.slot == new.slot
    volumes = {mount.source for mount in new.spec.container.mounts if stores_data_on_node(mount)}
    return any(mount.source in volumes for mount in old.spec.container.mounts)


async def _log_failure(request: asyncio.Task[JsonObject]) -> None:
    """Awaits a request to the network process, and only logs a failure, because the next full sync repairs it."""
    try:
        await request
    except (LinkLost, LinkRefused) as error:
        log.warning("network.request_failed", why=str(error))
