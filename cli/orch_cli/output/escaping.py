"""Escapes control characters in the output, to prevent terminal escape injection.

The output may contain text from stack files, images and nodes. ``main`` wraps standard output and standard error in
`EscapingStream`, so commands need no escaping of their own. Pipes are escaped too, because they usually end at a
terminal. Only `write_control` and a stream's ``buffer`` bypass the escaping.
"""

import re
from collections.abc import Iterable
from typing import TextIO

#: The escapes for C0, DEL, C1, and the surrogates that Python writes as raw bytes. They use JSON's notation, which
#: keeps JSON output valid and lossless.
_IN_LINE = {code: f"\\u{code:04x}" for code in (*range(0x20), *range(0x7F, 0xA0), *range(0xDC80, 0xDD00))}
_IN_TEXT = {code: escaped for code, escaped in _IN_LINE.items() if chr(code) not in "\n\t"}
_COLOUR = re.compile(r"(\x1b\[[0-9;:]*m)")
_SEQUENCE = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]")


def escape(text: str) -> str:
    """Returns the text with all control characters escaped, except tabs and line endings."""
    return "\r\n".join(part.translate(_IN_TEXT) for part in text.split("\r\n"))


def escape_line(text: str) -> str:
    """Escapes all control characters, including tabs and newlines, so text cannot forge a line or column."""
    return text if text.isprintable() else text.translate(_IN_LINE)


def escape_except_colours(text: str) -> str:
    """Escapes control characters except tabs, line endings and colour codes (SGR sequences of ECMA-48).

    If the text contains any escape character, a colour reset is appended.
    """
    if "\x1b" not in text:
        return escape(text)
    parts = _COLOUR.split(text)
    parts[::2] = map(escape, parts[::2])
    return "".join(parts) + "\x1b[0m"


def strip_sequences(text: str) -> str:
    """Returns a process's output without colours and cursor movements, which would be noise once escaped."""
    return _SEQUENCE.sub("", text)


class EscapingStream:
    """A wrapper around a text stream that escapes the control characters in everything written to it."""

    def __init__(self, stream: TextIO) -> None:
        self.unescaped = stream

    def write(self, text: str) -> int:
        """Writes the escaped text and returns the length of the original."""
        self.unescaped.write(escape(text))
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        """Writes the lines with their control characters escaped."""
        self.unescaped.writelines(map(escape, lines))

    def __getattr__(self, name: str) -> object:
        """Delegates everything else to the wrapped stream."""
        return getattr(self.unescaped, name)


def write_control(stream: TextIO, sequence: str) -> None:
    """Writes one of orch's own terminal control sequences, bypassing `EscapingStream`.

    Any untrusted text in the sequence must already be escaped.
    """
    getattr(stream, "unescaped", stream).write(sequence)


def redraw(stream: TextIO, drawn: int, lines: Iterable[str]) -> None:
    """Overwrites the last `drawn` lines on a terminal with `lines`, to update a live display in place."""
    up = f"\x1b[{drawn}A" if drawn else ""
    text = "".join(f"\x1b[2K{escape_line(line)}\n" for line in lines)
    write_control(stream, f"{up}{text}\x1b[J")
