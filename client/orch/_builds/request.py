"""Encodes a build request for the node, and reads the local files that go into it."""

from __future__ import annotations

import os
from base64 import b64encode

from orch._objects import require_lists
from orch_model.builds.session import DOCKERFILE_BYTES_MAX
from orch_model.builds.spec import IMAGE, Build, decode_dockerfile
from orch_rpc.errors import InvalidArgument


def encode_request(spec: Build, *, progress: bool) -> dict[str, object]:
    """Returns the JSON request for the node, without the context listings.

    Raises:
        InvalidArgument: the Dockerfile cannot be read, or an option is a string instead of a list.
    """
    require_lists(tags=spec.tags, no_cache_stages=spec.no_cache_stages, cache_from=spec.cache_from, allow=spec.allow)
    require_lists(platforms=spec.platforms, cache_to=spec.cache_to)
    if spec.push or spec.cache_to or len(spec.platforms) > 1:
        raise InvalidArgument("cannot push from a build", "it is not supported", "build one platform, then push it")
    request: dict[str, object] = {
        "names": [name for name in (spec.image, *spec.tags) if name],
        "file": "" if spec.inline else _relative_path(spec.dockerfile_path, spec.context),
        "dockerfile": spec.inline or _read_dockerfile(spec.dockerfile_path),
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
    return os.path.relpath(path, directory) if path.startswith(directory + os.sep) else path


def _read_dockerfile(path: str) -> str:
    data = read_bytes(path, DOCKERFILE_BYTES_MAX, "create a Dockerfile, or select one with --file")
    try:
        return decode_dockerfile(data)
    except ValueError as error:
        raise InvalidArgument(f"cannot build with {path}", *error.args) from error


def read_bytes(path: str, limit: int, advice: str) -> bytes:
    """Reads a file of at most ``limit`` bytes.

    Raises:
        InvalidArgument: the file is unreadable or too large.
    """
    try:
        with open(path, "rb") as stream:
            data = stream.read(limit + 1)
    except OSError as error:
        raise InvalidArgument(f"cannot read {path}", error.strerror or str(error), advice) from error
    if len(data) > limit:
        raise InvalidArgument(f"cannot use {path}", f"it is larger than {limit} bytes", "use a smaller file")
    return data
