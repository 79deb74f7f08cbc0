"""Serves `BackupCall`. backups.proto describes its steps."""

import asyncio
import os
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import IO

from orch_agent.backups.markers import MARKER_STEPS, serve_marker
from orch_agent.backups.repository import ResticRepository
from orch_agent.backups.restic import memory_file
from orch_agent.backups.snapshots.interface import Snapshotter
from orch_agent.backups.state import append_to_state, short_listing
from orch_agent.client_stream import ClientStream
from orch_agent.client_threads import run_for_client
from orch_agent.errors import RelayFailed
from orch_agent.helpers.owners import CLUSTER
from orch_agent.image_jobs import messages as jobs
from orch_agent.image_jobs.jobs import ImageWorkers, temporary_archive
from orch_agent.volumes.leader_calls import CallerFrames, answering, run_with_progress
from orch_agent.volumes.space import require_space
from orch_images.catalog import ImageCatalog
from orch_model.backups.repositories import STATE, repository_of, volume_of
from orch_proto.backups_pb2 import BackupCall, SavedBackup
from orch_proto.node_pb2 import Progress, RelayOutput, RelayResult


class _Step:
    """A call that is being served."""

    def __init__(self, call: BackupCall) -> None:
        if not call.repositories:
            raise RelayFailed("INVALID_ARGUMENT", "the call names no repository")
        self.call = call
        self.started_s = time.monotonic()
        name = call.repositories[0].name
        self.progress = Progress(phase=Progress.PHASE_PREPARING, volume=volume_of(name), repository=name)
        self.repositories = [ResticRepository(call.target, each, self.progress) for each in call.repositories]
        self.repository = self.repositories[0]

    def begin_saving(self, size_bytes: int, volume: str = "") -> SavedBackup:
        """Resets the progress, and returns the description of the new backup."""
        self.progress.CopyFrom(Progress(phase=Progress.PHASE_SAVING, total_bytes=size_bytes, volume=volume))
        self.progress.repository = repository_of(volume) if volume else self.repository.name
        description = SavedBackup()
        description.CopyFrom(self.call.description)
        description.size_bytes = size_bytes
        return description


class BackupCalls:
    """The node's end of `BackupCall`.

    Args:
        snapshotter: takes snapshots of the node's volumes.
        images: the node's image store.
        workers: write the archives of images.
        scratch: the directory for those archives.
    """

    def __init__(self, snapshotter: Snapshotter, images: ImageCatalog, workers: ImageWorkers, scratch: Path) -> None:
        self._snapshotter = snapshotter
        self._images = images
        self._workers = workers
        self._scratch = scratch

    async def serve(self, call: BackupCall, client: ClientStream) -> None:
        """Runs a step until it ends or the leader hangs up, and sends its result or error."""
        result = RelayResult()
        async with answering(client, result) as frames:
            if call.step in MARKER_STEPS:
                await serve_marker(call)
                return
            step = _Step(call)
            with memory_file() as state:  # it has the CA's key
                if call.step == BackupCall.STEP_SAVE_STATE:
                    await _receive_state(client, frames, state)
                result.backups.extend(await run_with_progress(self._run(step, state), step.progress, client, frames))
            for warning in step.repository.warnings:
                await client.send(RelayOutput(warning=warning))

    async def _run(self, step: _Step, state: IO[bytes]) -> list[SavedBackup]:
        call = step.call
        creates = call.step in (BackupCall.STEP_CREATE, BackupCall.STEP_SAVE_VOLUMES, BackupCall.STEP_SAVE_IMAGE)
        # This comes first, so that no task is frozen for a target that does not answer.
        for repository in step.repositories:
            await repository.open(create=creates)
        match call.step:
            case BackupCall.STEP_CREATE | BackupCall.STEP_LIST:
                backups = await step.repository.backups()
                return short_listing(backups) if step.repository.name == STATE else backups
            case BackupCall.STEP_SAVE_VOLUMES:
                return await self._save_volumes(step)
            case BackupCall.STEP_SAVE_STATE:
                return [await step.repository.save_file(state, step.begin_saving(state.tell()))]
            case BackupCall.STEP_SAVE_IMAGE:
                return [await self._save_image(step)]
            case BackupCall.STEP_FORGET:
                return await _forget(call, step.repository)
            case BackupCall.STEP_CHECK:
                step.progress.phase = Progress.PHASE_VERIFYING
                await step.repository.check()
            case BackupCall.STEP_TEST_WRITING:
                await step.repository.test_writing()
            case _:
                raise RelayFailed("UNIMPLEMENTED", "this node does not support the step", "upgrade it")
        return []

    async def _save_volumes(self, step: _Step) -> list[SavedBackup]:
        volumes = [volume_of(repository.name) for repository in step.repositories]
        saved = []
        max_pause_ms = step.call.max_pause_ms
        async with self._snapshotter.take(volumes, max_pause_ms=max_pause_ms, progress=step.progress) as snapshot:
            for volume, repository in zip(volumes, step.repositories, strict=True):
                description = step.begin_saving(snapshot.sizes[volume], volume)
                description.time_unix_ms += int((snapshot.taken_at_monotonic_s - step.started_s) * 1000)
                description.pause_ms = snapshot.pause_ms
                description.group[:] = volumes
                saved.append(await repository.save_directory(snapshot.directories[volume], description))
        return saved

    async def _save_image(self, step: _Step) -> SavedBackup:
        image_id = _only(step.call.description.image_ids)
        image = await run_for_client("backups", partial(self._images.resolve, image_id))
        async with temporary_archive(self._scratch, "backup-") as archive:
            require_space(archive.fileno(), image.size_bytes)
            work = jobs.Save([image_id], leave_out=[], with_origins=True)
            await self._workers.save(work, CLUSTER, lambda data: asyncio.to_thread(archive.write, data))
            return await step.repository.save_file(archive, step.begin_saving(archive.seek(0, os.SEEK_END)))


async def _receive_state(client: ClientStream, frames: CallerFrames, file: IO[bytes]) -> None:
    await client.send(RelayOutput(ready=True))
    while True:
        frame = await frames.next("data", "end_of_data")
        if frame.end_of_data:
            return
        append_to_state(file, frame.data)


async def _forget(call: BackupCall, repository: ResticRepository) -> list[SavedBackup]:
    if call.backup_ids:
        await repository.forget(call.backup_ids)
    elif call.HasField("keep"):
        await repository.keep_only(
            call.keep,
            now_ms=call.description.time_unix_ms,
            min_age_ms=call.min_age_ms,
            team=call.description.team,
            kept_until_ms=call.kept_until_unix_ms,
        )
    if call.prune:
        await repository.prune()
    # Each command spends half a second on the password, and the leader needs only this list.
    return short_listing(await repository.backups()) if repository.name == STATE else []


def _only(ids: Sequence[str]) -> str:
    if len(ids) != 1:
        raise RelayFailed("INVALID_ARGUMENT", "the call must name exactly one image")
    return ids[0]
