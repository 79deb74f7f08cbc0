"""Reads a cache as Docker's clients and Compose write it, such as ``type=registry,ref=NAME,mode=max``."""

from __future__ import annotations

from collections.abc import Mapping

#: These only tune BuildKit's format. orch's cache always has every stage, and never fails a build.
_IGNORED_OPTIONS = {
    "mode", "ignore-error", "image-manifest", "oci-mediatypes", "compression", "compression-level", "force-compression",
}  # fmt: skip
_ADVICE = "use type=registry,ref=REGISTRY/NAME:TAG"


def cache_reference(cache: str | Mapping[str, str]) -> str:
    """Returns the image name of a cache, for `Build.cache_from` and `Build.cache_to`.

    It is empty for ``type=inline``, which needs no action: every image that orch builds has its cache keys.

    Args:
        cache: an image name, a list of options as text, or those options with their ``type``.

    Raises:
        ValueError: the type or an option is not supported. The arguments are the reason and advice.
    """
    if isinstance(cache, str):
        if "=" not in cache:
            return cache
        cache = dict(option.strip().partition("=")[::2] for option in cache.split(","))
    kind = cache.get("type", "")
    if kind == "inline":
        return ""
    if kind != "registry":
        raise ValueError(f"the cache type {kind} is not supported" if kind else "the cache has no type", _ADVICE)
    if unknown := sorted(cache.keys() - _IGNORED_OPTIONS - {"type", "ref"}):
        raise ValueError(f"the cache option {unknown[0]} is not supported", "leave it out")
    if not cache.get("ref"):
        raise ValueError("the cache has no ref", _ADVICE)
    return cache["ref"]
