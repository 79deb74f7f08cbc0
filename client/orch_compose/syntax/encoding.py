"""Decodes stack files and env files, which are not always UTF-8."""

from __future__ import annotations

import codecs
import re

from orch_compose.syntax.nodes import Mark
from orch_compose.syntax.report import Report

_SURROGATE = re.compile(r"[\ud800-\udfff]")


def decode(data: bytes) -> str:
    """Decodes UTF-8, or UTF-16 with a byte order mark, which Windows PowerShell writes.

    Invalid UTF-8 is escaped as in ``os.environ``. Pass text through `valid_text` before it enters a specification.
    """
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return data.decode("utf-16", "replace")
    return data.decode("utf-8", "surrogateescape")


def replace_invalid(text: str) -> str:
    """Replaces each undecodable byte with U+FFFD."""
    return _SURROGATE.sub("\ufffd", text)


def valid_text(text: str, mark: Mark, path: str, report: Report) -> str:
    """Like `replace_invalid`, with a warning. ``mark`` is where the text starts."""
    match = _SURROGATE.search(text)
    if match is None:
        return text
    place = Mark(mark.file, mark.line + text.count("\n", 0, match.start()))
    report.warn(place, path, "the text is not valid UTF-8", "invalid bytes become U+FFFD", "convert it to UTF-8")
    return replace_invalid(text)
