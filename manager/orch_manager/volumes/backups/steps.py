"""Runs the steps of backups on nodes, one relayed call each."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from orch_manager.relay.broker import Relay, RelayBroker
from orch_manager.state.task_states import node_is_up
from orch_manager.state.volumes.copies import node_name
from orch_manager.store.tables import StoreReader
from orch_model.backups.causes import Cause
from orch_model.backups.repositories import unlocked
from orch_proto import defaults
from orch_proto.backups_pb2 import BackupCall, BackupSettings, SavedBackup
from orch_proto.node_pb2 import CallError, ImageTransfer, RelayCall, RelayInput, RelayOutput
from orch_proto.objects_pb2 import Node
from orch_rpc.errors import FailedPrecondition, ResourceExhausted, Unavailable, from_call_error

_POLL_S: Final = 0.2
_FRAME_BYTES: Final = 64 * 1024
_CHECK_NODE: Final = "check that orchd is running there: orch node ls"
#: Receives progress, results and warnings. It must not block.
Reporter = Callable[[RelayOutput], None]


class StepFailed(FailedPrecondition):
    """A node could not do a step. A client would take the node's own code for a refusal of its certificate or call."""

    def __init__(self, what: str, why: str, advice: str, cause: Cause = Cause.OTHER) -> None:
        super().__init__(what, why, advice)
        self.cause = cause


def report_nothing(_output: RelayOutput) -> None:
    """The `Reporter` of a step that nobody watches."""


def backup_call(settings: BackupSettings, step: BackupCall.Step.ValueType, *repositories: str) -> BackupCall:
    """Returns a call with the target's credentials, and the passwords of these repositories only."""
    opened = [unlocked(name, settings.recovery_key) for name in repositories]
    return BackupCall(step=step, target=settings.target, repositories=opened)


def require_node_up(reader: StoreReader, what: str, node_id: str) -> None:
    """Checks that a node is up.

    Raises:
        StepFailed: it is down.
    """
    node = reader.get(Node, node_id)
    name = node_name(reader, node_id)
    if node is None or not node_is_up(node):
        raise StepFailed(what, f"node {name} is down", _CHECK_NODE)


class BackupSteps:
    """The leader's end of `BackupCall`. Every method raises `StepFailed`, with `what` as its first part.

    Args:
        store: the cluster state.
        broker: opens relays to nodes.
        own_node_id: this manager's node, which does all that needs no particular node.
    """

    def __init__(self, store: StoreReader, broker: RelayBroker, own_node_id: str) -> None:
        self._store = store
        self._broker = broker
        self.own_node_id = own_node_id

    async def list_backups(
        self, what: str, settings: BackupSettings, repository: str, warnings: list[str] | None = None
    ) -> list[SavedBackup]:
        """Returns the readable backups in a repository, oldest first. One that does not exist has none.

        With `warnings`, damaged backups are reported there, and it is an error if there are no others.
        """

        def report(output: RelayOutput) -> None:
            if output.warning and warnings is not None:
                warnings.append(output.warning)

        call = backup_call(settings, BackupCall.STEP_LIST, repository)
        try:
            backups = await self.run(what, self.own_node_id, call, report)
        except StepFailed as error:
            if error.cause is Cause.MISSING:
                return []
            raise
        if warnings and not backups:
            advice = "there is no other; put back an earlier version of the repository at the target"
            raise StepFailed(what, warnings[-1], advice, Cause.DAMAGED)
        return backups

    async def run(
        self, what: str, node_id: str, call: BackupCall, report: Reporter = report_nothing, data: bytes = b""
    ) -> list[SavedBackup]:
        """Runs a step, and returns the backups in its result. `data` is what STEP_SAVE_STATE saves."""
        while self._broker.is_awaited(node_id):  # noqa: ASYNC110 -- ends when it connects or is marked down
            await asyncio.sleep(_POLL_S)
        require_node_up(self._store, what, node_id)
        name = node_name(self._store, node_id)
        try:
            async with self._broker.open(node_id, RelayCall(backup=call)) as relay:
                last = await _follow(relay, report, data)
        except (Unavailable, ResourceExhausted) as error:
            raise StepFailed(what, f"cannot reach node {name}: {error.why}", error.advice) from error
        except TimeoutError as error:
            raise StepFailed(what, f"node {name} has stopped making progress", "check its disk and its log") from error
        if last.HasField("result"):
            return list(last.result.backups)
        raise _failure(what, name, last.error)


async def _follow(relay: Relay, report: Reporter, data: bytes) -> RelayOutput:
    """Returns a call's last output. Raises `TimeoutError` if the node is silent, or only repeats itself."""
    silence_s = defaults.VOLUME_TRANSFER_IDLE_MS / 1000
    output = RelayOutput()
    progress = ImageTransfer()
    loop = asyncio.get_running_loop()
    progressed_at_s = loop.time()
    upload: asyncio.Task[None] | None = None
    try:
        async with asyncio.timeout(silence_s) as limit:
            async for output in relay.outputs():
                if output.image_transfer != progress:
                    progress, progressed_at_s = output.image_transfer, loop.time()
                deadline_s = min(loop.time() + silence_s, progressed_at_s + defaults.BACKUP_STALL_MS / 1000)
                limit.reschedule(deadline_s)
                if output.ready and upload is None:
                    upload = asyncio.create_task(_upload(relay, data), name="backup-upload")
                elif output.WhichOneof("output") in ("image_transfer", "warning"):
                    report(output)
    finally:
        if upload is not None:
            upload.cancel()
    return output


async def _upload(relay: Relay, data: bytes) -> None:
    for start in range(0, len(data), _FRAME_BYTES):
        await relay.send(RelayInput(data=data[start : start + _FRAME_BYTES]))
    await relay.send(RelayInput(end_of_data=True))


def _failure(what: str, node: str, error: CallError) -> StepFailed:
    if error.code in ("", "UNAVAILABLE") and not error.advice:
        return StepFailed(what, f"the connection to node {node} was lost", _CHECK_NODE)
    parts = from_call_error(error.code, error.message)
    cause = next((cause for cause in Cause if cause.value == error.code), Cause.OTHER)
    return StepFailed(what, f"on {node}: {parts.why or parts.what}", error.advice or parts.advice, cause)
