"""Runs the steps of backups on nodes, one relayed call each."""

from typing import Final

from orch_manager.relay.broker import RelayBroker
from orch_manager.relay.reader import RelayReader, Reporter, report_nothing
from orch_manager.state.task_states import node_is_up
from orch_manager.state.volumes.copies import node_name
from orch_manager.store.tables import StoreReader
from orch_model.backups.causes import Cause
from orch_model.backups.repositories import unlocked
from orch_proto.backups_pb2 import BackupCall, BackupSettings, SavedBackup
from orch_proto.node_pb2 import RelayCall, RelayOutput
from orch_proto.objects_pb2 import Node
from orch_rpc.errors import FailedPrecondition, OrchError, ResourceExhausted, Unavailable

_CHECK_NODE: Final = "check that orchd is running there: orch node ls"


class StepFailed(FailedPrecondition):
    """Raised when a node cannot do a step of a backup.

    It replaces the node's own error code, which a client would mistake for a refusal of its own certificate or call.
    """

    def __init__(self, what: str, why: str, advice: str, cause: Cause = Cause.OTHER) -> None:
        super().__init__(what, why, advice)
        self.cause = cause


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
        own_node_id: this manager's node, which runs the steps that need no particular node.
    """

    def __init__(self, store: StoreReader, broker: RelayBroker, own_node_id: str) -> None:
        self._store = store
        self._broker = broker
        self.own_node_id = own_node_id

    async def list_backups(
        self, what: str, settings: BackupSettings, repository: str, warnings: list[str] | None = None
    ) -> list[SavedBackup]:
        """Returns the readable backups in a repository, oldest first. A missing repository has none.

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
        await self._broker.wait_for(node_id)
        require_node_up(self._store, what, node_id)
        name = node_name(self._store, node_id)
        try:
            async with self._broker.open(node_id, RelayCall(backup=call)) as relay:
                return await _backups(RelayReader(relay, what, name), report, data)
        except (Unavailable, ResourceExhausted) as error:
            raise StepFailed(what, f"cannot reach node {name}: {error.why}", error.advice) from error


async def _backups(reader: RelayReader, report: Reporter, data: bytes) -> list[SavedBackup]:
    """Returns the backups in a call's result, or raises `StepFailed` with the cause that the node has named."""
    try:
        return list((await reader.result(report, data)).backups)
    except TimeoutError as error:
        why = f"node {reader.node} has stopped making progress"
        raise StepFailed(reader.what, why, "check its disk and its log") from error
    except OrchError as error:
        cause = next((cause for cause in Cause if cause.value == reader.error_code), Cause.OTHER)
        raise StepFailed(error.what, error.why, error.advice, cause) from error
