"""Builds images directly from a local directory, without a client, and waits for removed layers."""

import time
from pathlib import Path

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


def wait_for_trash(snapshots: Path, *left: str) -> None:
    """Waits until the trash of the writable layers in `snapshots` holds only the names `left`."""
    deadline = time.monotonic() + 30
    while (names := {path.name for path in (snapshots / "trash").iterdir()}) != set(left):
        assert time.monotonic() < deadline, names
        time.sleep(0.01)
