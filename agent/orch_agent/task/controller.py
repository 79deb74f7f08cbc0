"""Drives one task through its states and decides what happens to its container next.

The states are Swarm's: ACCEPTED, PREPARING, READY, STARTING, RUNNING, and finally COMPLETE, SHUTDOWN, FAILED or
REJECTED. The observed state only moves forward, and a task is never started twice. The controller learns of the
container's exit from runtime events, or from the container list after the runtime reconnects.

Containers outlive the agent, which may die between any two steps. A new controller therefore first works out where the
previous one stopped, from the task's record, the runtime's container and the status that the leader knows.
"""

import asyncio
import copy
import signal
import socket
import time
from collections.abc import Callable, Collection
from contextlib import nullcontext
from functools import partial
from typing import Any

from orch_agent.errors import LinkLost, LinkRefused, TaskFailure
from orch_agent.faults import FaultBoundary
from orch_agent.logs.log_reader import last_output
from orch_agent.network.port_conflicts import ports_in_host_mode
from orch_agent.runtime import ContainerExit, ContainerView
from orch_agent.task.applied_settings import AppliedSettings
from orch_agent.task.connection_draining import ConnectionDrain
from orch_agent.task.context import TaskContext
from orch_agent.task.dependencies import TaskDependencies
from orch_agent.task.device_hooks import DeviceHooks
from orch_agent.task.finished_jobs import is_one_shot, runs_to_completion
from orch_agent.task.health import HealthPlan
from orch_agent.task.health_monitor import HealthMonitor
from orch_agent.task.hooks import run_hooks
from orch_agent.task.pods import PodLink
from orch_agent.task.port_monitor import PortMonitor
from orch_agent.task.preparation import PreparedTask
from orch_agent.task.record import TaskRecord
from orch_agent.task.setup.sidecar import join_target
from orch_agent.task.setup.userns import Userns
from orch_agent.task.start_gate import StartGate
from orch_agent.task.status import OOM_NOTICE, StatusTracker, exit_failure
from orch_agent.task.stopping import delete_container, send_signal, terminate, thaw
from orch_model.services.modes import is_standalone
from orch_model.templates.placeholders import anonymous_volume, container_key
from orch_model.volumes.anonymous import covered_paths, kept_volumes
from orch_proto import defaults
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_runtime.errors import InvalidConfig, NoUserNamespace
from orch_support import loggers
from orch_support.cancellation import CancellationGuard
from orch_support.clock import now_unix_ms
from orch_support.waiting import run_unless, wait_until

log = loggers.get("task")
RECORD_RETRY_S = 5.0


class TaskController:
    """Runs one task on this node: prepares, starts, monitors and stops its container, and reports its status.

    Args:
        task: the task as the leader assigned it.
        context: the node's components that all task controllers share.
        record: the task's saved record after an agent restart. None for a new task.
        existing: the task's existing container after an agent restart.
    """

    def __init__(
        self,
        task: objects.Task,
        context: TaskContext,
        *,
        record: TaskRecord | None = None,
        existing: ContainerView | None = None,
    ) -> None:
        #: When this process learned of the task, on the monotonic clock.
        self.known_since_s = time.monotonic()
        self._log = log.bind(task=task.id, service=task.service_name, slot=task.slot)
        self.tracker = StatusTracker(task, context.report, record=record, existing=existing)
        self.output_closed = asyncio.Event()
        self.prepared: PreparedTask | None = None
        self.is_cleaned_up = False
        self.drain = ConnectionDrain()
        self.start_gate = StartGate()
        self._kill_reason: TaskFailure | None = None
        self._was_terminated = False
        #: False while the task's final status has yet to be saved, because writing the record failed.
        self._is_written = True
        #: True while the task is READY and waiting to be allowed to start.
        self._is_waiting = False
        self._context = context
        self._existing = existing
        self._pod = PodLink.of(task, self.status, context.pods, has_container=existing is not None)
        self._settings = AppliedSettings(task, context, self.tracker, self._pod, record)
        self._ports = PortMonitor(lambda: self.task, self.tracker, context)
        #: Set whenever the leader changes the task or its pod changes. Every task has a pod link, even outside a pod.
        self._task_or_pod_changed = self._pod.changed
        self._device_hooks = (
            DeviceHooks(task.id, context.records.directory(task.id), context.device_lock)
            if task.spec.container.device_requests
            else None
        )
        self._started = existing is not None
        self._exit: asyncio.Future[ContainerExit] = asyncio.get_running_loop().create_future()

    # ---- queries and events ------------------------------------------------------------------------

    @property
    def task(self) -> objects.Task:
        """The latest version of the task that the leader has assigned."""
        return self._settings.task

    @property
    def status(self) -> types.TaskStatus:
        """The task's observed status. Do not keep it across an ``await``, because the tracker replaces the object."""
        return self.tracker.status

    @property
    def is_finished(self) -> bool:
        """Whether the task has reached a final state."""
        return self.status.state >= types.TASK_STATE_COMPLETE

    @property
    def dependencies(self) -> TaskDependencies:
        """The networks, secrets and configs that the task uses."""
        return self._settings.dependencies

    def snapshot(self) -> objects.Task:
        """Returns a copy of the task with its current status."""
        task = copy.deepcopy(self.task)
        task.status.CopyFrom(self.status)
        return task

    @property
    def image_id(self) -> str:
        """The ID of the task's image. Empty until the task is prepared."""
        return self.prepared.image_id if self.prepared is not None else ""

    @property
    def has_container(self) -> bool:
        """Whether the task's container has been started and not yet removed."""
        return self._started and not self.is_cleaned_up

    @property
    def has_network(self) -> bool:
        """Whether the task is attached to its networks, or uses those of its pod's main task."""
        return (self.prepared is not None or self._started) and not self.is_finished

    @property
    def uses_layer(self) -> bool:
        """Whether this task may have its container's writable layer mounted, or may be writing to the layer.

        False while the task is READY and waiting to start, and after it has been cleaned up.
        """
        return not self.is_cleaned_up and not self._is_waiting

    def update(self, task: objects.Task) -> None:
        """Accepts a new version of the task from the leader, with a new desired state, new limits or a new team."""
        if task.desired_state < self.task.desired_state:
            return  # The desired state never moves backwards.
        starts_keeping = task.keeps_anonymous_volumes and not self.task.keeps_anonymous_volumes
        changes_access = task.team != self.task.team or task.has_stored_variables != self.task.has_stored_variables
        is_relabelled = task.spec.container.labels != self.task.spec.container.labels  # by a schema migration
        if changes_access or is_relabelled or starts_keeping:
            with FaultBoundary(task.id):
                self._settings.save(task)
        self._settings.task = task
        self._pod.update(task)
        if starts_keeping and not self.is_finished:
            self._report_anonymous_volumes()

    def abandon(self) -> None:
        """Stops the task without waiting for its connections, because the leader no longer assigns it to this node."""
        removed = copy.deepcopy(self.task)
        removed.desired_state = types.TASK_STATE_REMOVE
        self.drain.mark_drained(at_once=True)
        self.update(removed)

    async def kill(self, reason: TaskFailure) -> None:
        """Kills the container without a grace period; the task fails with `reason`."""
        self._kill_reason = reason
        await send_signal(self._context.runtime, self.task.id, signal.SIGKILL)

    def drop_dependencies(self) -> None:
        """Deletes the node's copy of a finished task's secrets and other dependencies.

        Call this only after a leader has acknowledged the task's exit. Until then, the node needs the dependencies to
        create a replacement task without a leader.
        """
        self._settings.drop_dependencies()

    def container_exited(self, exit_status: ContainerExit) -> None:
        """Tells the controller that the task's container has exited. Only the first call has an effect."""
        if not self._exit.done():
            self._exit.set_result(exit_status)
            self._pod.ended()

    def container_vanished(self) -> None:
        """Records an unknown exit status for a started container that the runtime no longer has."""
        if self._started and not self._exit.done():
            self.container_exited(ContainerExit(code=None, oom_killed=False, finished_at_unix_ms=now_unix_ms()))

    # ---- life cycle --------------------------------------------------------------------------------

    async def run(self) -> None:
        """Runs the task to a final state, then cleans up everything except its log and record."""
        if self.is_finished:
            # The previous agent may have died after recording the final state but before releasing the address.
            self._context.preparer.networks.detach(self.task)
            self.output_closed.set()
            self._context.report(self.task.id, self.status)
            await self._clean_up()
            return
        try:
            with CancellationGuard():
                await self._run_life_cycle()
        except TaskFailure as failure:
            self._fail(failure)
        except (LinkLost, LinkRefused) as error:
            self._fail(TaskFailure(str(error), types.FAILURE_REASON_START))
        except OSError as error:
            self._fail(TaskFailure(f"cannot write the task's files: {error}", types.FAILURE_REASON_START))
        except Exception as error:
            self._log.exception("task.controller_failed", error)
            self._fail(TaskFailure(f"the agent failed: {error!r}", types.FAILURE_REASON_START))
        finally:
            self.output_closed.set()
            self.start_gate.open()
        await self._clean_up()

    async def give_up(self, error: Exception) -> None:
        """Marks the task as failed and removes its container, as a last resort after `run` has raised `error`."""
        self._log.exception("task.controller_failed", error)
        self.output_closed.set()
        self.start_gate.open()
        self._pod.ended()
        if not self.is_finished:
            self.status.error = f"the agent failed: {error!r}"
            self.status.reason = types.FAILURE_REASON_START
            self.tracker.advance(types.TASK_STATE_FAILED, "failed")
            self._context.records.try_write_status(self.task.id, self.status)
        with FaultBoundary(self.task.id):
            async with self._device_hooks.deleting() if self._device_hooks else nullcontext():
                await self._context.runtime.delete(self.task.id)
        await self._context.preparer.release(self.task, self._kept_volumes())
        self.is_cleaned_up = True

    async def _run_life_cycle(self) -> None:
        if runs_to_completion(self.task) and self.task.id in self._context.finished_jobs:
            self._finish(types.TASK_STATE_COMPLETE, "finished before the node restarted")
            return
        if self._existing is None:
            must_watch = await self._create_container()
        else:
            must_watch = await self._adopt_container(self._existing)
        if must_watch:
            self.start_gate.open()
            await self._watch()

    async def _create_container(self) -> bool:
        """Prepares and starts the container of a task that has none. Returns False if the task was stopped first.

        Raises:
            TaskFailure: the start failed, or the task had already started and the node has lost its container.
        """
        if self.status.state == types.TASK_STATE_STARTING and not self.status.container.container_id:
            return await self._repeat_start()  # The previous agent died before the container could run.
        # After a reboot the record is gone, and only the leader knows that the task has started.
        furthest_state = max(self.status.state, self.task.status.state)
        if furthest_state >= types.TASK_STATE_STARTING:
            self.status.state = furthest_state
            if is_standalone(self.task):
                self.tracker.record_loss(self.task.status.container)
            raise TaskFailure(
                "the node lost the container (the node or its runtime was restarted); its exit status is unknown",
                types.FAILURE_REASON_LOST,
            )
        if not await self._prepare_and_wait():
            return False
        await self._start()
        return True

    async def _repeat_start(self) -> bool:
        """Retries a start that an agent restart interrupted before the runtime had recorded the container.

        Returns False if the task was stopped before it could start.
        """
        await wait_until(lambda: self._should_stop() or self._pod.may_start, self._task_or_pod_changed)
        if self._should_stop():
            self._finish(types.TASK_STATE_SHUTDOWN, "stopped before it was started")
            return False
        self.prepared = await self._settings.prepare()
        self._note_anonymous_volumes()
        await self._start_container()
        return True

    async def _adopt_container(self, existing: ContainerView) -> bool:
        """Takes over a container that was created before the agent restarted, and returns whether to monitor it.

        Returns False if the task was told to stop and its container has already exited.
        """
        self._claim_anonymous_volumes()
        if existing.exit is not None:
            if self._should_stop():
                self.tracker.record_exit(existing.exit)
                self._finish(types.TASK_STATE_SHUTDOWN, "stopped")
                return False
            self.container_exited(existing.exit)
        elif is_standalone(self.task) and not existing.started_at_unix_ms:
            # The previous agent had created the container, but died while clients were attaching, before the start.
            started = await self._context.runtime.start(self.task.id)
            self.status.container.started_at_unix_ms = started.started_at_unix_ms
        return True

    async def _prepare_and_wait(self) -> bool:
        """Prepares the task and waits until its desired state is RUNNING. Returns False if it was stopped first."""
        self._settings.select_dependencies()
        self.tracker.advance(types.TASK_STATE_ACCEPTED, "accepted")
        if self._should_stop():
            self._finish(types.TASK_STATE_SHUTDOWN, "stopped before it was prepared")
            return False
        self.tracker.advance(types.TASK_STATE_PREPARING, "preparing")
        self.prepared = await run_unless(self._settings.prepare(), self._wait_for_stop_request())
        if self.prepared is None:
            self._finish(types.TASK_STATE_SHUTDOWN, "stopped while it was being prepared")
            return False
        self._note_anonymous_volumes()
        self.tracker.advance(types.TASK_STATE_READY, "ready to start")
        self._is_waiting = True
        await wait_until(lambda: self._should_stop() or self._may_start(), self._task_or_pod_changed)
        # A file copy may have the writable layer mounted, and mounting the layer twice would corrupt it.
        while container_key(self.task) in self._context.open_layers and not self._should_stop():
            await run_unless(self._context.open_layers.wait(container_key(self.task)), self._wait_for_stop_request())
        # Two tasks must never share an anonymous volume, and the leader waits for the old task only for a limited time.
        for volume in self._kept_volumes():
            if old_task_ended := self._context.anonymous_volume_claims.get(volume):
                await run_unless(old_task_ended.wait(), self._wait_for_stop_request())
        if self._should_stop():
            self._finish(types.TASK_STATE_SHUTDOWN, "stopped before it was started")
            return False
        self._claim_anonymous_volumes()
        self._is_waiting = False
        return True

    def _kept_volumes(self) -> Collection[str]:
        """Returns the names of the task's anonymous volumes that belong to its replica, and outlast the task."""
        return kept_volumes(self.task, self.status).values()

    def _note_anonymous_volumes(self) -> None:
        """Adds the paths of a prepared task's anonymous volumes to its status, if its replica keeps them."""
        if self.prepared is not None and self.task.keeps_anonymous_volumes:
            paths = (path for path, name in self.prepared.volumes.items() if name == anonymous_volume(self.task, path))
            self.status.anonymous_paths[:] = sorted(set(paths) - covered_paths(self.task.spec.container))

    def _claim_anonymous_volumes(self) -> None:
        """Makes the replica's next task on this node wait until this task has ended."""
        self._context.anonymous_volume_claims.update(dict.fromkeys(self._kept_volumes(), self.output_closed))

    def _report_anonymous_volumes(self) -> None:
        """Reports the anonymous volumes of a task that was prepared before its replica began to keep them."""
        self._note_anonymous_volumes()
        if self.status.anonymous_paths and self.status.state >= types.TASK_STATE_STARTING:
            self._claim_anonymous_volumes()
            self._context.records.try_write_status(self.task.id, self.status)
            self._context.report(self.task.id, self.status)

    def _may_start(self) -> bool:
        return self.task.desired_state == types.TASK_STATE_RUNNING and self._pod.may_start

    async def _start(self) -> None:
        if is_standalone(self.task):
            await self._context.preparer.networks.check_host_ports(self.task)
            if self._settings.has_changed_since_prepared or self.task.spec.container.device_requests:
                self.prepared = await self._settings.prepare_again()
        self.status.ports.extend(ports_in_host_mode(self.task))
        self.tracker.advance(types.TASK_STATE_STARTING, "starting")
        # From here on, a restarted agent must look for the container regardless of what the leader knows.
        self._context.records.write_status(self.task.id, self.status)
        await self._start_container()

    async def _start_container(self) -> None:
        assert self.prepared is not None
        if self._context.leases:
            await self._context.leases.fence_before_start(self)
        if self._device_hooks:
            await self._device_hooks.before_start(self.prepared.node_hooks)
        self._pod.started()
        started = await self._run_container()
        self._started = True
        self.tracker.record_start(started)
        if started.exit is not None:
            self.container_exited(started.exit)
        if self._device_hooks:
            await self._device_hooks.after_start(started.pid)

    async def _run_container(self) -> ContainerView:
        """Starts the prepared container. If it cannot get its team's default user namespace, retries without one."""
        assert self.prepared is not None
        if (target := self._pod.target) is not None:
            directory = self._context.records.directory(self.task.id)
            await join_target(self.task, self._pod.addresses, directory, target.pid)
            if self._pod.must_stop:
                raise TaskFailure("cannot start: its main service is stopping", types.FAILURE_REASON_START)
        try:
            async with self._context.freezes.thawed(self.task):
                return await self.start_gate.start(self._context.runtime, self.task.id, self.prepared.request)
        except InvalidConfig as error:
            raise TaskFailure(f"cannot start: {error}", types.FAILURE_REASON_START) from error
        except LinkRefused as error:
            lacks_userns = error.kind == NoUserNamespace.kind
            if not (lacks_userns and self.prepared.userns is Userns.IF_POSSIBLE):
                if is_standalone(self.task) and error.exit_code:
                    self.status.container.exit_code = error.exit_code
                advice = "; use another node or file system, or set `userns: false`" if lacks_userns else ""
                raise TaskFailure(f"cannot start: {error}{advice}", types.FAILURE_REASON_START) from error
            self.tracker.record_userns_problem(str(error))
        # A restarted agent repeats the start, and must ask the runtime for the same container.
        self._context.records.write_status(self.task.id, self.status)
        self.prepared = await self._settings.prepare()
        return await self._run_container()

    @property
    def main_task(self) -> objects.Task:
        """The task that owns this task's network namespace: the pod's main task for a sidecar, otherwise this task."""
        return self._pod.main_task

    async def connect(self, port: int) -> socket.socket:
        """Connects to one of the task's TCP ports from inside its network namespace. Raises OSError on failure."""
        return await self._context.preparer.networks.connect(self.main_task, port)

    async def _watch(self) -> None:
        """Monitors the started container until it exits, becomes unhealthy or is told to stop, and ends the task.

        This includes running the post_start hooks and the health checks, and applying new limits.
        """
        if self.prepared is None:
            self.prepared = await self._context.preparer.adopt(self.task)
            self._report_anonymous_volumes()
        if self.status.state < types.TASK_STATE_RUNNING:
            await run_unless(self._run_post_start_hooks(), self._wait_for_stop_request())
        probing = self._start_probing(self.prepared.health)
        listening = asyncio.get_running_loop().create_task(self._ports.run())
        stop_requested = asyncio.get_running_loop().create_task(self._wait_for_stop_request())
        limiting = asyncio.get_running_loop().create_task(self._settings.apply_changes_in_place())
        try:
            waiting: set[asyncio.Future[Any]] = {self._exit, probing, stop_requested}
            done, _ = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            if self._exit in done:
                self._handle_exit(self._exit.result())
            elif probing in done:
                failure = probing.result()
                self._pod.close()
                # This unhealthy task may be a VPN client whose connection is down. Its sidecars get no grace period,
                # because their traffic could bypass the VPN meanwhile.
                for sidecar_id in list(self._pod.running):
                    await send_signal(self._context.runtime, sidecar_id, signal.SIGKILL)
                await self._stop()
                raise failure
            else:
                await self._stop()
                self._finish(types.TASK_STATE_SHUTDOWN, "stopped")
        finally:
            for job in (probing, listening, stop_requested, limiting):
                job.cancel()

    def _start_probing(self, health: HealthPlan | None) -> asyncio.Task[TaskFailure]:
        """Starts the task's readiness check: its health check, or else the wait for its ports.

        A task that has neither is RUNNING at once. The returned job ends only if the task fails.
        """
        is_starting = self.status.state < types.TASK_STATE_RUNNING and not self._should_stop()
        if health is None and self.task.HasField("port_wait") and is_starting:
            self.status.closed_ports[:] = self.task.port_wait.ports
            return asyncio.get_running_loop().create_task(self._wait_for_ports())
        if health is not None and is_standalone(self.task):
            self.status.health.state = self.status.health.state or types.HEALTH_STATE_STARTING
        # A standalone container does not wait for its health check: its health is only reported.
        awaits_health = health is not None and not is_standalone(self.task)
        if not awaits_health and not self._should_stop():
            self._mark_up(partial(self._mark_running, "started"))
        elif is_starting:
            self.status.message = "starting: waiting for the health check to pass"
            self.tracker.report()
        monitor = HealthMonitor(self.task, self.tracker, self._context.runtime, self._context.records, self.connect)
        return asyncio.get_running_loop().create_task(monitor.run(health, self._mark_healthy))

    async def _wait_for_ports(self) -> TaskFailure:
        """Reports the task as RUNNING once it listens on its ports. Never returns, as a closed port ends no task."""
        # The sidecars start first, because one of them may be what listens.
        sidecars_run = asyncio.Event()
        self._mark_up(sidecars_run.set)
        await sidecars_run.wait()
        await self._ports.wait_until_listening()
        self._mark_running("started")
        return await asyncio.Future[TaskFailure]()

    async def _run_post_start_hooks(self) -> None:
        """Runs the post_start hooks, which must succeed before the task counts as running."""
        hooks = self.task.spec.container.post_start
        try:
            async with self._context.freezes.thawed(self.task):
                await run_hooks(
                    self._context.runtime, self.task.id, "post_start", hooks, defaults.HOOK_TIMEOUT_MS / 1000
                )
        except TaskFailure:
            if not await self._has_exited():  # If the container has exited, its status is more informative.
                await self._stop()
                raise

    # ---- stopping ----------------------------------------------------------------------------------

    def _should_stop(self) -> bool:
        return self.task.desired_state > types.TASK_STATE_RUNNING or self._pod.must_stop

    async def _wait_for_stop_request(self) -> None:
        await wait_until(self._should_stop, self._task_or_pod_changed)

    async def _stop(self) -> None:
        """Drains the task's connections and stops its container. Returns once the container has exited."""
        assert self.prepared is not None
        if self._should_stop():
            # Save the desired state, so that a restarted agent recognises the exit as a requested stop.
            self._settings.save(self.task)
        await self._pod.wait_for_target_drain()
        if self.status.state >= types.TASK_STATE_RUNNING and not self.tracker.paused:
            await self.drain.delay_stop(self.task, self.status.container.pid, self._exit)
            if await self._has_exited():
                return
        self.tracker.record_exit(await self.terminate(self.prepared))

    async def terminate(self, settings: PreparedTask) -> ContainerExit:
        """Stops the task's sidecars and then its container, and returns the container's exit status.

        `settings` provides the stop signal and the grace period. The task's desired state does not change.
        """
        self._was_terminated = True
        await self._pod.stop_sidecars()
        if self.tracker.paused:
            await thaw(self._context.runtime, self.task.id)
        async with self._context.freezes.thawed(self.task):
            return await terminate(self._context.runtime, self.task, settings, self._exit, self.tracker)

    async def _has_exited(self) -> bool:
        await asyncio.wait({self._exit}, timeout=0)
        if self._exit.done():
            self.tracker.record_exit(self._exit.result())
        return self._exit.done()

    # ---- states ------------------------------------------------------------------------------------

    async def _mark_healthy(self) -> None:
        await self._ports.scan()  # The status that says RUNNING then has the ports too, which saves a write.
        self._mark_up(partial(self._mark_running, "healthy"))

    def _mark_up(self, on_pod_up: Callable[[], None]) -> None:
        """Notes that the container is up, which lets its sidecars start, and calls `on_pod_up` once they run too.

        Waiting for the sidecars keeps traffic away from a pod until all its members work. If the task has no sidecars,
        `on_pod_up` is called at once.
        """
        awaited = self._pod.up(self.status.container.pid, on_pod_up)
        if awaited and self.status.state < types.TASK_STATE_RUNNING:
            self.tracker.set_message(f"starting: waiting for {', '.join(awaited)} in its pod", is_warning=True)
            self.tracker.report()

    def _mark_running(self, message: str) -> None:
        """Reports the task as RUNNING, once all of its sidecars are running.

        If the task is itself a sidecar, its target also stops waiting for it.
        """
        self._pod.release_target()
        if self.status.state < types.TASK_STATE_RUNNING:
            self.tracker.advance(types.TASK_STATE_RUNNING, message, self.tracker.notice())
            self._context.records.try_write_status(self.task.id, self.status)

    def _handle_exit(self, exit_status: ContainerExit) -> None:
        self.tracker.record_exit(exit_status)
        if self._pod.must_stop:
            self._finish(types.TASK_STATE_SHUTDOWN, "stopped because its main service is down")
        elif failure := exit_failure(exit_status):
            self._fail(self._kill_reason or failure)
        elif self._was_terminated and is_one_shot(self.task):  # `docker stop` has ended it, so its work is not done.
            self._finish(types.TASK_STATE_SHUTDOWN, "stopped")
        else:
            self._finish(types.TASK_STATE_COMPLETE, "finished", OOM_NOTICE if exit_status.oom_killed else "")

    def _fail(self, failure: TaskFailure) -> None:
        has_started = self.status.state >= types.TASK_STATE_STARTING
        state = types.TASK_STATE_FAILED if has_started else types.TASK_STATE_REJECTED
        self.status.error = str(failure)
        self.status.reason = failure.reason
        if has_started:
            self.status.output = last_output(self._context.storage.logs.path(container_key(self.task)))
        self._finish(state, "failed" if has_started else "rejected")

    def _finish(self, state: types.TaskState.ValueType, message: str, notice: str = "") -> None:
        # Detach before reporting, so that the next task with this address attaches afterwards.
        self._context.preparer.networks.detach(self.task)
        self.tracker.advance(state, message, notice)
        self._pod.ended(state)
        self._is_written = self._context.records.try_write_status(self.task.id, self.status)

    async def _clean_up(self) -> None:
        """Removes the container and its root file system. The record stays while the task is assigned."""
        async with self._device_hooks.deleting() if self._device_hooks else nullcontext():
            await self._delete_container()
        await self._context.preparer.release(self.task, self._kept_volumes())
        self.is_cleaned_up = True

    async def _delete_container(self) -> None:
        if runs_to_completion(self.task) and self.status.state == types.TASK_STATE_COMPLETE:
            await asyncio.to_thread(self._context.finished_jobs.add, self.task.id)
        while not self._is_written:
            # Until the status is saved, the container is the only record of how the task ended, so keep the container.
            await asyncio.sleep(RECORD_RETRY_S)
            self._is_written = self._context.records.try_write_status(self.task.id, self.status)
        await delete_container(self._context.runtime, self.task)
