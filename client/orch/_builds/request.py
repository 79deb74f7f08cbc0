"""Encodes a build request for the node."""

from __future__ import annotations

import asyncio
from typing import Any

from orch._builds.source import BuildSource
from orch._builds.used_paths import copied_patterns
from orch._objects import require_lists
from orch_model.builds.session import VERSION
from orch_model.builds.spec import IMAGE, Build
from orch_rpc.errors import InvalidArgument


async def encode_request(spec: Build, source: BuildSource, *, progress: bool, whole: bool = False) -> dict[str, Any]:
    """Returns the JSON request for one run, with the listings of its contexts.

    They have only the paths that the Dockerfile reads, unless `whole` is set.

    Raises:
        InvalidArgument: the source cannot supply an input, or an option is a string instead of a list.
    """
    require_lists(tags=spec.tags, no_cache_stages=spec.no_cache_stages, cache_from=spec.cache_from, allow=spec.allow)
    require_lists(platforms=spec.platforms, cache_to=spec.cache_to)
    if len(spec.platforms) > 1:
        why = "a node stores an image for one platform only"
        advice = "add --push to send it to a registry, or build one platform"
        raise InvalidArgument(f"cannot build for {', '.join(spec.platforms)} at once", why, advice)
    file, text = await source.dockerfile() or (spec.dockerfile, "")
    request: dict[str, Any] = {
        "version": VERSION,
        "names": spec.names,
        "file": file,
        "dockerfile": text,
        "progress": progress,
        **spec.options,
    }

    async def listing_of(context: str) -> dict[str, object] | None:
        paths = None if whole or not text else await asyncio.to_thread(copied_patterns, text, context)
        listing = await source.listing(context, paths)
        if listing is None:
            return None
        owner = listing.owner
        if paths is not None:
            request["is_partial"] = True
            owner = owner and f"{owner}\0{file}"  # or the Dockerfiles of one directory would evict each other's files
        return {"folder": listing.directory, "owner": owner, "entries": listing.entries}

    if listing := await listing_of(""):
        request["context"] = listing
    else:
        request |= {"archive": True, "url": spec.context}
        whole = whole or not spec.context  # an upload cannot be repeated if the node needs more
    for name, value in spec.named.items():
        if value.startswith(IMAGE):
            request.setdefault("images", {})[name] = value.removeprefix(IMAGE)
        elif listing := await listing_of(name):
            request.setdefault("folders", {})[name] = listing
        else:
            request.setdefault("urls", {})[name] = value
    if source.has_credentials:
        request["has_credentials"] = True
    return request
