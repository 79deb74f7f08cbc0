"""The log option ``tag`` of the journald driver: a text with Docker's placeholders."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

TAG_FIELDS: Final = ("ID", "FullID", "Name", "ImageName", "DaemonName")
_PLACEHOLDER: Final = re.compile(r"\{\{\s*\.(" + "|".join(TAG_FIELDS) + r")\s*\}\}")
_LONGEST: Final = 255


def tag_problem(tag: str) -> str:
    """Returns why a tag is not valid, or an empty string."""
    if "{{" in _PLACEHOLDER.sub("", tag):
        return f"log option tag has an unknown placeholder: use {', '.join(f'{{{{.{name}}}}}' for name in TAG_FIELDS)}"
    is_valid = len(tag) <= _LONGEST and tag.isprintable()
    return "" if is_valid else f"log option tag must be one line of at most {_LONGEST} characters"


def expand_tag(tag: str, values: Mapping[str, str]) -> str:
    """Replaces the placeholders with `values`, which has each of `TAG_FIELDS`. The default is the short ID."""
    return _PLACEHOLDER.sub(lambda match: values[match[1]], tag or "{{.ID}}")
