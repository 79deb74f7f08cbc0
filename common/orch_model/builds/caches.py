"""Parses build cache options as Docker's clients and Compose write them: ``type=registry,ref=NAME,mode=max``."""

from collections.abc import Mapping

#: Options that only tune BuildKit's cache format. orch's cache always has every stage, and never fails a build.
_IGNORED_OPTIONS = {
    "mode", "ignore-error", "image-manifest", "oci-mediatypes", "compression", "compression-level", "force-compression",
}  # fmt: skip
_ADVICE = "use type=registry,ref=REGISTRY/NAME:TAG"


def cache_reference(cache: str | Mapping[str, str]) -> str:
    """Returns the image reference of a registry build cache, for `Build.cache_from` and `Build.cache_to`.

    The result is empty for ``type=inline``, which needs no action: every image that orch builds contains its cache
    keys.

    Args:
        cache: an image reference, comma-separated options as text, or a mapping of the options, including ``type``.

    Raises:
        ValueError: the type or an option is not supported. The error's two arguments are the reason and advice.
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
