"""Recognizes numbers in foreign text."""

_MAX_DIGITS = 20  # enough for 64 bits


def is_decimal(text: str) -> bool:
    """Whether ``int`` can read the text. ``str.isdigit`` also accepts superscripts and more digits than it can."""
    return len(text) <= _MAX_DIGITS and text.isascii() and text.isdigit()
