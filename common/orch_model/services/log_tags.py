"""Validates and expands the journald log driver's ``tag`` option, which may contain Docker's placeholders."""

import re
from collections.abc import Mapping
from typing import Final

TAG_FIELDS: Final = ("ID", "FullID", "Name", "ImageName", "DaemonName")
_PLACEHOLDER: Final = re.compile(r"\{\{\s*\.(" + "|".join(TAG_FIELDS) + r")\s*\}\}")
_LONGEST: Final = 255


def tag_problem(tag: str) -> str:
    """Returns why a value of the log option ``tag`` is not valid, or an empty string."""
    if "{{" in _PLACEHOLDER.sub("", tag):
        return f"log option tag has an unknown placeholder: use {', '.join(f'{{{{.{name}}}}}' for name in TAG_FIELDS)}"
    is_valid = len(tag) <= _LONGEST and tag.isprintable()
    return "" if is_valid else f"log option tag must be one line of at most {_LONGEST} characters"


def expand_tag(tag: str, values: Mapping[str, str]) -> str:
    """Expands the placeholders in a log tag, such as ``{{.Name}}``. An empty tag becomes the short container ID.

    `values` must have an entry for each of `TAG_FIELDS`.
    """
    return _PLACEHOLDER.sub(lambda match: values[match[1]], tag or "{{.ID}}")
