"""Applies the `--change` instructions of `orch image import` to an image configuration."""

from collections.abc import Collection
from dataclasses import replace
from functools import partial

from orch_builder.dockerfile import metadata
from orch_builder.errors import DockerfileError
from orch_images.model import ImageConfig
from orch_model.builds.dockerfile.parser import parse_changes
from orch_model.builds.expand import ExpansionError, expand

_FILE = "--change"


def apply_changes(config: ImageConfig, lines: Collection[str]) -> ImageConfig:
    """Applies Dockerfile lines such as `ENV A=1` to an image configuration, and returns the result.

    Raises:
        DockerfileError: a line is malformed, or its instruction would change files.
    """
    for instruction in parse_changes(tuple(lines)):
        fail = partial(DockerfileError, file=_FILE, line=instruction.line)
        variables = metadata.environment_of(config)
        if instruction.keyword == "WORKDIR":
            try:
                path = expand(instruction.args[0], variables)
            except ExpansionError as error:
                raise fail(f"WORKDIR: {error}") from error
            if not path.startswith("/"):
                raise fail(f"WORKDIR {path} is not absolute; use a path such as /app")
            config = replace(config, working_dir=path)
        elif instruction.keyword in metadata.KEYWORDS:
            config = metadata.apply(config, instruction, variables, escape="\\", fail=fail)
        else:
            allowed = ", ".join(sorted({*metadata.KEYWORDS, "WORKDIR"}))
            raise fail(f"{instruction.keyword} cannot be used here, as it would change files; use one of {allowed}")
    return config
