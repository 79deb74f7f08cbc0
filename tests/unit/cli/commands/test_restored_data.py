"""How ``orch cluster restore`` orders the restores of volumes."""

import asyncio
from unittest.mock import AsyncMock

from orch_cli.commands.cluster.restored_data import VolumeRestores
from orch_proto import defaults
from orch_proto.backups_pb2 import BackupRecord
from orch_proto.node_pb2 import LocalVolume, TransferredVolume
from orch_proto.objects_pb2 import Operation
from orch_proto.types_pb2 import VOLUME_COPY_STATE_LOST


class LostVolumes:
    """A client of a cluster that has lost these volumes. It records which restores run at the same time."""

    def __init__(self, *volumes: LocalVolume) -> None:
        for volume in volumes:
            volume.state = VOLUME_COPY_STATE_LOST
        self.client = AsyncMock()
        self.client.volumes.list.return_value = list(volumes)
        self.client.volumes.backup_policies.return_value = dict.fromkeys(volume.name for volume in volumes)
        self.client.volumes.restore = self._restore
        self.client.backups.records.return_value = []
        self.client.operations.list.return_value = []
        self.confirmed: dict[str, list[str]] = {}
        self.running: set[str] = set()
        #: The restores that were running when each one began, including itself.
        self.overlaps: dict[str, set[str]] = {}

    async def _restore(self, name: str, *, confirmed: list[str], **_options: object) -> list[TransferredVolume]:
        self.confirmed[name] = confirmed
        self.running.add(name)
        self.overlaps[name] = set(self.running)
        await asyncio.sleep(0)
        self.running.remove(name)
        return [TransferredVolume(name=name)]

    def restore(self) -> None:
        assert not asyncio.run(VolumeRestores(self.client, "node").run())


def test_volumes_are_restored_in_parallel_up_to_a_limit() -> None:
    cluster = LostVolumes(*(LocalVolume(name=f"data{number}") for number in range(10)))
    cluster.restore()
    assert len(cluster.overlaps) == 10
    assert max(map(len, cluster.overlaps.values())) == defaults.PARALLEL_RESTORES


def test_volumes_that_belong_together_are_restored_in_turn() -> None:
    """Otherwise they could go to different nodes. A volume with a standby is not restored at all."""
    cluster = LostVolumes(
        LocalVolume(name="a", replicas=["db.1"]),
        LocalVolume(name="b"),
        LocalVolume(name="c", replicas=["db.1"]),
        LocalVolume(name="d", standby_node="node"),
    )
    cluster.client.backups.records.return_value = [BackupRecord(id="volumes/c", last={"group": ["b", "c"]})]
    cluster.restore()
    assert cluster.overlaps == {name: {name} for name in "abc"}


def test_a_restore_that_is_still_running_is_not_repeated() -> None:
    """The leader continues the restores of a command that was killed."""
    cluster = LostVolumes(LocalVolume(name="data"))
    running = Operation(kind=Operation.KIND_RESTORE, phase=Operation.PHASE_RUNNING, volumes=["data"])
    cluster.client.operations.list.return_value = [running]
    cluster.client.operations.wait.side_effect = lambda *_, **__: cluster.client.volumes.list.return_value.clear()
    cluster.restore()
    assert not cluster.overlaps


def test_a_volume_that_has_data_is_not_rewound_with_its_group() -> None:
    """The newest backup can have another group than the restored state knows of, so the leader gets a list."""
    cluster = LostVolumes(LocalVolume(name="data"), LocalVolume(name="logs"))
    cluster.client.volumes.list.return_value.append(LocalVolume(name="wal"))
    cluster.client.volumes.backup_policies.return_value["wal"] = None
    cluster.restore()
    assert cluster.confirmed == {"data": ["data", "logs"], "logs": ["logs", "data"]}
