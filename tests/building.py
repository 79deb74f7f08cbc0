"""Builds images directly from a local directory, without a client."""

from pathlib import Path

from orch_builder.builder import Builder
from orch_builder.inputs.contexts import BuildContext
from orch_images.model import ImageInfo


class DirectoryBuilder(Builder):
    """A builder for tests."""

    def build_directory(self, directory: Path, **options: object) -> ImageInfo:
        """Builds a directory's Dockerfile. The options are passed to `Builder.build`."""
        text = (directory / "Dockerfile").read_text()
        return self.build(BuildContext(directory), text, **options)  # type: ignore[arg-type]
