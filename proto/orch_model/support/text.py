"""Helpers for numbers and paths in untrusted text."""

_MAX_DIGITS = 20  # enough for 64 bits


def is_decimal(text: str) -> bool:
    """Whether ``int`` can read the text. ``str.isdigit`` also accepts superscripts and more digits than it can."""
    return len(text) <= _MAX_DIGITS and text.isascii() and text.isdigit()


def base_name(path: str) -> str:
    """Returns the name of the first entry in the archive of a container's path: its last component, or "."."""
    parts = [part for part in path.split("/") if part not in ("", ".")]
    return parts[-1] if parts and parts[-1] != ".." else "."
