"""Takes a node out of service before its host shuts down or it leaves the cluster.

1. The node closes its published ports and its route ports to new connections, and tells the leader that it is stopping.
   The leader removes the node's tasks from load balancing and prepares their replacements. A task in a graceful
   replacement keeps serving until its replacement can take over. If an external load balancer checks the node's
   readiness, the route ports close only once the balancer has had time to notice.
2. All tasks stop in parallel, using their service's stop delay, ``pre_stop`` hooks, stop signal and grace period.
3. The node reports the tasks' final statuses. If it has volumes with snapshots, it waits until the leader has sent
   their last snapshots to the standbys.
4. The node closes its session. The leader immediately marks it as down.

None of these steps requires a leader. If there is none, the node stops its tasks on its own.
"""

import asyncio
import subprocess
import time
from collections.abc import Callable

import grpc

from orch_agent.errors import RelayFailed, closed_channel_as_error
from orch_agent.host.processes import STOP_WAIT_S
from orch_agent.host.systemd_notify import notify
from orch_agent.ingress.service import Ingress
from orch_agent.network.sync import NetworkSync
from orch_agent.session.client import CLOSE_TIMEOUT_S, SessionClient
from orch_agent.task.stopping import KILL_WAIT_S, LAST_GRACE_S
from orch_agent.volumes.btrfs.pool import Pool
from orch_agent.worker.reporter import StatusReporter
from orch_agent.worker.worker import Worker
from orch_model.enums import enum_word
from orch_model.services.stop_delay import longest_stop_delay_ms
from orch_proto import defaults
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_proto.dispatcher_pb2 import HandOverVolumesRequest
from orch_proto.dispatcher_pb2_grpc import RelayStub
from orch_support import loggers

log = loggers.get("node")
_POLL_S = 0.02
_LEADER_WAIT_S = defaults.SHUTDOWN_LEADER_WAIT_MS / 1000
_REPLACEMENT_WAIT_S = defaults.SHUTDOWN_REPLACEMENT_MS / 1000 + _LEADER_WAIT_S
_SNAPSHOTS_WAIT_S = defaults.SHUTDOWN_SNAPSHOTS_MS / 1000
_ELECTION_WAIT_S = defaults.ALONE_AFTER_MS / 1000
_SNAPSHOT_ATTEMPTS = 3
_SNAPSHOT_RETRY_S = 1.0


def is_host_shutting_down() -> bool:
    """Returns whether systemd is stopping the whole host, rather than only orchd. Blocks briefly."""
    command = ["systemctl", "is-system-running"]
    try:
        response = subprocess.run(command, capture_output=True, check=False, timeout=defaults.SYSTEMD_CALL_MS / 1000)
    except FileNotFoundError:
        return False
    except (OSError, subprocess.TimeoutExpired) as error:
        log.warning("node.system_state_unknown", why=str(error))
        return False
    return response.stdout.strip() == b"stopping"


class NodeShutdown:
    """The graceful shutdown of a node: drains it, stops its tasks and closes its session with the leader."""

    def __init__(
        self,
        worker: Worker,
        session: SessionClient,
        reporter: StatusReporter,
        network: NetworkSync,
        ingress: Ingress,
        *,
        node_id: str,
        pool: Pool,
    ) -> None:
        self._worker = worker
        self._session = session
        self._reporter = reporter
        self._network = network
        self._ingress = ingress
        self._node_id = node_id
        self._pool = pool

    async def run(self, reason: objects.NodeStopReason.ValueType, limit_s: float) -> list[str]:
        """Drains and stops all of the node's tasks, and closes the session with the leader.

        Args:
            reason: the reason to report to the leader.
            limit_s: the longest time to wait for the tasks after their stop delays, even if their grace periods are
                longer.

        Returns:
            A note for each task that did not stop in time, and for each final volume snapshot that was not sent.
        """
        log.info("node.stopping", reason=enum_word(objects.NodeStopReason, reason))
        # Requests that this node is forwarding to other nodes need its network for a moment longer.
        forward_until = time.monotonic() + (defaults.STOP_DELAY_MS / 1000 if self._network.is_forwarding else 0)
        self._network.close_ports()
        notice_s = await self._ingress.announce_closing()
        asyncio.get_running_loop().call_later(notice_s, self._ingress.close_ports)
        forward_until += notice_s
        self._session.announce_stop(reason)
        await _wait_until(lambda: self._is_drain_ordered() or self._worker.is_offline, _LEADER_WAIT_S)
        if self._has_graceful_replacement():
            _extend_timeout(_REPLACEMENT_WAIT_S)
            await _wait_until(
                lambda: not self._has_graceful_replacement() or self._worker.is_offline, _REPLACEMENT_WAIT_S
            )
        limit_s = self._longest_stop_s(limit_s)
        _extend_timeout(limit_s + notice_s)
        await _wait_until(self._stop_remaining, limit_s)
        await asyncio.sleep(max(0, forward_until - time.monotonic()))
        await self._ingress.stop()
        failures = await self._send_last_snapshots()
        for failure in failures:
            log.warning("node.last_snapshot_failed", reason=failure)
        await _wait_until(lambda: self._is_reported() or self._worker.is_offline, _LEADER_WAIT_S)
        is_reported = self._is_reported()
        await self._session.close()
        stuck = [task_id for task_id, controller in self._worker.controllers.items() if not controller.is_finished]
        log.info("node.stopped", leader_informed=is_reported, stuck_tasks=len(stuck))
        return [f"task {task_id} did not stop within {limit_s:g} s" for task_id in stuck] + failures

    async def _send_last_snapshots(self) -> list[str]:
        """Asks the leader to replicate a final snapshot of this node's volumes to their standbys.

        Failures are retried, even across a leader election. Returns a message for each failure that remains.
        """
        try:
            if not await asyncio.to_thread(self._pool.volumes_with_snapshots):
                return []
        except OSError as error:
            return [f"cannot send the last snapshots: {error}"]
        _extend_timeout(_SNAPSHOTS_WAIT_S + _ELECTION_WAIT_S)
        deadline_s = time.monotonic() + _SNAPSHOTS_WAIT_S
        request = HandOverVolumesRequest(node_id=self._node_id)
        failures = ["cannot send the last snapshots: there is no leader"]
        for _ in range(_SNAPSHOT_ATTEMPTS):
            await _wait_until(lambda: self._is_reported() or self._worker.is_offline, _ELECTION_WAIT_S)
            channel, left_s = self._session.channel, deadline_s - time.monotonic()
            if channel is None or not self._session.is_usable or left_s <= 0:
                break
            try:
                with closed_channel_as_error():
                    failures = list((await RelayStub(channel).HandOverVolumes(request, timeout=left_s)).failures)
            except grpc.aio.AioRpcError as error:
                failures = [f"cannot send the last snapshots: {error.details()}"]
            except RelayFailed as error:
                failures = [f"cannot send the last snapshots: {error}"]
            if not failures:
                break
            await asyncio.sleep(_SNAPSHOT_RETRY_S)
        return failures

    def _is_drain_ordered(self) -> bool:
        """Returns whether the leader has told every unfinished task to stop or to await its replacement."""
        return self._worker.has_adopted_tasks and all(
            controller.is_finished
            or controller.task.desired_state > types.TASK_STATE_RUNNING
            or controller.task.graceful_replacement_since_unix_ms
            for controller in self._worker.controllers.values()
        )

    def _has_graceful_replacement(self) -> bool:
        return any(
            controller.task.graceful_replacement_since_unix_ms and not controller.is_finished
            for controller in self._worker.controllers.values()
        )

    def _longest_stop_s(self, limit_s: float) -> float:
        sidecars = (each.prepared for each in self._worker.controllers.values() if each.task.target_task_id)
        # main tasks stop after their sidecars
        sidecars_s = max((each.stop_grace_s for each in sidecars if each), default=0)
        stops_s = []
        for controller in self._worker.controllers.values():
            if controller.prepared and not controller.is_finished:
                delay_s = longest_stop_delay_ms(controller.task) / 1000
                exit_s = sidecars_s + controller.prepared.stop_grace_s + LAST_GRACE_S + KILL_WAIT_S
                stops_s.append(delay_s + min(limit_s, exit_s))
        return max(stops_s, default=min(limit_s, LAST_GRACE_S + KILL_WAIT_S))

    def _stop_remaining(self) -> bool:
        """Stops all remaining tasks, including newly assigned ones. Returns whether all have been cleaned up."""
        controllers = self._worker.controllers.values()
        for controller in controllers:
            if controller.task.desired_state <= types.TASK_STATE_RUNNING:
                task = objects.Task()
                task.CopyFrom(controller.task)
                task.desired_state = types.TASK_STATE_SHUTDOWN
                controller.drain.mark_drained(at_once=False)
                controller.update(task)
        return all(controller.is_cleaned_up for controller in controllers)

    def _is_reported(self) -> bool:
        return self._session.is_usable and all(map(self._reporter.is_acknowledged, self._worker.controllers))


def _extend_timeout(wait_s: float) -> None:
    """Extends systemd's stop timeout to cover a wait of `wait_s`, which may exceed the unit's TimeoutStopSec."""
    notify(f"EXTEND_TIMEOUT_USEC={(wait_s + _LEADER_WAIT_S + CLOSE_TIMEOUT_S + STOP_WAIT_S) * 1e6:.0f}")


async def _wait_until(condition: Callable[[], bool], limit_s: float) -> None:
    loop = asyncio.get_running_loop()
    deadline = loop.time() + limit_s
    while not condition() and loop.time() < deadline:  # noqa: ASYNC110 -- the conditions span many objects
        await asyncio.sleep(_POLL_S)
