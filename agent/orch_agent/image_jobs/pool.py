"""Starts the worker processes that run image jobs, such as pulls and builds, and exchanges data with them.

This is the daemon's side. The workers come from a fork server (`process`), which is started on demand.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import IO

from orch_agent.errors import RelayFailed
from orch_agent.helper_process import HelperChannel
from orch_agent.image_jobs.messages import BuildSettings, ImageJob, JobOutput, JobResult
from orch_builder.callbacks.messages import ImageEvent
from orch_images.files import require_space
from orch_kernel.interpreter import python_module
from orch_model.events import StoreEventSink
from orch_proto import defaults
from orch_support.helper_protocol import MESSAGE_BYTES_MAX, encode
from orch_support.waiting import exits_within

#: How long an idle fork server stays alive. It uses about 20 MiB.
IDLE_TIMEOUT_S = 120.0
#: How long to wait for a cancelled job to exit: the worker's own timeout plus a margin.
EXIT_TIMEOUT_S = 10.0
MAX_ARCHIVE_BYTES = 64 << 30


class ImageWorker(HelperChannel):
    """The daemon's connection to a worker process that runs one image job, such as a pull or a build."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, on_event: StoreEventSink) -> None:
        super().__init__("the image worker", reader, writer)
        self._on_event = on_event

    async def run(self, job: ImageJob) -> AsyncIterator[JobOutput]:
        """Sends an image job to the worker, and yields its progress messages, ending with the `JobResult`.

        Raises:
            RelayFailed: the job has failed.
            HelperDied: the worker has exited without a result, or sent an invalid message.
        """
        self.send(job)
        while True:
            message: JobOutput | ImageEvent = await self.receive(JobOutput | ImageEvent)
            if isinstance(message, ImageEvent):
                self._on_event(message.action, message.subject, message.attributes)
                continue
            yield message
            if isinstance(message, JobResult):
                # Wait for the worker to exit, because it treats a closed socket as a cancellation.
                await self.reader.read(1)
                return


class ImageWorkers:
    """Provides a new worker process for each image job, from a fork server that it starts on demand.

    The fork server and its workers exit when the daemon does.

    Args:
        daemon_dirs: the daemon's state and run directories, which jobs must not see.
    """

    def __init__(self, *daemon_dirs: Path) -> None:
        self._daemon_dirs = daemon_dirs
        #: Receives the image events of jobs other than builds.
        self.on_event: StoreEventSink = lambda *_: None
        self._process: asyncio.subprocess.Process | None = None
        self._control: socket.socket | None = None
        self._expiry: asyncio.TimerHandle | None = None
        self._starting = asyncio.Lock()

    @asynccontextmanager
    async def worker(self, settings: BuildSettings | None = None) -> AsyncIterator[ImageWorker]:
        """Starts a worker process for one image job, and yields the connection to it.

        The job is cancelled if it is still running when the block exits.

        Args:
            settings: the node's settings, for build jobs only.
        """
        ours, theirs = socket.socketpair()
        with theirs:
            await self.start_worker(theirs, settings)
        ours.setblocking(False)  # noqa: FBT003 -- positional-only parameter
        reader, writer = await asyncio.open_unix_connection(sock=ours, limit=MESSAGE_BYTES_MAX)
        try:
            yield ImageWorker(reader, writer, self.on_event)
        finally:
            with contextlib.suppress(OSError):
                writer.write_eof()  # the worker cleans up its partial results and exits
            with contextlib.closing(writer), contextlib.suppress(TimeoutError, OSError):
                async with asyncio.timeout(EXIT_TIMEOUT_S):
                    while await reader.read(MESSAGE_BYTES_MAX):
                        pass

    async def start_worker(self, connection: socket.socket, settings: BuildSettings | None) -> None:
        """Forks a new image worker, and passes it the socket on which it serves its job.

        The fork server is started if necessary. With `settings`, the job is a build. The caller may close its own copy
        of the socket afterwards.
        """
        message = encode(settings)
        async with self._starting:
            control = self._control
            if control is not None:
                with contextlib.suppress(OSError):  # The fork server has died, and is replaced below.
                    socket.send_fds(control, [message], [connection.fileno()])
                    self._reset_idle_timer()
                    return
            self._disconnect()
            control = await self._start()
            socket.send_fds(control, [message], [connection.fileno()])
            self._reset_idle_timer()

    async def close(self) -> None:
        """Stops the fork server and waits for it to exit. Running jobs continue."""
        process = self._process
        self._disconnect()
        if process is not None:
            await exits_within(process, EXIT_TIMEOUT_S)

    async def _start(self) -> socket.socket:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            self._process = await asyncio.create_subprocess_exec(
                *python_module("orch_agent.image_jobs.process", *map(str, self._daemon_dirs)),
                stdin=theirs.fileno(),
                stdout=asyncio.subprocess.DEVNULL,
                start_new_session=True,
            )
        self._control = ours
        return ours

    def _reset_idle_timer(self) -> None:
        if self._expiry is not None:
            self._expiry.cancel()
        self._expiry = asyncio.get_running_loop().call_later(IDLE_TIMEOUT_S, self._disconnect)

    def _disconnect(self) -> None:
        if self._expiry is not None:
            self._expiry.cancel()
            self._expiry = None
        if self._control is not None:
            self._control.close()
        self._control = self._process = None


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


@asynccontextmanager
async def archive_pipe(scratch: Path) -> AsyncIterator[tuple[str, asyncio.StreamReader]]:
    """Creates a FIFO for an image worker's archive, and yields its path and a reader.

    The reader blocks until the worker writes, and reaches end of file when the worker closes the FIFO.
    """
    with tempfile.TemporaryDirectory(dir=scratch, prefix="save-") as directory:
        path = f"{directory}/archive"
        os.mkfifo(path, 0o600)
        # O_NONBLOCK opens the FIFO without waiting for the writer.
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        reader = asyncio.StreamReader(limit=defaults.RELAY_CHUNK_BYTES)
        transport, _ = await asyncio.get_running_loop().connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(reader), os.fdopen(descriptor, "rb")
        )
        try:
            yield path, reader
        finally:
            transport.close()
