"""The syntax of image references."""

import re
from typing import Final

_REFERENCE: Final = re.compile(
    r"(?:(?:[a-zA-Z0-9][a-zA-Z0-9.-]*|\[[0-9a-fA-F:]+\])(?::\d+)?/)?"
    r"[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*(?:/[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*)*"
    r"(?::[A-Za-z0-9_][A-Za-z0-9_.-]{0,127})?(?:@sha256:[0-9a-f]{64})?"
)


def image_reference_problem(text: str) -> str:
    """Returns why ``text`` is not a valid image reference, or an empty string."""
    if _REFERENCE.fullmatch(text):
        return ""
    if text != text.lower() and _REFERENCE.fullmatch(text.lower()):
        return "image names must be lowercase"
    if text.endswith(":"):
        return "the tag after the colon is missing"
    return "expected [registry/]name[:tag][@digest]"


def without_short_id(text: str) -> str:
    """Tags a name such as ``cafe``, so that it cannot match the ID of an image that was built to start with it."""
    return f"{text}:latest" if re.fullmatch(r"[0-9a-f]{4,11}", text) else text
