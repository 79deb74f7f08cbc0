"""Converts images and their build history to the JSON of the Docker Engine API."""

import hashlib
import json
from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any, Final

from orch_docker.documents import Json, omit_empty, timestamp_ms
from orch_proto.node_pb2 import ImageInspectResult, ImageSummary

#: A placeholder digest (the SHA-256 of no bytes) for an image that was built or loaded, and so has no registry
#: manifest. Docker's clients warn unless they get a digest to append to a service's image. The placeholder is removed
#: again when the service's spec is read, and the manager pins the image by its ID.
NO_MANIFEST_DIGEST: Final = f"sha256:{hashlib.sha256().hexdigest()}"
#: The fields of an image's ``Config`` that Docker includes even if they are empty.
_EMPTY_CONFIG: Final[Json] = {
    **dict.fromkeys(("Hostname", "Domainname", "User", "Image", "WorkingDir"), ""),
    **dict.fromkeys(("AttachStdin", "AttachStdout", "AttachStderr", "Tty", "OpenStdin", "StdinOnce"), False),
    **dict.fromkeys(("Env", "Cmd", "Volumes", "Entrypoint", "OnBuild", "Labels")),
}


def tags_of(image: ImageSummary) -> list[str]:
    """Returns an image's tags, such as ``nginx:latest``, leaving out its references by digest."""
    return [name for name in image.references if "@" not in name]


def image_summary_document(image: ImageSummary, version: tuple[int, int], *, shared_size: bool) -> Json:
    """Returns an image's entry in ``GET /images/json``, for the Docker API `version` given as (major, minor).

    ``SharedSize`` is computed only if `shared_size` is true. As in Docker, -1 marks a value that was not computed.
    """
    return {
        **_common_fields(image, version),
        "Containers": -1,
        "Created": image.created_at_unix_ms // 1000,
        "Labels": dict(image.labels) or None,
        "ParentId": "",
        "SharedSize": image.size_bytes - image.unique_bytes if shared_size else -1,
    }


def image_document(found: ImageInspectResult, version: tuple[int, int]) -> Json:
    """Returns an image as ``docker image inspect`` shows it."""
    image = found.image
    config = json.loads(found.config_json)
    return {
        **_common_fields(image, version),
        "Parent": config.get("parent", ""),
        "Comment": (config.get("history") or [{}])[-1].get("comment", ""),
        "Created": timestamp_ms(image.created_at_unix_ms),
        "DockerVersion": "",
        "Author": config.get("author", ""),
        "Config": _EMPTY_CONFIG | (config.get("config") or {}),
        "Architecture": image.platform.architecture,
        **omit_empty({"Variant": image.platform.variant}),
        "Os": image.platform.os,
        "GraphDriver": {"Data": {}, "Name": "overlay2"},
        "RootFS": {"Type": "layers", "Layers": config["rootfs"]["diff_ids"]},
        "Metadata": {"LastTagTime": timestamp_ms(image.tagged_at_unix_ms)},
    }


def history_documents(config: Mapping[str, Any], layer_bytes: Iterable[int]) -> list[Json]:
    """Returns an image's build steps for ``docker history``, newest first, given its config and layer sizes.

    A layer that has no step in the config's history is shown as created by ``<missing>``.
    """
    sizes = iter(layer_bytes)
    steps = [_step(step, 0 if step.get("empty_layer") else next(sizes, 0)) for step in config.get("history") or []]
    steps += [_step({"created_by": "<missing>"}, size) for size in sizes]
    return steps[::-1]


def _step(step: Mapping[str, Any], size_bytes: int) -> Json:
    try:
        created_s = int(datetime.fromisoformat(step.get("created", "")).timestamp())
    except ValueError:
        created_s = 0
    return {
        "Comment": step.get("comment", ""),
        "Created": created_s,
        "CreatedBy": step.get("created_by", ""),
        "Id": "<missing>",
        "Size": size_bytes,
        "Tags": None,
    }


def _common_fields(image: ImageSummary, version: tuple[int, int]) -> Json:
    return {
        "Id": image.id,
        "RepoTags": tags_of(image),
        "RepoDigests": [name for name in image.references if "@" in name],
        "Size": image.size_bytes,
        **({"VirtualSize": image.size_bytes} if version < (1, 44) else {}),
    }
