"""Fetches a cluster's state and images from a backup target for a restore, without writing to the target.

The images are loaded before the manager starts. Otherwise tasks would use up their restarts waiting for them.
"""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import Final

from orch_agent.backups.repository import ResticRepository
from orch_agent.backups.state import read_newest_state
from orch_agent.daemon.options import DaemonOptions
from orch_agent.errors import RelayFailed
from orch_agent.helpers.owners import CLUSTER
from orch_agent.image_jobs import messages as jobs
from orch_agent.image_jobs.jobs import ImageWorkers, append_to_archive, temporary_archive
from orch_images.catalog import ImageCatalog
from orch_images.errors import ImageError
from orch_model.backups.repositories import IMAGES, unlocked
from orch_proto import defaults
from orch_proto.backups_pb2 import SavedBackup
from orch_proto.daemon_pb2 import RestoreFromTargetRequest, RestoreProgress
from orch_proto.node_pb2 import Progress
from orch_rpc.errors import FailedPrecondition

CANNOT_RESTORE: Final = "cannot restore the cluster"


class TargetReader:
    """Reads a cluster's state and images from a backup target, for one `RestoreFromTarget` call.

    It works whether or not the node's agent is running.
    """

    def __init__(self, request: RestoreFromTargetRequest, options: DaemonOptions) -> None:
        self._request = request
        self._images_dir = options.state_dir / "images"
        self._scratch = options.state_dir / "uploads"
        self._workers = ImageWorkers(self._images_dir, options.state_dir, options.run_dir)
        self._transfer = Progress(phase=Progress.PHASE_RESTORING, repository=IMAGES)

    async def read_state(self) -> tuple[SavedBackup, bytes, list[str]]:
        """Downloads the newest backup of the cluster's state, or the newest up to the requested time.

        Returns:
            The backup's description, its content, and warnings for the user.

        Raises:
            FailedPrecondition: the backup cannot be read.
        """
        try:
            return await read_newest_state(self._request.target, self._request.recovery_key, self._request.at_unix_ms)
        except RelayFailed as error:
            raise FailedPrecondition(CANNOT_RESTORE, error.reason, error.advice) from error

    async def load_images(self, image_ids: Sequence[str]) -> AsyncGenerator[RestoreProgress]:
        """Restores the given images from the backup target, unless this node has them, and yields progress reports.

        A failure only yields a warning, because the rest of the cluster is still worth restoring.
        """
        present = await asyncio.to_thread(
            lambda: {image.id for image in ImageCatalog(self._images_dir, sweep=False).scan()}
        )
        missing = sorted(set(image_ids) - present)
        if not missing:
            return
        repository = ResticRepository(
            self._request.target, unlocked(IMAGES, self._request.recovery_key), self._transfer
        )
        try:
            await repository.open()
            saved = {image_id: backup for backup in await repository.backups() for image_id in backup.image_ids}
        except RelayFailed as error:
            yield RestoreProgress(warning=f"cannot restore the images: {error}")
            return
        for number, image_id in enumerate(missing, start=1):
            if image_id not in saved:
                yield RestoreProgress(warning=f"the target has no backup of the image {image_id[:19]}")
                continue
            yield RestoreProgress(message=f"Restoring image {number} of {len(missing)}")
            async with aclosing(self._load_with_progress(repository, saved[image_id], image_id)) as reports:
                async for report in reports:
                    yield report

    def name_base_images(self, state: SavedBackup) -> None:
        """Restores the tags of the backed-up base images, which builds refer to by name.

        A name that is already in use on this node is left alone. This method blocks.
        """
        store = ImageCatalog(self._images_dir, sweep=False)
        taken = {name for image in store.scan() for name in image.references}
        for base in state.base_images:
            name, _, image_id = base.partition("@")
            if name not in taken:
                with suppress(ImageError):  # `load_images` has already warned about a missing image.
                    store.tag(image_id, name, state.time_unix_ms)

    async def _load_with_progress(
        self, repository: ResticRepository, backup: SavedBackup, image_id: str
    ) -> AsyncGenerator[RestoreProgress]:
        self._transfer.done_bytes = 0
        self._transfer.total_bytes = backup.size_bytes
        loading = asyncio.create_task(self._load(repository, backup.id, image_id), name="image-restore")
        try:
            while not loading.done():
                yield RestoreProgress(transfer=self._transfer)
                await asyncio.wait([loading], timeout=defaults.TRANSFER_PROGRESS_MS / 1000)
            await loading
        except (RelayFailed, ImageError, OSError) as error:
            yield RestoreProgress(warning=f"cannot restore the image {image_id[:19]}: {error}")
        finally:
            loading.cancel()
            await asyncio.wait([loading])

    async def _load(self, repository: ResticRepository, backup_id: str, image_id: str) -> None:
        await self._workers.prepare()
        async with temporary_archive(self._scratch, "restore-") as archive:
            await repository.read_file(backup_id, partial(append_to_archive, archive))
            work = jobs.Accept(image_id, reference="", tagged_at_unix_ms=0)
            await self._workers.run(work, CLUSTER, archive=archive.name)
