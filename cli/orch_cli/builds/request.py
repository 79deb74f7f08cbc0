"""Encodes a build request for the node, and reads the local files that go into it."""

from __future__ import annotations

import os
from base64 import b64encode

from orch_cli.errors import CliError
from orch_model.builds.session import DOCKERFILE_BYTES_MAX
from orch_model.builds.spec import IMAGE, Build


def encode_request(spec: Build, *, progress: bool) -> dict[str, object]:
    """Returns the JSON request for the node, without the context listings.

    Raises:
        CliError: the Dockerfile cannot be read.
    """
    request: dict[str, object] = {
        "names": [name for name in (spec.image, *spec.tags) if name],
        "file": "" if spec.inline else _relative_path(spec.dockerfile_path, spec.context),
        "dockerfile": spec.inline
        or read_dockerfile(spec.dockerfile_path, "create a Dockerfile, or select one with --file"),
        "progress": progress,
        **spec.options,
    }
    images = {name: value[len(IMAGE) :] for name, value in spec.named.items() if value.startswith(IMAGE)}
    if images:
        request["images"] = images
    if spec.agents:
        request["ssh"] = list(spec.agents)
    if spec.secrets:
        request["secrets"] = {name: b64encode(value).decode() for name, value in spec.secrets.items()}
    return request


def _relative_path(path: str, directory: str) -> str:
    return os.path.relpath(path, directory) if path.startswith(f"{directory}/") else path


def read_dockerfile(path: str, advice: str) -> str:
    """Reads a Dockerfile.

    Raises:
        CliError: the file is unreadable, too large, empty or not UTF-8.
    """
    return decode_dockerfile(read_bytes(path, DOCKERFILE_BYTES_MAX, advice), path)


def decode_dockerfile(data: bytes, name: str) -> str:
    """Decodes a Dockerfile.

    Raises:
        CliError: the data is empty or not valid UTF-8.
    """
    if not data.strip():
        raise CliError(f"cannot build with {name}", "it is empty", "a Dockerfile needs at least a FROM instruction")
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        raise CliError(f"cannot build with {name}", str(error), "save the Dockerfile as UTF-8") from error


def read_bytes(path: str, limit: int, advice: str) -> bytes:
    """Reads a file of at most ``limit`` bytes.

    Raises:
        CliError: the file is unreadable or too large.
    """
    try:
        with open(path, "rb") as stream:
            data = stream.read(limit + 1)
    except OSError as error:
        raise CliError(f"cannot read {path}", error.strerror or str(error), advice) from error
    if len(data) > limit:
        raise CliError(f"cannot use {path}", f"it is larger than {limit} bytes", "use a smaller file")
    return data
