"""Runs image jobs, such as pulls and loads, in helper processes, and exchanges archives with them."""

import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import IO

from orch_agent.client_threads import run_to_the_end
from orch_agent.errors import RelayFailed
from orch_agent.helpers.owners import Owner
from orch_agent.helpers.process import STREAM_TIMEOUT_S, Helper, preload_helper, start_helper
from orch_agent.image_jobs.messages import IMAGE_HELPER, ImageJob, JobProgress, JobResult, Save, Work
from orch_builder.callbacks.messages import ImageEvent
from orch_images.files import require_space
from orch_model.access.image_scope import UNLIMITED, ImageScope
from orch_model.events import StoreEventSink
from orch_proto import defaults

MAX_ARCHIVE_BYTES = 64 << 30

_NAME = "the helper that transfers images and shipped files"


class ImageWorkers:
    """Runs each job on the node's image store in a helper process of its own. Builds are run by `BuildServer`.

    Args:
        root: the image store's directory.
        daemon_dirs: the daemon's state and run directories, which jobs must not see.
    """

    def __init__(self, root: Path, *daemon_dirs: Path) -> None:
        self._root = root
        self._daemon_dirs = tuple(map(str, daemon_dirs))
        #: Receives the image events of the jobs.
        self.on_event: StoreEventSink = lambda *_: None

    async def prepare(self) -> None:
        """Loads the code of image jobs in the background. Call it before a transfer on which a job has to wait."""
        await preload_helper(IMAGE_HELPER)

    async def run(
        self,
        work: Work,
        owner: Owner,
        *,
        archive: str = "",
        scope: ImageScope = UNLIMITED,
        on_progress: Callable[[JobProgress], Awaitable[None]] | None = None,
    ) -> JobResult:
        """Runs an image job and returns its result. If the caller is cancelled, the job cleans up and exits.

        `archive` is the path of the file that the job reads.

        Raises:
            RelayFailed: the job has failed, or has exceeded one of its limits.
            HelperDied: the helper has exited without a result, or sent an invalid message.
        """
        async with self._start(work, owner, archive, scope) as helper:
            return await self._result(helper, on_progress)

    async def save(self, work: Save, owner: Owner, send: Callable[[bytes], Awaitable[object]]) -> JobResult:
        """Runs a job that writes images to an archive, and streams the archive to `send`. See `run` for the errors."""
        async with self._start(work, owner) as helper:
            while data := await helper.read(defaults.RELAY_CHUNK_BYTES):
                await send(data)
            return await self._result(helper, None)

    def _start(
        self, work: Work, owner: Owner, archive: str = "", scope: ImageScope = UNLIMITED
    ) -> AbstractAsyncContextManager[Helper]:
        job = ImageJob(str(self._root), work, archive, scope, self._daemon_dirs)
        return start_helper(IMAGE_HELPER, job, name=_NAME, owner=owner, timeout_s=STREAM_TIMEOUT_S)

    async def _result(self, helper: Helper, on_progress: Callable[[JobProgress], Awaitable[None]] | None) -> JobResult:
        while True:
            message: JobProgress | ImageEvent | JobResult = await helper.receive(JobProgress | ImageEvent | JobResult)
            if isinstance(message, JobResult):
                return message
            if isinstance(message, ImageEvent):
                self.on_event(message.action, message.subject, message.attributes)
            elif on_progress is not None:
                await on_progress(message)


@asynccontextmanager
async def temporary_archive(directory: Path, prefix: str) -> AsyncIterator[IO[bytes]]:
    """Yields a new file for an image's archive, whose `name` is its path, and deletes it after the block.

    The file is deleted in a thread, because freeing gigabytes on a busy disk takes seconds.
    """
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)  # noqa: ASYNC240 -- it nearly always exists
    file = tempfile.NamedTemporaryFile(dir=directory, prefix=prefix)  # noqa: SIM115 -- closed below
    try:
        yield file
    finally:
        await run_to_the_end(file.close)


def append_to_archive(file: IO[bytes], data: bytes) -> None:
    """Appends a chunk to an archive file that an image job will read, after checking the size limit and disk space.

    This function blocks.

    Raises:
        DiskFull: the write would use up the node's reserve of disk space.
        RelayFailed: the archive is too large.
    """
    if file.tell() + len(data) > MAX_ARCHIVE_BYTES:
        raise RelayFailed("RESOURCE_EXHAUSTED", f"the archive is larger than {MAX_ARCHIVE_BYTES >> 30} GiB")
    require_space(file.fileno(), len(data))
    file.write(data)
    file.flush()
