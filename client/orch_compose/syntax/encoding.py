"""Decodes stack files and env files, which are not always UTF-8."""

import codecs
import re

from orch_compose.syntax.nodes import Mark
from orch_compose.syntax.report import Report

_SURROGATE = re.compile(r"[\ud800-\udfff]")


def decode(data: bytes) -> str:
    """Decodes a file as UTF-8, or as UTF-16 if it has that byte order mark, as files from Windows PowerShell do.

    Invalid UTF-8 bytes become surrogate escapes, as in ``os.environ``. Protobuf rejects those, so pass text through
    `valid_text` before storing it in a spec.
    """
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return data.decode("utf-16", "replace")
    return data.decode("utf-8", "surrogateescape")


def replace_invalid(text: str) -> str:
    """Returns text with U+FFFD in place of each surrogate escape, which is what `decode` leaves for an invalid byte."""
    return _SURROGATE.sub("\ufffd", text)


def valid_text(text: str, mark: Mark, path: str, report: Report) -> str:
    """Returns text with each undecodable byte replaced by U+FFFD, and adds a warning to `report` if there were any.

    `mark` is the location where the text starts, and `path` is its attribute path.
    """
    match = _SURROGATE.search(text)
    if match is None:
        return text
    place = Mark(mark.file, mark.line + text.count("\n", 0, match.start()))
    report.warn(place, path, "the text is not valid UTF-8", "invalid bytes become U+FFFD", "convert it to UTF-8")
    return replace_invalid(text)
