"""The node's side of volume leases, which prevent split brain in an automatic failover (decision 108).

The tasks that mount a volume with `failover` may send traffic only while the leader keeps renewing the volume's lease.
The node *marks* such a volume with a file on disk, and *fences* its tasks: a firewall rule in their network namespace
blocks their packets once the lease expires. While its btrfs pool has failed, the node asks for no renewals, so that
the volumes fail over (decision 121).

A session has at most one unanswered renewal request, and the next request describes the node's state after that answer.
So the leader never mistakes an old report of a fence for a current one after it has allowed the node to lift that
fence.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, Protocol

import msgspec

from orch_agent.errors import LinkLost, LinkRefused, TaskFailure
from orch_agent.packet_client import PacketLink
from orch_agent.task.status import StatusTracker
from orch_kernel.process import boot_id
from orch_model.access.fences import fence_bypass
from orch_model.volumes.drivers import VOLUME_NAME
from orch_network.datapath.fence import boot_time_ms
from orch_network.protocol import OP_FENCE
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import LeaseAnswer, LeaseRequest
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import FAILURE_REASON_NETWORK, FAILURE_REASON_START
from orch_support import loggers
from orch_support.cancellation import TaskGroup
from orch_support.state_files import remove_file, sync_directory, write_file
from orch_support.waiting import wait_for_event, wait_until

log = loggers.get("leases")
_CALL_TIMEOUT_S: Final = 5.0


class LeasedTask(Protocol):
    """The part of a task's controller that `NodeLeases` needs to fence the task."""

    tracker: StatusTracker

    @property
    def task(self) -> Task:
        """The latest version of the task that the leader has assigned."""

    @property
    def has_network(self) -> bool:
        """Whether the task is attached to its networks, or uses those of its pod's main task."""


class _Saved(msgspec.Struct):
    """The expiry time of each volume's lease, saved for a restart of orchd. The times are invalid after a reboot."""

    boot_id: str
    until_ms: dict[str, int]


class NodeLeases:
    """Renews the leases of this node's volumes, and fences their tasks so that traffic stops when a lease expires.

    Args:
        marks: a directory with an empty file for each volume whose tasks must be fenced. It survives a reboot.
        saved: the file in which the expiry times of the leases are saved.
        network: the link to the network process.
        controllers: returns the controllers of all tasks.
        named_volumes: returns the volumes that a task mounts.
        adopted: waits until `controllers` includes the tasks from before orchd restarted.
        check_pool: tests the disk of the node's btrfs pool, and returns whether it works.
    """

    def __init__(
        self,
        marks: Path,
        saved: Path,
        network: PacketLink,
        *,
        controllers: Callable[[], Iterable[LeasedTask]],
        named_volumes: Callable[[Task], frozenset[str]],
        adopted: Callable[[], Awaitable[object]],
        check_pool: Callable[[], Awaitable[bool]],
    ) -> None:
        self._marks = marks
        self._saved = saved
        self._network = network
        self._controllers = controllers
        self._named_volumes = named_volumes
        self._adopted = adopted
        self._check_pool = check_pool
        self._on_disk = {path.name for path in marks.glob("*") if VOLUME_NAME.match(path.name)}
        known = self._read_saved() if self._on_disk else {}
        #: When each marked volume's lease expires, in milliseconds since boot.
        self._until_ms = {volume: known.get(volume, 0) for volume in self._on_disk}
        #: The volumes whose tasks all have a fence. `fence_before_start` keeps that true for new tasks.
        self._fenced: set[str] = set()
        #: The volumes that no longer need a lease, but whose fences have yet to be lifted.
        self._lifting: set[str] = set()
        self._expired: set[str] = set()
        self._interval_s = defaults.LEASE_MS / defaults.LEASE_RENEWALS / 1000
        self._is_restarting = False
        self._lock = asyncio.Lock()
        self._changed = asyncio.Event()
        self._must_ask = asyncio.Event()
        #: Set while the leader's last answer has been applied as far as possible.
        self._settled = asyncio.Event()
        self._must_write = asyncio.Event()
        self._written = asyncio.Event()
        self._answer: asyncio.Future[LeaseAnswer] | None = None

    # ---- the session ---------------------------------------------------------------------------------

    async def renew(self, send: Callable[[LeaseRequest], Awaitable[None]]) -> None:
        """Sends the leader a lease renewal request at regular intervals, for as long as the session lasts.

        A node without leased volumes sends a request only when the leader prompts it.
        """
        if self._until_ms:
            self._must_ask.set()
        sent_ms = 0
        while True:
            wait_s = self._interval_s - (boot_time_ms() - sent_ms) / 1000
            await wait_for_event(self._must_ask, wait_s if self._until_ms else None)
            self._must_ask.clear()
            if not await self._check_pool():
                await asyncio.sleep(self._interval_s)
                self._must_ask.set()
                continue
            await self._settled.wait()
            request = LeaseRequest(marked=self._until_ms, fenced=self._fenced, is_restarting=self._is_restarting)
            self._answer = asyncio.get_running_loop().create_future()
            sent_ms = boot_time_ms()
            await send(request)
            self._accept(await self._answer, sent_ms)
            await self._settled.wait()
            if set(request.marked) - self._until_ms.keys():
                self._must_ask.set()  # The leader is waiting to learn that these fences have been lifted.

    def receive(self, answer: LeaseAnswer) -> None:
        """Handles a lease message from the leader: the answer to a renewal request, or a prompt to send a request."""
        if answer.is_prompt:
            self._must_ask.set()
        elif self._answer is not None and not self._answer.done():
            self._answer.set_result(answer)

    def _accept(self, answer: LeaseAnswer, sent_ms: int) -> None:
        self._interval_s = answer.duration_ms / defaults.LEASE_RENEWALS / 1000
        for volume in filter(VOLUME_NAME.match, answer.renewed):
            self._until_ms[volume] = sent_ms + answer.duration_ms
        # If the node's copy of a volume was replaced, the tasks that mount it stay fenced until they have stopped.
        unused = set(answer.replaced)
        if unused:
            unused -= self._volumes_of(
                [controller for controller in self._controllers() if controller.has_network], unused
            )
        for volume in (*answer.lifted, *unused):
            self._until_ms.pop(volume, None)
            self._fenced.discard(volume)
            self._lifting.add(volume)
        self._settled.clear()
        self._changed.set()

    async def hand_back(self) -> None:
        """Asks the leader to end this node's leases before orchd exits, and waits briefly until the fences are lifted.

        The tasks keep running without orchd, and their traffic would otherwise be blocked when the leases expire.
        """
        self._is_restarting = True
        if self._until_ms:
            self._must_ask.set()
        with suppress(TimeoutError):
            async with asyncio.timeout(defaults.LEASE_PAUSE_WAIT_MS / 1000):
                await wait_until(lambda: not self._on_disk and not self._until_ms, self._written)
        if self._on_disk:
            log.warning("lease.not_handed_back", volumes=sorted(self._on_disk))

    # ---- fences --------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Keeps the marks on disk and the tasks' fences in line with the leader's answers, until it is cancelled.

        Even without a leader, it periodically repairs the fences, and notes expired leases in the status of their
        tasks.
        """
        await self._adopted()
        # These are separate loops, so that a slow disk never delays the renewal of a fence.
        async with TaskGroup() as group:
            group.create_task(self._maintain_fences())
            group.create_task(self._maintain_files())

    async def _maintain_fences(self) -> None:
        while True:
            self._changed.clear()
            if self._until_ms or self._lifting:
                await self._enforce()
            if not self._changed.is_set():
                self._settled.set()
            self._must_write.set()
            # The kernel's timeouts stand still while the host is suspended, so always check again well within a lease.
            left_s = [(until_ms - boot_time_ms()) / 1000 for until_ms in self._until_ms.values()]
            wait_s = min([2 * self._interval_s, *(each for each in left_s if each > 0)])
            await wait_for_event(self._changed, wait_s if self._until_ms or self._lifting else None)

    async def fence_before_start(self, controller: LeasedTask) -> None:
        """Sets up the fence of a task that is about to start, if the task or its pod mounts a volume with a lease.

        If the volume gets its lease later, `_enforce` finds the task among the controllers and fences it then.

        Raises:
            TaskFailure: the task could bypass the fence, or the network process cannot set the fence up.
        """
        if not self._until_ms:
            return
        async with self._lock:
            namespaces = self._namespaces()
            main_id = next((key for key, members in namespaces.items() if controller in members), None)
            if main_id is None or not self._volumes_of(namespaces[main_id], self._until_ms):
                return
            members = namespaces[main_id]
            if bypass := self._bypass(members):
                why = f"{bypass}, which a volume with failover does not allow: remove one of the two"
                raise TaskFailure(why, FAILURE_REASON_START)
            try:
                await self._set_fence(main_id, members)
            except (LinkLost, LinkRefused) as error:
                raise TaskFailure(f"cannot set up the lease: {error}", FAILURE_REASON_NETWORK) from error

    async def _enforce(self) -> None:
        """Updates the fences in the kernel to match the leases in `_until_ms`."""
        async with self._lock:
            # A fence without a mark would not be renewed after a restart, so a volume is fenced only once it is marked.
            marked = self._on_disk & self._until_ms.keys()
            lifted = set(self._lifting)
            self._log_expiry()
            failed: set[str] = set()
            for main_id, members in self._namespaces_of(marked | lifted).items():
                if not await self._try_fence(main_id, members):
                    failed.update(self._volumes_of(members, marked | lifted))
            self._lifting -= lifted - failed
            if newly_fenced := ((marked - failed) & self._until_ms.keys()) - self._fenced:
                self._fenced |= newly_fenced
                self._must_ask.set()  # The leader is waiting to learn of these fences.

    async def _try_fence(self, main_id: str, members: Collection[LeasedTask]) -> bool:
        if any(each.task.spec.container.namespaces.network == "host" for each in members):
            return not self._volumes_of(members, self._until_ms)
        try:
            await self._set_fence(main_id, members)
        except (LinkLost, LinkRefused) as error:
            log.warning("lease.fence_failed", task=main_id, why=str(error))
            return False
        return not self._bypass(members)

    async def _set_fence(self, main_id: str, members: Collection[LeasedTask]) -> None:
        """Sets the fence of a network namespace to block traffic when the first lease of its tasks' volumes expires.

        The fence is lifted if none of the tasks in `members` mounts a volume with a lease.
        """
        ends = {volume: self._until_ms[volume] for volume in self._volumes_of(members, self._until_ms)}
        fields = {"task_id": main_id, "until_ms": min(ends.values(), default=None)}
        await self._network.call(OP_FENCE, fields, timeout_s=_CALL_TIMEOUT_S, retry=True)
        ended = [volume for volume, until_ms in ends.items() if until_ms <= boot_time_ms()]
        for member in members:
            member.tracker.record_fence(min(ended, default=""))

    def _namespaces_of(self, volumes: Collection[str]) -> dict[str, list[LeasedTask]]:
        """Returns the tasks of each network namespace in which a task mounts one of `volumes`, by main task ID."""
        return {
            main_id: members for main_id, members in self._namespaces().items() if self._volumes_of(members, volumes)
        }

    def _namespaces(self) -> dict[str, list[LeasedTask]]:
        """Groups the node's tasks by network namespace. Each key is the ID of the main task that owns the namespace."""
        members = defaultdict(list)
        targets = {controller.task.id: controller.task.target_task_id for controller in self._controllers()}
        for controller in self._controllers():
            if controller.has_network:
                members[_main_task_id(controller.task.id, targets)].append(controller)
        return members

    def _volumes_of(self, members: Collection[LeasedTask], volumes: Collection[str]) -> set[str]:
        return {volume for member in members for volume in self._named_volumes(member.task) if volume in volumes}

    def _bypass(self, members: Collection[LeasedTask]) -> str:
        if not self._volumes_of(members, self._until_ms):
            return ""
        for member in members:
            if how := fence_bypass(member.task.spec.container):
                return f"{member.task.service_name} {how}"
        return ""

    def _log_expiry(self) -> None:
        expired = {volume for volume, until_ms in self._until_ms.items() if until_ms <= boot_time_ms()}
        for volume in expired - self._expired:
            log.warning("lease.ended", volume=volume, effect="its tasks cannot answer until a leader renews the lease")
        for volume in (self._expired - expired) & self._until_ms.keys():
            log.info("lease.resumed", volume=volume)
        self._expired = expired

    # ---- files ---------------------------------------------------------------------------------------

    async def _maintain_files(self) -> None:
        while True:
            await self._must_write.wait()
            self._must_write.clear()
            if self._until_ms:
                # If the write fails, an outdated expiry time only makes a restarted orchd block the traffic early.
                with suppress(OSError):
                    saved = msgspec.json.encode(_Saved(boot_id(), self._until_ms))
                    await asyncio.to_thread(write_file, self._saved, saved, durable=False)
            try:
                await self._update_marks()
            except OSError as error:
                log.warning("lease.mark_failed", why=str(error))
            self._written.set()

    async def _update_marks(self) -> None:
        """Marks the volumes that have got a lease, and removes the marks of those whose fences have been lifted."""
        if new := self._until_ms.keys() - self._on_disk:
            await asyncio.to_thread(self._write_marks, new)
            self._on_disk |= new
            self._changed.set()
        unneeded = self._on_disk - self._until_ms.keys() - self._lifting
        self._on_disk -= unneeded
        for volume in unneeded:
            await asyncio.to_thread(remove_file, self._marks / volume)
            log.info("lease.lifted", volume=volume)

    def _write_marks(self, volumes: Collection[str]) -> None:
        self._marks.mkdir(exist_ok=True)
        sync_directory(self._marks.parent)
        for volume in volumes:
            write_file(self._marks / volume, b"")
            log.info("lease.started", volume=volume)

    def _read_saved(self) -> dict[str, int]:
        try:
            saved = msgspec.json.decode(self._saved.read_bytes(), type=_Saved)
        except OSError, msgspec.DecodeError:
            return {}
        return saved.until_ms if saved.boot_id == boot_id() else {}


def _main_task_id(task_id: str, targets: Mapping[str, str]) -> str:
    """Returns the ID of the main task of a task's pod, by following the chain of sidecars to its end.

    `targets` maps each task's ID to the ID of the task whose network namespace it joins, or to "".
    """
    seen = set()
    while task_id not in seen and targets.get(task_id):
        seen.add(task_id)
        task_id = targets[task_id]
    return task_id
