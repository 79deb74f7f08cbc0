"""Encodes a build request for the node."""

from __future__ import annotations

import asyncio
from typing import Any

from orch._builds.source import BuildListing, BuildSource
from orch._builds.used_paths import copied_patterns
from orch._objects import require_lists
from orch_model.builds.session import lowest_version
from orch_model.builds.spec import IMAGE, Build
from orch_rpc.errors import InvalidArgument


async def encode_request(spec: Build, source: BuildSource, *, progress: bool) -> dict[str, Any]:
    """Returns the JSON request for one run, with the listings of its contexts.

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
        "names": spec.names,
        "file": file,
        "dockerfile": text,
        "progress": progress,
        **spec.options,
    }
    if listing := await source.listing("", None):
        request["context"] = _encode_listing(listing)
    else:
        request |= {"archive": True, "url": spec.context}
    for name, value in spec.named.items():
        if value.startswith(IMAGE):
            request.setdefault("images", {})[name] = value.removeprefix(IMAGE)
        elif listing := await source.listing(name, await asyncio.to_thread(copied_patterns, text, name)):
            request.setdefault("folders", {})[name] = _encode_listing(listing)
        else:
            request.setdefault("urls", {})[name] = value
    if source.has_credentials:
        request["has_credentials"] = True
    # A cache never fails a build. An old node may ignore it, and `build_and_push` then warns.
    return {"version": lowest_version(request.keys() - {"cache_to"}), **request}


def _encode_listing(listing: BuildListing) -> dict[str, object]:
    return {"folder": listing.directory, "owner": listing.owner, "entries": listing.entries}
