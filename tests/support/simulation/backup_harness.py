"""A simulated cluster with a backup target. The nodes' part of each step is a model."""

import asyncio
import io
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, patch

from orch_manager.relay.broker import RelayBroker
from orch_manager.relay.transfer_streams import TransferStreams
from orch_proto.backups_pb2 import BackupCall, BackupRecord, BackupSelection, SavedBackup, SetBackupTargetRequest
from orch_proto.node_pb2 import CallError, RelayCall, RelayInput, RelayOutput, RelayResult, VolumeReport
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.backups import read_backup
from orch_rpc.errors import Unavailable
from support.simulation.cluster import SimulatedCluster, stack
from support.simulation.node_harness import running_cluster
from support.simulation.virtual_time import run
from support.simulation.volume_harness import database

URL = "s3:http://127.0.0.1:9/bucket"
DATA = "volumes/shop_data"
_SAVING = (BackupCall.STEP_SAVE_VOLUMES, BackupCall.STEP_SAVE_STATE, BackupCall.STEP_SAVE_IMAGE)


@contextmanager
def willing_nodes(*unreachable: str, is_empty: bool = True) -> Iterator[None]:
    """Lets the nodes agree to every step of a transfer, unless they are unreachable."""

    @asynccontextmanager
    async def open_end(
        _streams: Any, what: str, node_id: str, _call: RelayCall
    ) -> AsyncIterator[tuple[Any, VolumeReport]]:
        if node_id in unreachable:
            raise Unavailable(what, f"node {node_id} is unreachable")
        end = AsyncMock()
        end.step.return_value = end.reports.get.return_value = VolumeReport(size_bytes=1, fingerprint="same")
        yield end, VolumeReport(is_empty=is_empty)

    with patch.object(TransferStreams, "open", open_end):
        yield


class Harness:
    """The cluster, and what its target holds."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.control = cluster.manager.control
        self.repositories: dict[str, list[SavedBackup]] = {}
        self.passwords: dict[str, str] = {}
        self.calls: list[tuple[str, BackupCall]] = []
        #: The codes of the errors to answer with, by node or by step.
        self.faults: dict[str | int, str] = {}
        #: What the nodes say about each listing.
        self.warning = ""
        #: The steps for these repositories do not end, and advance by so many bytes a second.
        self.endless: dict[str, int] = {}

    async def set_target(self, url: str = URL, key: str = "") -> Any:
        keys = {"AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "b"} if url.startswith("s3:") else {}
        request = SetBackupTargetRequest(target={"url": url, "environment": keys}, recovery_key=key)
        return await self.control.SetBackupTarget(request, None)

    async def protect(self, *services: ServiceSpec, cron: str = "@yearly") -> None:
        """Deploys services with a backup of each volume, and waits for the first one."""
        await self.set_target()
        spec = stack(*services or [database(volume="shop_data", on="node2")])
        for name in {mount.source for service in spec.services for mount in service.task.container.mounts}:
            spec.volumes.add(annotations={"name": name}, backup={"cron": cron})
        await self.cluster.apply(spec)
        await asyncio.sleep(30)

    async def run(self, *volumes: str) -> list[str]:
        outputs = self.control.RunBackups(BackupSelection(volumes=volumes), None)
        return [output.saved.repository async for output in outputs if output.HasField("saved")]

    async def check(self) -> None:
        async for _ in self.control.CheckBackups(BackupSelection(), None):
            pass

    def record(self, repository: str = DATA) -> BackupRecord:
        return self.cluster.store.get(BackupRecord, repository) or BackupRecord()

    def count(self, step: int, repository: str = DATA) -> int:
        return sum(call.step == step and call.repositories[0].name == repository for _, call in self.calls)

    async def troubled(self) -> list[str]:
        return [record.id for record in (await self.control.cluster.leader_view()).troubled_backups]

    @asynccontextmanager
    async def open(self, node_id: str, relayed: RelayCall) -> AsyncIterator[SimpleNamespace]:
        call = relayed.backup
        self.calls.append((node_id, call))
        state = bytearray()

        async def send(frame: RelayInput) -> None:
            state.extend(frame.data)

        async def outputs() -> AsyncIterator[RelayOutput]:
            if call.step == BackupCall.STEP_SAVE_STATE:
                yield RelayOutput(ready=True)
            await asyncio.sleep(1)
            done_bytes = 0
            while call.repositories and call.repositories[0].name in self.endless:
                done_bytes += self.endless[call.repositories[0].name]
                yield RelayOutput(progress={"done_bytes": done_bytes})
                await asyncio.sleep(1)
            if call.step == BackupCall.STEP_SAVE_STATE:
                read_backup(io.BytesIO(state))
            if call.step == BackupCall.STEP_LIST and self.warning:
                yield RelayOutput(warning=self.warning)
            if code := self.faults.get(node_id) or self.faults.get(call.step) or self._refusal(call):
                yield RelayOutput(error=CallError(code=code, message="it went wrong", advice="mend it"))
            else:
                yield RelayOutput(result=RelayResult(backups=self._apply(call)))

        yield SimpleNamespace(outputs=outputs, send=send, interruption=None)

    def _refusal(self, call: BackupCall) -> str:
        for repository in call.repositories:
            if repository.name not in self.repositories and call.step not in (BackupCall.STEP_CREATE, *_SAVING):
                return "NOT_FOUND"
            if self.passwords.setdefault(repository.name, repository.password) != repository.password:
                return "UNAUTHENTICATED"
        return ""

    def _apply(self, call: BackupCall) -> list[SavedBackup]:
        result = []
        for repository in call.repositories:
            backups = self.repositories.setdefault(repository.name, [])
            if call.step in _SAVING:
                backups.append(SavedBackup(id=f"{len(self.calls):08}", repository=repository.name))
                backups[-1].MergeFrom(call.description)
                result.append(backups[-1])
            else:
                backups[:] = [each for each in backups if each.id not in call.backup_ids][-call.keep.last :]
                result += backups
        return result


def with_target(scenario: Callable[[Harness], Awaitable[None]]) -> Callable[[], None]:
    """Runs a test on three nodes. The data of shop_db is on node2."""

    async def whole() -> None:
        harness = Harness(await running_cluster(1, stack(database(volume="shop_data", on="node2")), nodes=3))
        with patch.object(RelayBroker, "open", harness.open):
            await scenario(harness)
            await harness.cluster.finish()

    return lambda: run(whole())
