"""Encodes a build as the JSON request that the builder on a node receives."""

import asyncio
from typing import Any

from orch._builds.source import BuildSource
from orch._builds.used_paths import copied_patterns
from orch._objects import require_lists
from orch_model.builds.session import VERSION
from orch_model.builds.spec import IMAGE, Build
from orch_rpc.errors import InvalidArgument


async def encode_request(spec: Build, source: BuildSource, *, progress: bool, whole: bool = False) -> dict[str, Any]:
    """Returns the JSON request for building one platform, including the file listing of each build context.

    The listings contain only the paths that the Dockerfile reads, unless `whole` is set. `progress` asks the builder to
    send progress events.

    Raises:
        InvalidArgument: the source cannot supply an input, an option is a string instead of a list, or `spec` has
            several platforms.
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
            # Cache per Dockerfile. Otherwise, the Dockerfiles in one directory would evict each other's files.
            owner = owner and f"{owner}\0{file}"
        return {"folder": listing.directory, "owner": owner, "entries": listing.entries}

    if listing := await listing_of(""):
        request["context"] = listing
    else:
        request |= {"archive": True, "url": spec.context}
        # An uploaded archive cannot be sent again if the node needs more files, so list the named contexts in full.
        whole = whole or not spec.context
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
