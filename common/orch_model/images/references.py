"""The syntax of image references."""

import re
from typing import Final

_REFERENCE: Final = re.compile(
    r"(?:(?:[a-zA-Z0-9][a-zA-Z0-9.-]*|\[[0-9a-fA-F:]+\])(?::\d+)?/)?"
    r"[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*(?:/[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*)*"
    r"(?::[A-Za-z0-9_][A-Za-z0-9_.-]{0,127})?(?:@sha256:[0-9a-f]{64})?"
)
_ID: Final = re.compile(r"sha256:[0-9a-f]{1,64}")


def image_reference_problem(text: str) -> str:
    """Returns why ``text`` is not a valid image reference, or an empty string."""
    if _REFERENCE.fullmatch(text):
        return ""
    if text != text.lower() and _REFERENCE.fullmatch(text.lower()):
        return "image names must be lowercase"
    if text.endswith(":"):
        return "the tag after the colon is missing"
    return "expected [registry/]name[:tag][@digest]"


def unambiguous(text: str) -> str:
    """Rewrites a hexadecimal image reference so that it can be read only as an ID or only as a name.

    With 12 or more digits it is an ID, and gets the prefix ``sha256:``. A shorter word such as ``cafe`` is a name, and
    gets the tag ``:latest``. Other references are returned unchanged.
    """
    if re.fullmatch(r"[0-9a-f]{12,64}", text):
        return f"sha256:{text}"
    return f"{text}:latest" if re.fullmatch(r"[0-9a-f]{4,11}", text) else text


def can_pin(reference: str, pin: str) -> bool:
    """Returns whether an image reference may be pinned to `pin`, which is a digest reference or an image ID.

    A reference that already has a digest or an ID must agree with the pin. A tag may be pinned to any image.
    """
    if "@" in reference:
        return pin.partition("@")[2] == reference.partition("@")[2]
    start = unambiguous(reference)
    if _ID.fullmatch(start):
        return bool(_ID.fullmatch(pin)) and pin.startswith(start)
    return True
