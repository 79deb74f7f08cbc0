"""Builds images without a daemon, and waits for removed layers."""

import asyncio
import socket
import time
from pathlib import Path
from typing import Any

from orch import Build, BuildResult
from orch._builds.local_source import local_source
from orch._builds.request import encode_request
from orch._builds.session import OnEvent
from orch._builds.transports import run_on_socket
from orch_builder.builder import Builder
from orch_builder.inputs.contexts import BuildContext
from orch_images.model import ImageInfo


class DirectoryBuilder(Builder):
    """A builder for tests."""

    def build_directory(self, directory: Path, tag: str | None = None, **options: object) -> ImageInfo:
        """Builds a directory's Dockerfile. The options are passed to `Builder.build`."""
        text = (directory / "Dockerfile").read_text()
        if tag:
            options["tags"] = (tag,)
        return self.build(BuildContext(directory), text, **options)  # type: ignore[arg-type]


def request_of(build: Build) -> dict[str, Any]:
    """Returns the request that the client makes from this machine's files."""

    async def encode() -> dict[str, Any]:
        async with local_source(build) as source:
            return await encode_request(build, source, progress=False)

    return asyncio.run(encode())


def build_over(builder: socket.socket, build: Build, on_event: OnEvent = None) -> BuildResult:
    """Runs the client's side of a build over a connection to a builder."""

    async def run() -> BuildResult:
        async with local_source(build) as source:
            request = await encode_request(build, source, progress=on_event is not None)
            return await run_on_socket(builder, request, source, on_event)

    builder.settimeout(0)
    return asyncio.run(run())


def wait_for_trash(snapshots: Path, *left: str) -> None:
    """Waits until the trash of the writable layers in `snapshots` holds only the names `left`."""
    deadline = time.monotonic() + 30
    while (names := {path.name for path in (snapshots / "trash").iterdir()}) != set(left):
        assert time.monotonic() < deadline, names
        time.sleep(0.01)
