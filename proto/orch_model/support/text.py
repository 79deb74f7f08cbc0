"""Helpers for numbers and paths in untrusted text."""

_MAX_DIGITS = 20  # enough for 64 bits


def is_decimal(text: str) -> bool:
    """Returns whether ``int`` can parse the text. ``str.isdigit`` also accepts superscripts and overlong numbers."""
    return len(text) <= _MAX_DIGITS and text.isascii() and text.isdigit()


def base_name(path: str) -> str:
    """Returns the name of the first entry in the `orch cp` archive of a path: its last component, or a dot."""
    parts = [part for part in path.split("/") if part not in ("", ".")]
    return parts[-1] if parts and parts[-1] != ".." else "."
